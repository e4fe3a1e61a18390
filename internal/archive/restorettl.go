package archive

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/follow"
)

// A restore imports each key together with its TTL, and skips the keys that had expired when it began. That time is the
// cutoff. A rerun takes it from the note, and so imports the same keys and verifies the same hashes. Keys that expire after the
// cutoff are deleted when the shards open.
//
// A closed cluster cannot grant leases, so restoreLeases reads the backup a second time in two cases:
//
//   - Keys shared a lease. They get a common one again, so that a client can renew or revoke them together.
//   - There is no cutoff, so keys may have been imported without their TTLs. That happens if the note is missing, or
//     a run with WithLeased began the restore. Expired keys are then imported too, and deleted afterwards.

// expiryOf returns the TTL with which a key is restored, or nil.
func (o *RestoreOptions) expiryOf(l *line.KeyVersion) *client.Expiry {
	if o.WithLeased {
		return nil
	}
	return ExpiryOf(l, o.leases)
}

// skipsLeased reports whether a key is omitted from the restore because it has expired or belongs to a session.
func (o *RestoreOptions) skipsLeased(l *line.KeyVersion) bool {
	if l.Lease == 0 || o.WithLeased {
		return IsLockKey(l.Key, l.Lease)
	}
	expiry := o.expiryOf(l)
	return expiry == nil || expiry.At.Before(o.cutoff)
}

// ttlCounts counts the keys that are restored with a TTL.
type ttlCounts struct {
	keys    uint64
	byLease map[uint64]int // only for granted leases: no other lease ID is shared
	shared  bool           // a lease has several keys
}

func newTTLCounts() *ttlCounts { return &ttlCounts{byLease: make(map[uint64]int)} }

func (n *ttlCounts) add(o *RestoreOptions, l *line.KeyVersion) {
	if o.expiryOf(l) == nil {
		return
	}
	n.keys++
	if _, granted := o.leases[l.Lease]; granted {
		n.byLease[l.Lease]++
		n.shared = n.shared || n.byLease[l.Lease] > 1
	}
}

func (a *Archive) countTTLs(ctx context.Context, m *Manifest, o RestoreOptions, revision uint64) (*ttlCounts, error) {
	counts := newTTLCounts()
	for kv, err := range a.KeysAt(ctx, m, o.Segments, revision) {
		if err != nil {
			return nil, err
		}
		counts.add(&o, kv)
	}
	return counts, nil
}

// restoreLeases attaches the imported keys that need a lease to a new one, or deletes them if they have expired. It skips
// keys written since the import, so it is idempotent. counts may be nil.
func (a *Archive) restoreLeases(
	ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions, counts *ttlCounts, result *RestoreResult,
) (err error) {
	if o.WithLeased {
		return nil
	}
	if counts == nil {
		counts, err = a.countTTLs(ctx, m, o, result.Revision)
		if err != nil {
			return err
		}
	}
	mayLackTTLs := o.cutoff.IsZero()
	if counts.keys == 0 || (!counts.shared && !mayLackTTLs) {
		return nil
	}

	pass := &leasePass{client: c, opts: o, sharedGrants: make(map[uint64]grantFunc)}
	for kv, err := range a.KeysAt(ctx, m, o.Segments, result.Revision) {
		if err != nil {
			return err
		}
		shared := counts.byLease[kv.Lease] > 1
		if o.expiryOf(kv) == nil || (!shared && !mayLackTTLs) {
			continue
		}
		if err := pass.add(ctx, kv, shared); err != nil {
			return err
		}
	}
	if err := pass.flush(ctx); err != nil {
		return err
	}

	result.KeyCount -= pass.expired.Load()
	result.SkippedLeased += pass.expired.Load()
	return nil
}

// grantFunc grants a lease when it is first called.
type grantFunc func() (follow.Lease, error)

// leasePass is the state of restoreLeases.
type leasePass struct {
	client       *client.Client
	opts         RestoreOptions
	sharedGrants map[uint64]grantFunc // by the lease's ID in the backup
	batch        []leasedKey
	batchBytes   int

	expired atomic.Uint64 // number of keys that it has deleted
	mu      sync.Mutex    // serializes opts.OnGrant
}

// leasedKey is an imported key that may need a lease.
type leasedKey struct {
	*line.KeyVersion
	expiry *client.Expiry
	shared bool
	grant  grantFunc
}

// add adds a key with a TTL to the batch, and flushes a full batch.
func (p *leasePass) add(ctx context.Context, l *line.KeyVersion, shared bool) error {
	k := leasedKey{KeyVersion: l, expiry: p.opts.expiryOf(l), shared: shared, grant: p.sharedGrants[l.Lease]}
	if k.grant == nil {
		k.grant = p.newGrant(ctx, l.Key, k.expiry)
	}
	if shared {
		p.sharedGrants[l.Lease] = k.grant
	}

	p.batch = append(p.batch, k)
	p.batchBytes += len(l.Key) + len(l.Value)
	if len(p.batch) < maxImportKeys && p.batchBytes < maxImportBytes {
		return nil
	}
	return p.flush(ctx)
}

// newGrant does not use sync.OnceValues, whose waiting callers would stop the virtual time of tests.
func (p *leasePass) newGrant(ctx context.Context, key string, expiry *client.Expiry) grantFunc {
	var started atomic.Bool
	var granted follow.Lease
	var err error
	done := make(chan struct{})
	return func() (follow.Lease, error) {
		if started.CompareAndSwap(false, true) {
			granted, err = p.grant(ctx, key, expiry)
			close(done)
		}
		<-done
		return granted, err
	}
}

func (p *leasePass) grant(ctx context.Context, key string, expiry *client.Expiry) (follow.Lease, error) {
	// A canceled grant could leave a lease of which the caller never learns.
	lease := follow.Lease{Expires: expiry.At, Owner: expiry.Owner}
	granted, err := lease.GrantCopy(context.WithoutCancel(ctx), p.client, key, 0 /* grace */)
	if err == nil && p.opts.OnGrant != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.opts.OnGrant(granted.ID)
	}
	return granted, err
}

func (p *leasePass) flush(ctx context.Context) error {
	err := follow.ForEach(p.batch, func(_ int, k leasedKey) error { return p.attach(ctx, k) })
	p.batch = p.batch[:0]
	p.batchBytes = 0
	if err != nil {
		return fmt.Errorf("some restored keys have no lease yet: rerun the restore: %w", err)
	}
	return nil
}

// attach is restoreLeases for one key.
func (p *leasePass) attach(ctx context.Context, k leasedKey) error {
	current, err := p.client.GetWithInfo(ctx, k.Key)
	if err != nil || current.KV.ModRevision != k.ModRevision {
		return err
	}
	// A lease that a client has renewed since the import must not be replaced.
	if e := current.KV.Expiry; e != nil && (!k.shared || e.Leased) {
		return nil
	}

	write := func(op client.Op) (client.TxnResult, error) {
		unchanged := client.IfModRevision(k.Key, client.Equal, k.ModRevision)
		return p.client.Txn(ctx, client.Txn{If: []client.Compare{unchanged}, Then: []client.Op{op}})
	}

	if time.Now().Before(k.expiry.At) {
		lease, err := k.grant()
		if err != nil {
			return err
		}
		kv := client.KeyValue{Key: k.Key, Value: k.Value, Lease: lease.ID, Version: k.Version}
		if _, err := write(client.OpCopy(kv)); !errors.Is(err, client.ErrLeaseNotFound) {
			return err
		}
	}

	deleted, err := write(client.OpDelete(k.Key))
	if deleted.Succeeded {
		p.expired.Add(1)
	}
	return err
}
