package authz

import (
	"iter"
	"maps"
	"strings"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/audit"
)

// rpc holds the settings of one method.
type rpc struct {
	auditLevel audit.Level // lowest audit level at which requests are logged
	readOnly   bool        // onlyReads or mayChange
}

// The values of rpc.readOnly.
const (
	// onlyReads is for calls that change nothing. The node ignores fields of a later release. See also IsRepeatable.
	onlyReads = true
	// mayChange is for all other RPCs. The node rejects them if they have fields from a later release.
	mayChange = false
)

// rpcs lists all methods of kvd's own services. Batch is treated as a read because the node checks each of its messages
// separately, and Hold because it only delays writes.
//
// These settings are not options in kvd.proto, because each application with the Go client would then link the descriptors of
// protobuf's own options. TestRPCsAreListed keeps the table complete.
var rpcs = map[string]rpc{
	kvdpb.KV_Put_FullMethodName:         {audit.LevelWrite, mayChange},
	kvdpb.KV_Delete_FullMethodName:      {audit.LevelWrite, mayChange},
	kvdpb.KV_DeleteRange_FullMethodName: {audit.LevelWrite, mayChange},
	kvdpb.KV_Txn_FullMethodName:         {audit.LevelWrite, mayChange},
	kvdpb.KV_Settle_FullMethodName:      {audit.LevelWrite, mayChange},
	kvdpb.KV_Memo_FullMethodName:        {audit.LevelAll, mayChange},
	kvdpb.KV_Get_FullMethodName:         {audit.LevelAll, onlyReads},
	kvdpb.KV_Range_FullMethodName:       {audit.LevelAll, onlyReads},
	kvdpb.KV_History_FullMethodName:     {audit.LevelAll, onlyReads},
	kvdpb.KV_Hold_FullMethodName:        {audit.LevelAll, onlyReads},
	kvdpb.KV_Confirm_FullMethodName:     {audit.LevelAll, onlyReads},
	kvdpb.KV_ListTxns_FullMethodName:    {audit.LevelAll, onlyReads},
	kvdpb.KV_Batch_FullMethodName:       {audit.LevelAll, onlyReads},
	kvdpb.KV_Watch_FullMethodName:       {audit.LevelAll, onlyReads},
	kvdpb.KV_Compact_FullMethodName:     {audit.LevelAdmin, mayChange},
	kvdpb.KV_ResolveTxns_FullMethodName: {audit.LevelAdmin, mayChange},

	kvdpb.Cluster_GetMap_FullMethodName:        {audit.LevelAll, onlyReads},
	kvdpb.Cluster_NodeStatus_FullMethodName:    {audit.LevelAll, onlyReads},
	kvdpb.Cluster_GetState_FullMethodName:      {audit.LevelAll, onlyReads},
	kvdpb.Cluster_GetSamples_FullMethodName:    {audit.LevelAll, onlyReads},
	kvdpb.Cluster_GetTop_FullMethodName:        {audit.LevelAll, onlyReads},
	kvdpb.Cluster_CheckDisk_FullMethodName:     {audit.LevelAdmin, onlyReads},
	kvdpb.Cluster_ShardRevision_FullMethodName: {audit.LevelAdmin, onlyReads},
	kvdpb.Cluster_Digest_FullMethodName:        {audit.LevelAdmin, onlyReads},
	kvdpb.Cluster_SetWish_FullMethodName:       {audit.LevelAdmin, mayChange},
	kvdpb.Cluster_SetPolicy_FullMethodName:     {audit.LevelAdmin, mayChange},
	kvdpb.Cluster_FinishUpgrade_FullMethodName: {audit.LevelAdmin, mayChange},
	kvdpb.Cluster_CreateSpace_FullMethodName:   {audit.LevelAdmin, mayChange},
	kvdpb.Cluster_SetShards_FullMethodName:     {audit.LevelAdmin, mayChange},

	kvdpb.Lease_Grant_FullMethodName:  {audit.LevelWrite, mayChange},
	kvdpb.Lease_Revoke_FullMethodName: {audit.LevelWrite, mayChange},
	kvdpb.Lease_Get_FullMethodName:    {audit.LevelAll, onlyReads},
	kvdpb.Lease_Keys_FullMethodName:   {audit.LevelAll, onlyReads},
	kvdpb.Lease_List_FullMethodName:   {audit.LevelAll, onlyReads},

	kvdpb.Lock_Write_FullMethodName:   {audit.LevelWrite, mayChange},
	kvdpb.Lock_Await_FullMethodName:   {audit.LevelAll, onlyReads},
	kvdpb.Lock_Observe_FullMethodName: {audit.LevelAll, onlyReads},
	kvdpb.Lock_Get_FullMethodName:     {audit.LevelAll, onlyReads},
	kvdpb.Lock_List_FullMethodName:    {audit.LevelAll, onlyReads},

	kvdpb.Queue_Take_FullMethodName:  {audit.LevelWrite, mayChange},
	kvdpb.Queue_Await_FullMethodName: {audit.LevelAll, onlyReads},
	kvdpb.Queue_Depth_FullMethodName: {audit.LevelAll, onlyReads},

	kvdpb.Recovery_Inspect_FullMethodName: {audit.LevelAdmin, onlyReads},
	kvdpb.Recovery_Plan_FullMethodName:    {audit.LevelAdmin, onlyReads},
	kvdpb.Recovery_Recover_FullMethodName: {audit.LevelAdmin, mayChange},

	kvdpb.Backup_HoldHistory_FullMethodName:     {audit.LevelAdmin, mayChange},
	kvdpb.Backup_CloseShard_FullMethodName:      {audit.LevelAdmin, mayChange},
	kvdpb.Backup_Import_FullMethodName:          {audit.LevelWrite, mayChange},
	kvdpb.Backup_OpenShard_FullMethodName:       {audit.LevelAdmin, mayChange},
	kvdpb.Backup_AdvanceRevision_FullMethodName: {audit.LevelAdmin, mayChange},
	kvdpb.Backup_NoteArchive_FullMethodName:     {audit.LevelWrite, mayChange},
	kvdpb.Backup_ListArchives_FullMethodName:    {audit.LevelAll, onlyReads},

	kvdpb.Access_WhoAmI_FullMethodName:           {audit.LevelAll, onlyReads},
	kvdpb.Access_GetAccess_FullMethodName:        {audit.LevelAll, onlyReads},
	kvdpb.Access_GetCallers_FullMethodName:       {audit.LevelAll, onlyReads},
	kvdpb.Access_GetQuotas_FullMethodName:        {audit.LevelAll, onlyReads},
	kvdpb.Access_ChangeAccess_FullMethodName:     {audit.LevelAdmin, mayChange},
	kvdpb.Access_GetAccessRecords_FullMethodName: {audit.LevelAdmin, onlyReads},
}

// Methods returns the full names of all methods of kvd's own services.
func Methods() iter.Seq[string] { return maps.Keys(rpcs) }

// AuditLevel returns the lowest audit level at which a method's requests are logged. known is false if it is not among Methods.
func AuditLevel(method string) (level audit.Level, known bool) {
	r, known := rpcs[method]
	return r.auditLevel, known
}

// IsMutating reports whether a method may change state.
func IsMutating(method string) bool {
	r, known := rpcs[method]
	return known && !r.readOnly
}

// stopsOnNewPermissions reports whether the writes of an RPC are rejected if the permissions have changed since it was
// authorized. Without a quorum, the node may know that newer permissions exist, and never receive them.
func stopsOnNewPermissions(method string) bool {
	return IsMutating(method) && !worksWithoutMajority(method)
}

// CallName returns the short name of a method, such as Put or Lease.Grant.
func CallName(fullMethod string) string {
	name := strings.TrimPrefix(fullMethod, "/kvd.v1.")
	name = strings.TrimPrefix(name, "/kvd.relay.v1.")
	service, method, _ := strings.Cut(name, "/")
	switch service {
	case "KV", "Cluster", "Access":
		return method
	}
	return service + "." + method
}
