package authz

import (
	"cmp"
	"context"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
)

// During a sync, a standby has only some of its source's keys, so it denies reads and watches. The exceptions are:
//
//   - Callers that identify themselves with maintainsStandbyKey. The ZooKeeper gateway closes its own port.
//   - Gets of the mirror's cursor, which shows the progress.

var (
	// errSyncing is temporary, so that clients wait for the sync as they do for a restore.
	errSyncing = apierr.Errorf(kvdpb.Reason_REASON_UNAVAILABLE,
		"the standby is incomplete until its mirror has finished a sync: see `kvctl mirror status`, or read from the source")
	errNotStandby = apierr.Errorf(kvdpb.Reason_REASON_REFUSED, "the cluster is no longer a standby")
)

// checkRead returns an error if reads are denied.
func (b writeBan) checkRead() error {
	if b.syncing && !b.maintainsStandby {
		return errSyncing
	}
	return nil
}

// checkGet returns an error if reading a single key is denied.
func (b writeBan) checkGet(key []byte) error {
	if err := b.checkRead(); err != nil && string(key) != kvdpb.MainMirrorCursorKey {
		return err
	}
	return nil
}

// readPermissionUnless is permissionUnless for a read.
func (c *Caller) readPermissionUnless(denial *apierr.Error) Permission {
	err := cmp.Or(c.enforce(denial), c.ban.checkRead())
	return Permission{granted: err == nil, denial: err}
}

// RequireLoginToRead is RequireLogin for a request that returns keys.
func (c *Caller) RequireLoginToRead() Permission {
	err := cmp.Or(c.RequireLogin().Err(), c.ban.checkRead())
	return Permission{granted: err == nil, denial: err}
}

// CheckMirrorWrite rejects a mirror's write of keys to a cluster that has been made writable, even if it is read-only again, because
// it could overwrite what clients have written meanwhile. The mirror may still write its cursor alone.
func (a *Authenticator) CheckMirrorWrite(ctx context.Context, req *kvdpb.TxnRequest) error {
	if len(req.Then) < 2 || !req.MovesMirrorCursor() || !a.Login(ctx).maintainsStandby {
		return nil
	}
	rules, err := a.rules.CurrentRules(ctx)
	if err == nil && !rules.Standby() {
		return errNotStandby
	}
	return err
}
