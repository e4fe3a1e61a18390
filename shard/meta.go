package shard

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/store"
)

// metaFollower updates this node's cluster map and permissions from its replica of the meta shard.
type metaFollower struct {
	replicas    *replicas
	clusterMap  *mapView
	permissions *permissions
	access      *meta.AccessReader
	fail        func(error)
}

// loadStored publishes the map and the permissions in the meta shard's store, if there is one. It is called before the
// shard's replica runs, so that the permissions apply to the first connections already.
func (f *metaFollower) loadStored(ctx context.Context, cfg store.Config) error {
	records, m, err := readStoredMeta(ctx, cfg)
	f.permissions.update(records)
	if err != nil || m == nil {
		return err
	}
	f.markClusterPermissions(m)
	// Accept even a map from an earlier generation, because it contains the peers' addresses.
	return f.clusterMap.update(m)
}

// readStoredMeta returns the permissions and the map in the data file of a closed replica of the meta shard. m is nil if there
// is no file, or if it has no map yet.
func readStoredMeta(ctx context.Context, cfg store.Config) (records access.Records, m *kvdpb.ClusterMap, err error) {
	file, err := cfg.FS.OpenFile(cfg.Path, os.O_RDONLY, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return access.Records{}, nil, nil
	}
	if err != nil {
		return access.Records{}, nil, err
	}
	if err := file.Close(); err != nil {
		return access.Records{}, nil, err
	}

	st, err := store.Open(cfg)
	if err != nil {
		return access.Records{}, nil, err
	}
	defer func() { err = errors.Join(err, st.Close()) }()

	records, err = new(meta.AccessReader).Read(ctx, st)
	if err != nil {
		return access.Records{}, nil, err
	}
	m, _, err = meta.ReadMap(ctx, st)
	return records, m, err
}

// follow publishes each version of the map and of the permissions that the local replica applies, until ctx is done.
func (f *metaFollower) follow(ctx context.Context) {
	var last *Replica
	for {
		changed := f.replicas.changed()
		if r, ok := f.replicas.get(MetaShard); ok && r != last {
			last = r
			if err := f.followReplica(ctx, r); err != nil && !errors.Is(err, store.ErrClosed) && !store.IsCorruption(err) {
				if ctx.Err() == nil {
					f.fail(fmt.Errorf("follow the cluster map: %w", err))
				}
				return
			}
			continue
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// followReplica follows one replica until it is closed or fails; the replica reports its own failure. New versions are
// checkpointed before they are published, so that the node never falls back to older permissions after a restart.
func (f *metaFollower) followReplica(ctx context.Context, r *Replica) error {
	var mapRevision, accessRevision uint64 // last published revisions
	for {
		applied := r.Store().AppliedIndex()
		m, revision, err := meta.ReadMap(ctx, r.Store())
		if err != nil {
			return err
		}

		records, err := f.access.Read(ctx, r.Store())
		if err != nil {
			return err
		}

		newAccess := records.Revision != accessRevision
		if revision != mapRevision || newAccess {
			if r.Store().Checkpoint(ctx) != nil {
				return nil //nolint:nilerr // see above
			}
		}

		if newAccess {
			accessRevision = records.Revision
			f.permissions.update(records)
			// Without this record, a node that has lost the meta shard's data file would start with authentication disabled.
			// The checkpoint has the permissions, so a full disk is no reason to stop.
			if err := f.clusterMap.dir.recordPermissionsRevision(records.Revision); err != nil {
				f.clusterMap.logger.Warn("failed to record the revision of the permissions", "error", err)
			}
		}
		if m != nil && revision != mapRevision {
			mapRevision = revision
			f.markClusterPermissions(m)
			if err := f.clusterMap.publish(m); err != nil {
				return err
			}
		}

		if r.Store().WaitApplied(ctx, applied+1) != nil {
			return nil //nolint:nilerr // see above
		}
	}
}

// markClusterPermissions records that the node has the cluster's permissions, unless the map that came with them is from before
// the node joined.
func (f *metaFollower) markClusterPermissions(m *kvdpb.ClusterMap) {
	if m.LastReplica < f.clusterMap.dir.identity.Load().FirstReplica {
		return
	}
	f.permissions.hasClusterPermissions.Store(true)

	// If the rules are still pending, the cluster was bootstrapped without users.
	if f.permissions.rules.CompareAndSwap(access.Pending, noRules) {
		f.permissions.changed.Notify()
	}
}
