package shard

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/store/vfs"
)

const (
	// oldFilesFormat names the subdirectory with the files of an incarnation whose log was corrupt. It has the generation of
	// that incarnation, and the incarnation that has replaced it.
	oldFilesFormat = "corrupt-log-%d-%x"

	// rebuildCheckInterval is how often a node checks whether the next step of its rebuild is possible.
	rebuildCheckInterval = time.Second
)

func (d *directory) oldFilesPath(old *identity) string {
	return filepath.Join(d.path, fmt.Sprintf(oldFilesFormat, old.Generation, d.identityAtStart.Incarnation))
}

// deleteOldFiles deletes the files that rebuilds have set aside, as soon as the node can do without them.
func (n *Node) deleteOldFiles(ctx context.Context) {
	if id := n.dir.identity.Load(); id.Predecessor == nil && id.RebuiltAt.IsZero() {
		return
	}

	for notify.Pause(ctx, rebuildCheckInterval) == nil {
		if n.dir.identity.Load().Predecessor != nil || !n.IsMember() {
			continue
		}
		done, err := n.deleteUnneededOldFiles(ctx)
		if err != nil {
			n.logger.Warn("failed to delete the files from before the rebuild; the next start tries again", "error", err)
		}
		if done || err != nil {
			return
		}
	}
}

func (n *Node) deleteUnneededOldFiles(ctx context.Context) (done bool, err error) {
	entries, err := n.cfg.FS.ReadDir(n.cfg.Dir)
	if err != nil {
		return false, err
	}

	for _, e := range entries {
		var generation, incarnation uint64
		_, scanErr := fmt.Sscanf(e.Name(), oldFilesFormat, &generation, &incarnation)
		if scanErr != nil || e.Name() != fmt.Sprintf(oldFilesFormat, generation, incarnation) {
			continue
		}

		path := filepath.Join(n.cfg.Dir, e.Name())
		unneeded := n.Ready() == nil || (n.lacksSpaceBeside(path) && n.allShardsHaveVerifiedMajority(ctx))
		if !unneeded {
			return false, nil
		}
		// Read the generation last, because a recovery may be what has made the node ready.
		if generation != n.Map().Generation {
			n.logger.Warn("keeping files that may have writes which a recovery has lost; delete them once you no longer need them", "old_files", path)
			continue
		}
		if err := n.dir.removeTree(path); err != nil {
			return false, err
		}
		n.logger.Info("deleted the files from before the rebuild", "old_files", path)
	}
	return true, nil
}

// lacksSpaceBeside reports whether the disk is too small for both the old files and the replicas that replace them.
func (n *Node) lacksSpaceBeside(oldFiles string) bool {
	missing := n.dir.treeBytes(oldFiles)
	for _, r := range n.replicas.all() {
		missing -= r.Store().CheckpointMeta().Size
	}
	free, total, known := vfs.Space(n.cfg.FS, n.cfg.Dir)
	return known && free-max(missing, 0) < lowThresholdLater.bytes(reserveOf(total))
}

// treeBytes returns the size of the readable files below a directory.
func (d *directory) treeBytes(dir string) (bytes int64) {
	entries, _ := d.fs.ReadDir(dir)
	for _, e := range entries {
		if e.IsDir() {
			bytes += d.treeBytes(filepath.Join(dir, e.Name()))
		} else if info, err := e.Info(); err == nil {
			bytes += info.Size()
		}
	}
	return bytes
}

// allShardsHaveVerifiedMajority reports whether most voters of each shard are on other nodes, and have verified data files.
func (n *Node) allShardsHaveVerifiedMajority(ctx context.Context) bool {
	m := n.Map()
	shards := []uint32{MetaShard}
	for _, s := range m.Shards {
		shards = append(shards, s.Id)
	}
	return !slices.ContainsFunc(shards, func(shard uint32) bool {
		return !hasVerifiedMajority(n.integrity.probe(ctx, shard, n.repairer.otherNodes(shard)), m.Replicas(shard))
	})
}
