package shard

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/shard/raftlog"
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

// logDiskPath returns where a log on a disk of its own keeps the segments that belong to a directory of old files.
func (d *directory) logDiskPath(oldFiles string) string {
	return filepath.Join(d.path, raftlog.NodeLogDir, filepath.Base(oldFiles))
}

// setAside moves the logs and the replicas of an earlier incarnation into a subdirectory. It stores that identity there last,
// which marks the move as complete.
func (d *directory) setAside(old *identity) error {
	aside := d.oldFilesPath(old)
	if HasNode(d.fs, aside) {
		return d.fs.SyncDir(aside)
	}
	if err := d.fs.MkdirAll(aside, 0o700); err != nil {
		return err
	}
	if err := d.fs.SyncDir(d.path); err != nil {
		return err
	}

	entries, err := d.fs.ReadDir(d.path)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if _, isReplica := shardOfDir(e); !isReplica && !raftlog.IsSharedFile(e.Name()) {
			continue
		}
		if err := d.fs.Rename(filepath.Join(d.path, e.Name()), filepath.Join(aside, e.Name())); err != nil {
			return err
		}
	}
	if err := d.setLogAside(aside); err != nil {
		return err
	}
	if err := errors.Join(d.fs.SyncDir(aside), d.fs.SyncDir(d.path)); err != nil {
		return err
	}

	subdirectory := &directory{fs: d.fs, path: aside}
	return subdirectory.saveIdentity(*old)
}

// setLogAside empties the log directory, which stays in place. Segments on another disk are not copied, because they may be
// unreadable.
func (d *directory) setLogAside(aside string) error {
	logDir := d.logPath()
	if _, err := d.fs.Stat(logDir); errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	err := d.moveFiles(logDir, filepath.Join(aside, raftlog.NodeLogDir))
	if errors.Is(err, syscall.EXDEV) {
		return d.moveFiles(logDir, d.logDiskPath(aside))
	}
	return err
}

// moveFiles durably moves the files of a directory, but not its subdirectories, into another one, which it creates.
func (d *directory) moveFiles(from, to string) error {
	entries, err := d.fs.ReadDir(from)
	if err != nil {
		return err
	}
	if err := d.fs.MkdirAll(to, 0o700); err != nil {
		return err
	}
	if err := d.fs.SyncDir(filepath.Dir(to)); err != nil {
		return err
	}

	for _, e := range entries {
		if e.IsDir() {
			continue
		}
		if err := d.fs.Rename(filepath.Join(from, e.Name()), filepath.Join(to, e.Name())); err != nil {
			return err
		}
	}
	return errors.Join(d.fs.SyncDir(to), d.fs.SyncDir(from))
}

// removeOldFiles removes a directory of old files. That goes last, because the next start finds the segments through it.
func (d *directory) removeOldFiles(path string) error {
	if err := d.removeTree(d.logDiskPath(path)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return d.removeTree(path)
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
		lacksSpace := func() bool { return n.lacksSpaceBeside(path) || n.logDiskLacksSpaceBeside(path) }
		unneeded := n.Ready() == nil || (lacksSpace() && n.allShardsHaveVerifiedMajority(ctx))
		if !unneeded {
			return false, nil
		}
		// Read the generation last, because a recovery may be what has made the node ready.
		if generation != n.Map().Generation {
			n.logger.Warn("keeping files that may have writes which a recovery has lost; delete them once you no longer need them", "old_files", path)
			continue
		}
		if err := n.dir.removeOldFiles(path); err != nil {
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

// logDiskLacksSpaceBeside reports whether the log has a disk of its own, on which the new log could not grow as large as the old.
func (n *Node) logDiskLacksSpaceBeside(oldFiles string) bool {
	segments := n.dir.logDiskPath(oldFiles)
	free, _, known := vfs.Space(n.cfg.FS, filepath.Dir(segments))
	return known && free < n.dir.treeBytes(segments)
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
