package raftlog

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/shard/nodelog"
	"github.com/kvd-io/kvd/store/vfs"
)

// migrateBytes is the approximate batch size for copying entries.
const migrateBytes = 256 << 10

// Migrate copies the logs of a data directory into another kind of backend, and deletes the old ones. The directory must
// not be in use. An interruption leaves complete logs, of the old kind or the new one; call Migrate again then. It returns
// the shards whose logs it has copied.
func Migrate(cfg Config, to Kind) ([]uint32, error) {
	cfg.Kind = to
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()

	from, err := KindOf(cfg.FS, cfg.Dir)
	switch {
	case err != nil:
		return nil, err
	case from == "":
		return nil, fmt.Errorf("%s holds no logs", cfg.Dir)
	}
	shards, err := shardsIn(cfg.FS, cfg.Dir)
	if err != nil {
		return nil, err
	}

	// A migration that was killed may have changed the kind without a sync. A power loss must not restore a deleted kind.
	if err := cfg.FS.SyncDir(cfg.Dir); err != nil {
		return nil, err
	}
	if from == to { // an interrupted migration may have left logs of the old kind
		return nil, deleteLogs(cfg, shards, otherKind(to))
	}

	if err := deleteLogs(cfg, shards, to); err != nil {
		return nil, err
	}
	if err := copyLogs(cfg, shards, from, to); err != nil {
		return nil, fmt.Errorf("copy logs: %w", err)
	}
	if err := writeKind(cfg.FS, cfg.Dir, to); err != nil {
		return nil, err
	}
	return shards, deleteLogs(cfg, shards, from)
}

func otherKind(k Kind) Kind {
	next := (slices.Index(Kinds, k) + 1) % len(Kinds)
	return Kinds[next]
}

// shardsIn returns the shards of a data directory.
func shardsIn(files vfs.FS, dir string) ([]uint32, error) {
	entries, err := files.ReadDir(dir)
	if err != nil {
		return nil, err
	}

	var shards []uint32
	for _, e := range entries {
		var shard uint32
		n, _ := fmt.Sscanf(e.Name(), "shard-%d", &shard)
		if n == 1 && e.Name() == filepath.Base(shardDir(dir, shard)) {
			shards = append(shards, shard)
		}
	}
	slices.Sort(shards)
	return shards, nil
}

func shardDir(dir string, shard uint32) string {
	return filepath.Join(dir, fmt.Sprintf("shard-%d", shard))
}

// copyLogs copies the logs of shards.
func copyLogs(cfg Config, shards []uint32, from, to Kind) (err error) {
	node, err := nodelog.Open(nodeLogConfig(cfg))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, node.Close()) }()
	for _, shard := range shards {
		if err := copyLog(cfg, node, shard, from, to); err != nil {
			return fmt.Errorf("shard %d: %w", shard, err)
		}
	}
	return nil
}

func copyLog(cfg Config, node *nodelog.Log, shard uint32, from, to Kind) (err error) {
	open := func(kind Kind) (backend, storedLog, error) {
		if kind == Node {
			disk, found := openNodeShard(node, shard)
			return disk, found, nil
		}
		return openBolt(cfg.FS, filepath.Join(shardDir(cfg.Dir, shard), "log.db"))
	}

	src, found, err := open(from)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, src.Close()) }()

	dst, _, err := open(to)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, dst.Close()) }()

	for _, key := range []string{keyCurrentTerm, keyVote} {
		value, err := src.Get([]byte(key))
		if err != nil && notFound(err) {
			continue
		}
		if err != nil {
			return err
		}
		if err := dst.Set([]byte(key), value); err != nil {
			return err
		}
	}

	return copyEntries(src, dst, found)
}

func copyEntries(src, dst backend, found storedLog) error {
	var batch []*raft.Log
	bytes := int64(0)
	for index := found.first; index <= found.last && index > 0; index++ {
		e := new(raft.Log)
		if err := recoverPanic(func() error { return src.GetLog(index, e) }); err != nil {
			return fmt.Errorf("read entry %d: %w", index, err)
		}
		batch = append(batch, e)
		bytes += entrySize(e)
		if bytes < migrateBytes && index < found.last {
			continue
		}

		if err := dst.StoreLogs(batch); err != nil {
			return err
		}
		batch = nil
		bytes = 0
	}
	return nil
}

// deleteLogs deletes the logs of a kind, if there are any.
func deleteLogs(cfg Config, shards []uint32, kind Kind) error {
	var paths []string
	if kind == Bolt {
		for _, shard := range shards {
			paths = append(paths, filepath.Join(shardDir(cfg.Dir, shard), "log.db"))
		}
	} else {
		dir := filepath.Join(cfg.Dir, NodeLogDir)
		entries, err := cfg.FS.ReadDir(dir)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		for _, e := range entries {
			if !e.IsDir() {
				paths = append(paths, filepath.Join(dir, e.Name()))
			}
		}
	}

	for _, path := range paths {
		if err := cfg.FS.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	for _, path := range paths {
		if err := cfg.FS.SyncDir(filepath.Dir(path)); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}
