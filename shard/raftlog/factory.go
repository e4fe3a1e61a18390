package raftlog

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/shard/nodelog"
)

const (
	dirPerm  = 0o750
	filePerm = 0o600
)

// Factory opens the logs of a node's shards. Safe for concurrent use.
type Factory struct {
	cfg        Config
	nodeLog    *nodelog.Log // nil unless the kind is Node
	commitFile *os.File     // see committedFile

	mu     sync.Mutex      // guards open and closed
	open   map[uint32]*Log // a nil value reserves the shard
	closed bool
}

// OpenFactory opens the logs of a data directory, which it creates if necessary. If the logs are
// of another kind, the error is a *KindError.
func OpenFactory(cfg Config) (*Factory, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	if err := makeDir(cfg, cfg.Dir); err != nil {
		return nil, fmt.Errorf("open logs: %w", err)
	}

	f := &Factory{cfg: cfg, open: make(map[uint32]*Log)}
	kind, err := claimKind(cfg.FS, cfg.Dir, cfg.Kind)
	if err != nil {
		return nil, fmt.Errorf("open logs: %w", err)
	}
	f.commitFile, err = cfg.FS.OpenFile(filepath.Join(cfg.Dir, committedFile), os.O_RDWR|os.O_CREATE, filePerm)
	if err != nil {
		return nil, fmt.Errorf("open logs: %w", err)
	}

	if kind == Node {
		f.cfg.VerifyCommand = nil
		nodeCfg := nodeLogConfig(cfg)
		nodeCfg.OnFailure = f.failAllLogs
		nodeCfg.Salvage = f.salvage
		f.nodeLog, err = nodelog.Open(nodeCfg)
		if err != nil {
			return nil, fmt.Errorf("open logs: %w", errors.Join(err, f.commitFile.Close()))
		}
	}
	return f, nil
}

// makeDir creates a directory and syncs its parent.
func makeDir(cfg Config, dir string) error {
	if err := cfg.FS.MkdirAll(dir, dirPerm); err != nil {
		return err
	}
	return cfg.FS.SyncDir(filepath.Dir(dir))
}

// Open opens the shard's log, which it creates if necessary. onFailure is called at most once,
// by the goroutine whose write failed. From then on the log accepts nothing. Another goroutine
// must shut down the Raft object.
func (f *Factory) Open(shard uint32, onFailure func(error)) (*Log, error) {
	if err := f.reserve(shard); err != nil {
		return nil, err
	}
	l, err := f.openLog(shard, onFailure)

	f.mu.Lock()
	defer f.mu.Unlock()
	if err != nil {
		delete(f.open, shard)
		return nil, fmt.Errorf("open log of shard %d: %w", shard, err)
	}
	f.open[shard] = l
	f.divideCache()
	return l, nil
}

// divideCache gives each open log its share of Config.TotalCacheBytes. The caller holds mu.
func (f *Factory) divideCache() {
	if f.cfg.TotalCacheBytes == 0 {
		return
	}
	for _, l := range f.open {
		if l != nil {
			share := f.cfg.TotalCacheBytes / int64(len(f.open))
			l.mu.Lock()
			l.cache.setLimit(min(maxCacheBytes, share))
			l.mu.Unlock()
		}
	}
}

// reserve keeps others from opening the shard's log while it is being opened.
func (f *Factory) reserve(shard uint32) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		return ErrClosed
	}
	if _, taken := f.open[shard]; taken {
		return fmt.Errorf("open log of shard %d: %w", shard, ErrInUse)
	}
	f.open[shard] = nil
	return nil
}

func (f *Factory) openLog(shard uint32, onFailure func(error)) (*Log, error) {
	dir := shardDir(f.cfg.Dir, shard)
	if err := makeDir(f.cfg, dir); err != nil {
		return nil, err
	}

	path := filepath.Join(dir, "log.db")
	var disk backend
	var found storedLog
	var err error
	if f.nodeLog != nil {
		path = filepath.Join(f.cfg.Dir, NodeLogDir)
		disk, found = openNodeShard(f.nodeLog, shard)
	} else {
		disk, found, err = openBolt(f.cfg.FS, path)
		if err != nil {
			return nil, err
		}
	}

	l, err := newLog(f.cfg, shard, path, disk, found, f.commitFile, onFailure)
	if err != nil {
		return nil, errors.Join(err, disk.Close())
	}
	l.onClose = func() { f.release(shard) }
	return l, nil
}

// failAllLogs makes all open logs fail.
func (f *Factory) failAllLogs(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, l := range f.open {
		if l != nil {
			l.fail(err)
		}
	}
}

func (f *Factory) release(shard uint32) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.open, shard)
	f.divideCache()
}

// openLogs returns the open logs in the order of their shards.
func (f *Factory) openLogs() (logs []*Log) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, shard := range slices.Sorted(maps.Keys(f.open)) {
		if l := f.open[shard]; l != nil {
			logs = append(logs, l)
		}
	}
	return logs
}

// Close closes the logs that are still open.
func (f *Factory) Close() error {
	f.mu.Lock()
	f.closed = true
	f.mu.Unlock()

	logs := f.openLogs()
	errs := make([]error, 0, len(logs))
	for _, l := range logs {
		errs = append(errs, l.Close())
	}
	if f.nodeLog != nil {
		errs = append(errs, f.nodeLog.Close())
	}
	errs = append(errs, f.commitFile.Close())
	return errors.Join(errs...)
}
