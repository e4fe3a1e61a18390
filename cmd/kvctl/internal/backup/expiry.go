package backup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/archive"
	"github.com/kvd-io/kvd/client/archive/line"
	"github.com/kvd-io/kvd/client/follow"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// maxExpirySkew is the largest difference between two readings of one TTL that is put down to latency and rounding.
const maxExpirySkew = 2 * time.Second

// ttlFinder finds the TTLs of keys, including those that granted leases provide.
type ttlFinder struct {
	client *client.Client
	leases follow.Leases // if nil, the cluster's are listed on demand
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

// expiresAt reports whether a key already has a TTL that ends at the given time. A key with a granted lease keeps that.
func expiresAt(kv *client.KeyValue, at time.Time) bool {
	if kv.Expiry == nil {
		return kv.Lease != 0
	}
	return kv.Expiry.At.Sub(at).Abs() <= maxExpirySkew
}

// skippedText describes the keys that a restore or import has skipped because of their TTLs or leases.
func skippedText(count uint64) string {
	return fmt.Sprintf("; skipped %s that expired or belonged to a session (--with-leased makes keys permanent instead)",
		cli.CountText(count, "key"))
}
