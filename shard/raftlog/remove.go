package raftlog

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
)

// Remove durably deletes a shard's log and stable state, so that the shard's next replica on this node starts empty. The
// log must not be open. After an error or a crash, Remove must be called again before the log is opened.
func (f *Factory) Remove(shard uint32) error {
	if err := f.reserve(shard); err != nil {
		return err
	}
	defer f.release(shard)
	if err := f.remove(shard); err != nil {
		return fmt.Errorf("remove log of shard %d: %w", shard, err)
	}
	return nil
}

func (f *Factory) remove(shard uint32) error {
	// Remove the committed index first: if it were left without its entries, the log would count as corrupt.
	if readCommitted(f.commitFile, shard) > 0 {
		zeros := make([]byte, committedRecordSize)
		if _, err := f.commitFile.WriteAt(zeros, int64(shard)*committedRecordSize); err != nil {
			return err
		}
	}
	// Sync even if the index reads as 0, because a killed process may have cleared it without syncing.
	if err := f.commitFile.Sync(); err != nil {
		return err
	}

	if f.nodeLog != nil {
		return f.nodeLog.Shard(shard).Remove()
	}

	path := filepath.Join(shardDir(f.cfg.Dir, shard), "log.db")
	for _, path := range []string{path, path + ".new"} {
		if err := f.cfg.FS.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	if err := f.cfg.FS.SyncDir(filepath.Dir(path)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
