package client

import (
	"context"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// This file contains the requests that let one cluster take over from another. The writes among them require the admin
// permission.

// OpCopy puts a key with the value, lease and version in kv. If the version is 0, it is an ordinary put. The key may be
// reserved.
//
// If kv has a version and an expiry, the key gets the remaining time as its TTL instead of the lease, but at least
// MinLeaseTTL. A renewal restores kv.Expiry.TTL if that is longer.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func OpCopy(kv KeyValue) Op {
	op := OpPut(kv.Key, kv.Value, AllowReserved())
	op.pb.Version = kv.Version
	if kv.Expiry == nil || kv.Version == 0 {
		op.pb.GetPut().Lease = kv.Lease
		return op
	}

	expiry := kv.Expiry.toProto()
	op.pb.GetPut().TtlMs = uint64(max(expiry.LeftMs, MinLeaseTTL.Milliseconds()))
	op.pb.FullTtlMs = expiry.TtlMs
	op.pb.TtlOwner = new(kv.Expiry.Owner)
	return op
}

type copyForOption string

func (owner copyForOption) applyGrant(o *grantOptions) { o.copyFor = (*string)(&owner) }

// CopyFor makes Grant replace a lease that a user owned in another cluster.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func CopyFor(owner string) GrantOption { return copyForOption(owner) }

type fullTTLOption time.Duration

func (ttl fullTTLOption) applyGrant(o *grantOptions) { o.fullTTL = time.Duration(ttl) }

// WithFullTTL sets the TTL that a renewal restores, if the one that is passed to Grant is only what remains of it. It requires
// CopyFor.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func WithFullTTL(ttl time.Duration) GrantOption { return fullTTLOption(ttl) }

// LeaseTTL is Client.LeaseState without the additional requests for the attached keys.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func (a *Admin) LeaseTTL(ctx context.Context, lease uint64) (LeaseInfo, error) {
	resp, err := a.client.getLease(ctx, lease, "" /* afterLock */)
	if err != nil {
		return LeaseInfo{}, &Error{Op: "get lease", Err: err}
	}
	return newLeaseInfo(resp.Lease), nil
}

// AdvanceRevision makes all shards continue above a revision, along with their fencing tokens and lease IDs.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func (a *Admin) AdvanceRevision(ctx context.Context, above uint64) error {
	err := a.client.callBackupOnAllShards(ctx,
		func(ctx context.Context, b kvdpb.BackupClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
			resp, err := b.AdvanceRevision(ctx, &kvdpb.AdvanceRevisionRequest{Header: h, Above: above})
			return resp.GetHeader(), err
		})
	if err != nil {
		return &Error{Op: "advance the revision", Err: err}
	}
	return nil
}

// Demote is like SetReadOnly, but also denies the writes of administrators other than mirrors. SetReadOnly(false) undoes it.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func (a *Admin) Demote(ctx context.Context) (AccessChanged, error) {
	return a.changeAccess(ctx, "demote the cluster", &kvdpb.AccessChange{What: &kvdpb.AccessChange_Demote{Demote: true}})
}

// MakeStandby denies all writes except those of mirrors, until SetReadOnly(false) undoes it.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func (a *Admin) MakeStandby(ctx context.Context) (AccessChanged, error) {
	return a.changeAccess(ctx, "make the cluster a standby", &kvdpb.AccessChange{What: &kvdpb.AccessChange_Standby{Standby: true}})
}

// SetSyncing starts or ends a sync of a standby, during which it denies all reads except those of mirrors. cursorRevision is the
// revision at which the caller last wrote the mirror's cursor. It requires feature level 10.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func (a *Admin) SetSyncing(ctx context.Context, running bool, cursorRevision uint64) (AccessChanged, error) {
	sync := &kvdpb.StandbySync{Running: running, CursorRevision: cursorRevision}
	return a.changeAccess(ctx, "record the sync", &kvdpb.AccessChange{What: &kvdpb.AccessChange_Sync{Sync: sync}})
}

// ConnectAsMirror returns a new client with the same configuration, whose requests may change the leases of a standby, and read it
// during a sync. The caller must close it.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func (a *Admin) ConnectAsMirror() (*Client, error) {
	cfg := a.client.cfg
	cfg.maintainsStandby = true
	return New(cfg)
}

// ChangeSwitchover takes a step in handing this cluster's role to a standby. It fails with
// ErrRefused if the step conflicts with another promotion.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func (a *Admin) ChangeSwitchover(ctx context.Context, change *kvdpb.SwitchoverChange) (AccessChanged, error) {
	return a.changeAccess(ctx, "switch over", &kvdpb.AccessChange{What: &kvdpb.AccessChange_Switchover{Switchover: change}})
}

// ReplaceUsers replaces all users, roles and tokens with those in a result of BackupAccess. It fails with ErrRefused if
// the caller would no longer be an administrator, or if the backup's change count differs from this cluster's.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func (a *Admin) ReplaceUsers(ctx context.Context, backup []byte) (AccessChanged, error) {
	records := new(kvdpb.AccessRecords)
	if err := protojson.Unmarshal(backup, records); err != nil {
		return AccessChanged{}, &Error{Op: "replace users", Err: &explainedError{Kind: ErrInvalid, Message: err.Error()}}
	}
	return a.changeAccess(ctx, "replace users", &kvdpb.AccessChange{What: &kvdpb.AccessChange_Replace{Replace: records}})
}

// CompleteRestore records the end of a restore, which opens a cluster that was started with --await-restore to its clients.
//
// Experimental: intended for mirrors and restores. It may change or be removed in any release.
func (a *Admin) CompleteRestore(ctx context.Context) (AccessChanged, error) {
	change := &kvdpb.AccessChange{What: &kvdpb.AccessChange_CompleteRestore{CompleteRestore: true}}
	return a.changeAccess(ctx, "complete the restore", change)
}
