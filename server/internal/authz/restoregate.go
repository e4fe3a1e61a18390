package authz

import (
	"context"
	"strings"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
)

// restorerKey is the metadata by which a restore identifies itself. A role would not do, because applications and backups may
// be administrators too.
const restorerKey = "kvd-restorer"

// ErrAwaitingRestore is temporary, so that clients wait for the restore.
var ErrAwaitingRestore = apierr.Errorf(kvdpb.Reason_REASON_UNAVAILABLE,
	"the cluster is closed until 'kvctl backup restore --initial' has completed")

// mustAwaitRestore reports whether a request has to be rejected because the cluster has not been restored yet. The gateways
// use the same methods. A cluster never closes again, so a stream needs this check only when it is opened.
func (a *Authenticator) mustAwaitRestore(ctx context.Context, c *Caller, method string) bool {
	if !a.rules.CachedRules().AwaitingRestore() || !accessesData(method) {
		return false
	}
	return MetadataValue(ctx, restorerKey) == "" || !c.HasClusterGrant(kvdpb.Grant_KIND_ADMIN)
}

// accessesData reports whether a method uses keys, leases, locks or queues, or is part of a backup or restore.
func accessesData(method string) bool {
	switch method {
	case kvdpb.Cluster_CreateSpace_FullMethodName, kvdpb.Access_GetAccessRecords_FullMethodName:
		return true
	case kvdpb.Backup_ListArchives_FullMethodName, kvdpb.KV_ListTxns_FullMethodName: // status commands need these
		return false
	}

	service, _, _ := strings.Cut(strings.TrimPrefix(method, "/kvd.v1."), "/")
	return service == "KV" || service == "Lease" || service == "Lock" || service == "Queue" || service == "Backup"
}
