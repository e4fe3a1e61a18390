package follow

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/reserved"
)

const (
	// maxSessionTTL is the longest TTL of a lease that is treated as a session. A standby keeps the keys of sessions for as
	// long after a promotion.
	maxSessionTTL = time.Minute
	// maxConcurrentRequests is the concurrency limit of ForEach.
	maxConcurrentRequests = 128
	// maxLeaseLookups bounds how often Resolve follows a key to its next lease.
	maxLeaseLookups = 8
)

// Lease records a lease's expiry, which watch events do not include. Archives store it as JSON.
type Lease struct {
	ID      uint64        `json:"id,string"`
	TTL     time.Duration `json:"ttl_ns"`
	Expires time.Time     `json:"expires"` // by the local clock, unless renewed
	Owner   string        `json:"owner,omitempty"`
	KeyTTL  bool          `json:"key_ttl,omitempty"` // known not to be a session
}

func newLease(info client.LeaseInfo) Lease {
	return Lease{
		ID:      info.ID,
		TTL:     info.TTL,
		Expires: time.Now().Add(info.Left).UTC(),
		Owner:   info.Owner,
		KeyTTL:  info.ForKey || info.Copy,
	}
}

// IsSession reports whether IsTTLOf is false for all keys. That includes the zero Lease.
func (l Lease) IsSession() bool { return !l.KeyTTL && l.TTL <= maxSessionTTL }

// IsTTLOf reports whether an attached key should keep its remaining TTL in another cluster. If not, the key is ephemeral:
// it signals a client's liveness and expires with that client's session.
func (l Lease) IsTTLOf(key string) bool {
	switch {
	case l.IsSession(), kvdpb.IsKeyspaceRecord([]byte(key)):
		return false
	case strings.HasPrefix(key, kvdpb.ConsulKeyPrefix), strings.HasPrefix(key, kvdpb.ZooKeeperKeyPrefix):
		return false
	case strings.HasPrefix(key, "barrier/{") && reserved.Is([]byte(key)): // the members of a double barrier
		return false
	case strings.HasSuffix(key, "/"+strconv.FormatUint(l.ID, 16)): // etcd locks and elections, and queue consumers
		return false
	}
	return true
}

// GrantCopy grants a lease in another cluster that expires grace after l. The copy is in the slot of key, as the etcd API
// requires. A renewal keeps it for at least l.TTL.
func (l Lease) GrantCopy(ctx context.Context, c *client.Client, key string, grace time.Duration) (_ Lease, err error) {
	opts := []client.GrantOption{client.ForLock(key), client.CopyFor(l.Owner)}
	ttl := max(time.Until(l.Expires)+grace, grace, client.MinLeaseTTL)
	left := min(ttl, client.MaxLeaseTTL)
	if l.TTL > left {
		opts = append(opts, client.WithFullTTL(l.TTL))
	} else {
		l.TTL = left
	}

	l.Expires = time.Now().Add(left)
	l.ID, err = c.Grant(ctx, left, opts...)
	return l, err
}

// Leases indexes leases by ID.
type Leases map[uint64]Lease

// ListLeases returns the leases of a cluster, including those whose keys are being deleted.
func ListLeases(ctx context.Context, c *client.Client) (Leases, error) {
	infos, err := c.Leases(ctx)
	leases := make(Leases, len(infos))
	for _, info := range infos {
		leases[info.ID] = newLease(info)
	}
	return leases, err
}

// Resolve looks up and adds the leases that are missing from ls. keyByLease maps each lease ID to one attached key.
func (ls Leases) Resolve(ctx context.Context, c *client.Client, keyByLease map[uint64]string) error {
	ids := slices.Collect(maps.Keys(keyByLease))
	missing := slices.DeleteFunc(ids, func(id uint64) bool { return ls[id].ID != 0 })
	found := make([]Lease, len(missing))
	err := ForEach(missing, func(i int, id uint64) (err error) {
		found[i], err = lookUpLease(ctx, c, id, keyByLease[id])
		found[i].ID = id
		return err
	})
	if err != nil {
		return err
	}

	for _, lease := range found {
		ls[lease.ID] = lease
	}
	return nil
}

// lookUpLease returns a key's lease, or the zero Lease if it no longer exists. Rewriting a key with a TTL replaces its
// lease, in which case the replacement is returned.
func lookUpLease(ctx context.Context, c *client.Client, id uint64, key string) (Lease, error) {
	for range maxLeaseLookups {
		info, err := c.Admin().LeaseTTL(ctx, id)
		if !errors.Is(err, client.ErrLeaseNotFound) {
			return newLease(info), err
		}

		current, err := c.GetWithInfo(ctx, key)
		if err != nil || current.KV.Lease == 0 || current.KV.Lease == id {
			return Lease{}, err
		}
		id = current.KV.Lease
	}
	return Lease{}, nil
}

// ForEach calls request concurrently for all items. After an error it starts no more calls, but lets the others finish.
func ForEach[T any](items []T, request func(index int, item T) error) error {
	requests, failed := errgroup.WithContext(context.Background())
	requests.SetLimit(maxConcurrentRequests)
	for i, item := range items {
		if failed.Err() != nil {
			break
		}
		requests.Go(func() error { return request(i, item) })
	}
	return requests.Wait()
}
