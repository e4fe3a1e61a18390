package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/follow"
)

// ttlFinder finds the TTLs of keys, including those that granted leases provide.
type ttlFinder struct {
	client *client.Client
	leases follow.Leases // if nil, the cluster's are listed on demand
	// seesAllLeases is set once the user is known to have the permission to list the leases of all users.
	seesAllLeases bool
}

// expiryOf is like archive.ExpiryOf.
func (f *ttlFinder) expiryOf(ctx context.Context, l *line.KeyVersion) (*client.Expiry, error) {
	if l.Lease != 0 && l.Expiry == nil && f.leases == nil {
		leases, err := follow.ListLeases(ctx, f.client)
		if err != nil && !errors.Is(err, client.ErrDenied) { // keys with unknown leases are reported as skipped
			return nil, err
		}
		f.leases = leases
	}
	return archive.ExpiryOf(l, f.leases), nil
}

// checkNotHidden returns an error if expiryOf may have found no TTL for a key only because its lease could not be listed. stale is
// set for a read without leaders.
func (f *ttlFinder) checkNotHidden(ctx context.Context, l *line.KeyVersion, stale bool) error {
	_, listed := f.leases[l.Lease]
	needsSession := archive.ExpiryOf(l, follow.Leases{l.Lease: {ID: l.Lease, TTL: client.MaxLeaseTTL}}) == nil
	if listed || needsSession || f.seesAllLeases {
		return nil
	}

	const unknown = "the TTL of %.100q is unknown, because %s, or pass --with-leased to make such keys permanent"
	if stale {
		return fmt.Errorf(unknown, l.Key, "only a leader can read its lease: omit --stale")
	}
	me, err := f.client.Admin().WhoAmI(ctx)
	if err != nil {
		return err
	}
	listsAll := func(p client.Permission) bool { return p.Kind == "admin" || p.Kind == "backup" || p.Kind == "operate" }
	f.seesAllLeases = me.Mode != client.AccessOn || slices.ContainsFunc(me.Rights, listsAll)
	if !f.seesAllLeases {
		return fmt.Errorf(unknown, l.Key, "its lease may be another user's: use the backup role")
	}
	return nil
}

// skippedText describes the keys that a restore or import has skipped because of their TTLs or leases.
func skippedText(count uint64) string {
	return fmt.Sprintf("; skipped %s that expired or belonged to a session (--with-leased makes keys permanent instead)",
		cli.CountText(count, "key"))
}
