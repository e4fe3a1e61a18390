package grpcapi

import (
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
)

// callTarget describes what a request, or one of its operations, is about. It only has names: no values, no lock
// owners, and no ids with which a reader could act as a client.
type callTarget struct {
	op          string
	keys        [][]byte
	ranges      [][2][]byte
	description string // set for requests without keys
}

func (t *callTarget) addKeys(keys ...[]byte)     { t.keys = append(t.keys, keys...) }
func (t *callTarget) addRange(start, end []byte) { t.ranges = append(t.ranges, [2][]byte{start, end}) }

// targetOfRequest returns what a request is about.
func targetOfRequest(req any) (t callTarget) {
	switch r := req.(type) {
	case *kvdpb.PutRequest:
		if isIncrement(r.Op) {
			t.op = "increment"
		}
		t.addKeys(r.Op.GetKey())
	case *kvdpb.DeleteRequest:
		t.addKeys(r.Op.GetKey())
	case *kvdpb.GetRequest:
		t.addKeys(r.Op.GetKey())
	case *kvdpb.HistoryRequest:
		t.addKeys(r.Key)
	case *kvdpb.SettleRequest:
		t.addKeys(r.Key)
	case *kvdpb.MemoRequest:
		t.addKeys(r.Name)
	case *kvdpb.DeleteRangeRequest:
		t.addRange(r.Start, r.End)
	case *kvdpb.RangeRequest:
		t.addRange(r.Start, r.End)
	case *kvdpb.WatchCreate:
		t.addRange(r.Start, r.End)
	case *kvdpb.ConfirmRequest:
		t.addKeys(r.Keys...)
		if len(r.Keys) == 0 {
			t.addRange(r.Start, r.End)
		}
	case *kvdpb.HoldRequest:
		t.addKeys(r.Keys...)
		for _, k := range r.Ranges {
			t.addRange(k.Start, k.End)
		}
	case *kvdpb.TxnRequest:
		t.addTxn(r)
	case *kvdpb.ImportRequest:
		for _, v := range r.Versions {
			t.addKeys(v.Key)
		}
	case *kvdpb.LockRequest:
		t = targetOfLock(r.Op)
	case *kvdpb.LockAwaitRequest:
		t.addKeys(r.Name)
	case *kvdpb.LockObserveRequest:
		t.addKeys(r.Name)
	case *kvdpb.LockGetRequest:
		t.addKeys(r.Name)
	default:
		t.description = describeRequest(req)
	}
	return t
}

// describeRequest describes a request without keys.
func describeRequest(req any) string {
	switch r := req.(type) {
	case *kvdpb.LeaseRevokeRequest:
		return fmt.Sprintf("lease %x", r.Lease)
	case *kvdpb.SetWishRequest:
		wish := "keep"
		if r.State != kvdpb.Wish_STATE_UNSPECIFIED {
			wish = strings.ToLower(strings.TrimPrefix(r.State.String(), "STATE_"))
		}
		return markDryRun(r.DryRun, wish+" "+strings.Join(r.Nodes, ", "))
	case *kvdpb.HoldHistoryRequest:
		return "history of all shards" // the requests to the other shards are not logged
	case *kvdpb.NoteArchiveRequest:
		if r.Forget {
			return "forget archive " + r.Note.GetArchive()
		}
		return "archive " + r.Note.GetArchive()
	case *kvdpb.SetPolicyRequest:
		return markDryRun(r.DryRun, describePolicyChange(r.Change))
	case *kvdpb.SetShardsRequest:
		return markDryRun(r.DryRun, describeShardChange(r))
	case *kvdpb.CreateSpaceRequest:
		return "keyspace " + r.Name
	case *kvdpb.ChangeAccessRequest:
		return access.RedactTokens(describeAccessChange(r.Change))
	case interface{ GetHeader() *kvdpb.Header }:
		if shard := r.GetHeader().GetShard(); shard != 0 {
			return fmt.Sprintf("shard %d", shard)
		}
	}
	return ""
}

func markDryRun(dry bool, words string) string {
	if dry {
		return "dry run: " + words
	}
	return words
}

func describePolicyChange(c *kvdpb.PolicyChange) string {
	description := "policy"
	if c == nil {
		return description
	}

	if c.Replicas != nil {
		description += fmt.Sprintf(", replicas %d", *c.Replicas)
	}
	if c.HealAfterMs != nil {
		description += fmt.Sprintf(", heal after %d ms", *c.HealAfterMs)
	}
	if c.Steps != nil {
		description += fmt.Sprintf(", steps %d", *c.Steps)
	}
	if c.Paused != nil {
		description += fmt.Sprintf(", paused %t", *c.Paused)
	}
	if c.AskToJoin != nil {
		description += fmt.Sprintf(", ask to join %t", *c.AskToJoin)
	}
	if c.AutoShards != nil {
		description += fmt.Sprintf(", auto shards %t", *c.AutoShards)
	}
	return description
}

// addTxn adds the keys of a transaction, first those that it writes.
func (t *callTarget) addTxn(r *kvdpb.TxnRequest) {
	var reads [][]byte
	for _, ops := range [][]*kvdpb.TxnOp{r.Then, r.Otherwise} {
		for _, op := range ops {
			switch o := op.Op.(type) {
			case *kvdpb.TxnOp_Put:
				t.addKeys(o.Put.GetKey())
			case *kvdpb.TxnOp_Delete:
				t.addKeys(o.Delete.GetKey())
			case *kvdpb.TxnOp_Get:
				reads = append(reads, o.Get.GetKey())
			}
		}
	}

	for _, c := range r.Compares {
		if c.GetUnchanged() == nil {
			reads = append(reads, c.Key)
		}
	}
	t.addKeys(reads...)

	for _, f := range r.Fences {
		t.addKeys(f.Name)
	}
	for start, end := range r.Ranges() {
		t.addRange(start, end)
	}
}

