package archive

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/archive/line"
	"github.com/kvd-io/kvd/client/follow"
	"github.com/kvd-io/kvd/proto/level"
)

// hasTTL reports whether a key is restored with its remaining TTL.
func (o *RestoreOptions) hasTTL(l *line.KeyVersion) bool {
	return l.Lease != 0 && o.leases[l.Lease].IsTTLOf(l.Key)
}

// skipsLeased reports whether a key is omitted from the restore because of its lease.
func (o *RestoreOptions) skipsLeased(l *line.KeyVersion) bool {
	return l.Lease != 0 && !o.WithLeased && !o.hasTTL(l)
}

// restoreTTLs attaches the imported keys with TTLs to new leases, or deletes them if they have expired. It runs after the
// import because a closed cluster cannot grant leases. It skips keys written since the import, so it is idempotent.
func (a *Archive) restoreTTLs(
	ctx context.Context, c *client.Client, m *Manifest, o RestoreOptions, result *RestoreResult,
) error {
	if len(o.leases) == 0 {
		return nil
	}
	clusterMap, err := c.Admin().ClusterMap(ctx)
	if err != nil {
		return err
	}

	// grants has one function per unexpired lease, by its ID in the backup. The first key that calls it grants the new lease,
	// and the others share that one.
	grants := make(map[uint64]func() (follow.Lease, error))
	var mu sync.Mutex // serializes o.OnGrant
	grant := func(lease follow.Lease, key string) (follow.Lease, error) {
		// A canceled grant could leave a lease of which the caller never learns.
		granted, err := lease.GrantCopy(context.WithoutCancel(ctx), c, clusterMap.FeatureLevel, key, 0 /* grace */)
		if err == nil && o.OnGrant != nil {
			mu.Lock()
			defer mu.Unlock()
			o.OnGrant(granted.ID)
		}
		return granted, err
	}

	var batch []*line.KeyVersion
	size := 0
	flush := func() error {
		err := follow.ForEach(batch, func(_ int, l *line.KeyVersion) error {
			return restoreTTL(ctx, c, clusterMap.FeatureLevel, l, grants[l.Lease])
		})
		batch = batch[:0]
		size = 0
		if err != nil {
			return fmt.Errorf("some restored keys have no TTL yet: rerun the restore: %w", err)
		}
		return nil
	}

	for kv, err := range a.KeysAt(ctx, m, o.Segments, result.Revision) {
		if err != nil {
			return err
		}
		if !o.hasTTL(kv) {
			continue
		}

		lease := o.leases[kv.Lease]
		key := kv.Key
		if grants[kv.Lease] == nil {
			if time.Now().After(lease.Expires) {
				result.KeyCount--
				result.SkippedLeased++
			} else {
				grants[kv.Lease] = sync.OnceValues(func() (follow.Lease, error) { return grant(lease, key) })
			}
		}

		batch = append(batch, kv)
		size += len(kv.Key) + len(kv.Value)
		if len(batch) == maxImportKeys || size >= maxImportBytes {
			if err := flush(); err != nil {
				return err
			}
		}
	}
	return flush()
}

// restoreTTL is restoreTTLs for one key. grant is nil if the key has expired.
func restoreTTL(
	ctx context.Context, c *client.Client, featureLevel int, imported *line.KeyVersion, grant func() (follow.Lease, error),
) error {
	current, err := c.GetWithInfo(ctx, imported.Key)
	if err != nil || current.KV.ModRevision != imported.ModRevision {
		return err
	}

	write := func(op client.Op) error {
		unchanged := client.IfModRevision(imported.Key, client.Equal, imported.ModRevision)
		_, err := c.Txn(ctx, client.Txn{If: []client.Compare{unchanged}, Then: []client.Op{op}})
		return err
	}

	if grant != nil {
		lease, err := grant()
		if err != nil {
			return err
		}
		kv := client.KeyValue{Key: imported.Key, Value: imported.Value, Lease: lease.ID}
		if featureLevel >= level.Succession {
			kv.Version = imported.Version
		}
		if err := write(client.OpCopy(kv)); !errors.Is(err, client.ErrLeaseNotFound) {
			return err
		}
	}
	return write(client.OpDelete(imported.Key))
}