// targetOfWrite returns what a write of a Batch message is about.
func targetOfWrite(w *kvdpb.WriteOp) (t callTarget) {
	switch o := w.Op.(type) {
	case *kvdpb.WriteOp_Put:
		t.op = "put"
		if isIncrement(o.Put) {
			t.op = "increment"
		}
		t.addKeys(o.Put.GetKey())
	case *kvdpb.WriteOp_Delete:
		t.op = "delete"
		t.addKeys(o.Delete.GetKey())
	case *kvdpb.WriteOp_Lock:
		t = targetOfLock(o.Lock)
	case *kvdpb.WriteOp_Txn:
		r := new(kvdpb.TxnRequest)
		t.op = "txn"
		if r.UnmarshalVTUnsafe(o.Txn) == nil { // otherwise the response reports a malformed transaction
			t.addTxn(r)
		}
	}
	return t
}

func targetOfLock(op *kvdpb.LockOp) (t callTarget) {
	t.addKeys(op.GetName())
	switch o := op.GetOp().(type) {
	case *kvdpb.LockOp_Acquire:
		t.op = "acquire"
	case *kvdpb.LockOp_Update:
		t.op = "update"
	case *kvdpb.LockOp_Release:
		t.op = "release"
		if o.Release.GetForce() {
			t.op = "release by force"
		}
	}
	return t
}

// isForcedRelease reports whether an operation takes a lock from its holder, as operators do.
func isForcedRelease(op *kvdpb.LockOp) bool { return op.GetRelease().GetForce() }

// describeAccessChange describes a change of users, roles, tokens or quotas.
func describeAccessChange(c *kvdpb.AccessChange) string {
	switch w := c.GetWhat().(type) {
	case *kvdpb.AccessChange_Role:
		return "role " + w.Role.GetName() + describeGrants("grant", w.Role.GetGrant()) + describeGrants("revoke", w.Role.GetRevoke())
	case *kvdpb.AccessChange_DeleteRole:
		return "delete role " + w.DeleteRole
	case *kvdpb.AccessChange_User:
		return describeUserChange(w.User)
	case *kvdpb.AccessChange_DeleteUser:
		return "delete user " + w.DeleteUser
	case *kvdpb.AccessChange_AddToken:
		return "add token of " + w.AddToken.GetUser()
	case *kvdpb.AccessChange_RevokeToken:
		return "revoke token " + w.RevokeToken
	case *kvdpb.AccessChange_Rights:
		return "rights " + strings.ToLower(strings.TrimPrefix(w.Rights.String(), "RIGHTS_"))
	case *kvdpb.AccessChange_Restore:
		return fmt.Sprintf("restore %d users and %d roles of a backup", len(w.Restore.GetUsers()), len(w.Restore.GetRoles()))
	case *kvdpb.AccessChange_Replace:
		return fmt.Sprintf("mirror %d users and %d roles", len(w.Replace.GetUsers()), len(w.Replace.GetRoles()))
	case *kvdpb.AccessChange_CompleteRestore:
		return "complete restore"
	case *kvdpb.AccessChange_Demote:
		return "demote"
	case *kvdpb.AccessChange_ReadOnly:
		return fmt.Sprintf("read-only %t", w.ReadOnly)
	case *kvdpb.AccessChange_Tls:
		return "TLS " + strings.ToLower(strings.TrimPrefix(w.Tls.String(), "TLS_"))
	case *kvdpb.AccessChange_Quota:
		return describeQuotaChange(w.Quota)
	}
	return ""
}

func describeGrants(verb string, grants []*kvdpb.Grant) string {
	var words strings.Builder
	for _, g := range grants {
		words.WriteString(", " + verb + " " + g.DisplayText())
	}
	return words.String()
}

func describeUserChange(u *kvdpb.UserChange) string {
	description := "user " + u.GetName()
	if u.GetCreate() {
		description = "add " + description
	}

	for _, part := range []struct {
		verb  string
		names []string
	}{
		{"add role", u.GetAddRoles()}, {"remove role", u.GetRemoveRoles()},
		{"add certificate", u.GetAddCertificates()}, {"remove certificate", u.GetRemoveCertificates()},
	} {
		for _, name := range part.names {
			description += ", " + part.verb + " " + name
		}
	}

	if u != nil && u.Disabled != nil {
		description += map[bool]string{true: ", disable", false: ", enable"}[*u.Disabled]
	}
	if u.GetRefuseOldCertificates() {
		description += ", refuse old certificates"
	}
	if u.GetToken() != nil {
		description += ", add token"
	}
	return description
}

// describeShardChange describes a request to add, remove or rebalance shards.
func describeShardChange(r *kvdpb.SetShardsRequest) string {
	var parts []string
	if r.Add > 0 {
		parts = append(parts, fmt.Sprintf("add %d shards", r.Add))
	}
	for _, id := range r.Remove {
		parts = append(parts, fmt.Sprintf("remove shard %d", id))
	}
	if r.Rebalance {
		parts = append(parts, "rebalance")
	}
	return strings.Join(parts, ", ")
}
