package raftlog

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"time"

	"github.com/hashicorp/raft"
)

// committedFile in the data directory has, for each shard, an index up to which its log is known
// to be committed. A node that was killed needs it to recognise a leader with an old copy of its
// data, and a log that has lost entries. It is written as entries commit, and never synced. So
// after a power cut the index may be lower than it was, but never higher.
const committedFile = "COMMITTED"

// committedRecordSize is the size of a shard's record: the index, and a checksum of it.
const committedRecordSize = 16

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// readCommitted returns the index of a shard in the file; 0 if there is none.
func readCommitted(f *os.File, shard uint32) uint64 {
	var record [committedRecordSize]byte
	if _, err := f.ReadAt(record[:], int64(shard)*committedRecordSize); err != nil {
		return 0
	}
	if binary.BigEndian.Uint32(record[8:]) != crc32.Checksum(record[:8], castagnoli) {
		return 0
	}
	return binary.BigEndian.Uint64(record[:])
}

// RecordCommitted records that the entries up to an index are committed. They must be in the log.
// Only one goroutine at a time may call it.
func (l *Log) RecordCommitted(index uint64) {
	if index <= l.committed.Load() {
		return
	}
	l.committed.Store(index)
	var record [committedRecordSize]byte
	binary.BigEndian.PutUint64(record[:], index)
	binary.BigEndian.PutUint32(record[8:], crc32.Checksum(record[:8], castagnoli))
	// If the disk is full or broken, the file keeps a lower index. That is no reason to stop
	// the node.
	_, _ = l.commitFile.WriteAt(record[:], int64(l.shard)*committedRecordSize)
}

// checkCommitted returns ErrLost if the log and the snapshot end before the last entry that is
// known to be committed. Then some of the log's files are missing.
func (l *Log) checkCommitted(snapshot uint64) error {
	_, last := l.indexRange()
	if known := l.committed.Load(); known > max(last, snapshot) {
		return fmt.Errorf("%w: %s ends at entry %d of shard %d, but entries up to %d were committed", ErrLost, l.path, max(last, snapshot), l.shard, known)
	}
	return nil
}

// AppendedAt returns when the leader of a term appended the entry with an index, in Unix time
// in ns. It returns 0 if that is unknown, or if the log now has an entry of another term at the
// index.
func (l *Log) AppendedAt(index, term uint64) int64 {
	var entry raft.Log
	if index == 0 || l.readEntry(index, &entry) != nil || entry.Term != term {
		return 0 // Raft reads the entry, too, and handles the error
	}
	return appendedAt(&entry)
}

// EntryAge returns how long ago the leader appended an entry; 0 if that is not known.
func (l *Log) EntryAge(index uint64) time.Duration {
	var entry raft.Log
	if l.readEntry(index, &entry) != nil || entry.AppendedAt.IsZero() {
		return 0
	}
	return time.Since(entry.AppendedAt)
}

func appendedAt(entry *raft.Log) int64 {
	if entry.AppendedAt.IsZero() {
		return 0
	}
	return entry.AppendedAt.UnixNano()
}

// CheckConflict returns ErrReplaced, and fails the log, if a leader has other entries than those
// committed here. That happens when some node runs on an old copy of its data directory. Such a
// node has forgotten entries that it had acknowledged, and its vote can elect a leader without
// them. Raft would replace the entries here, and lose acknowledged writes.
//
// Entries with the same index and term can differ, too, if the node with the old copy led twice
// in one term. Raft would not notice. So CheckConflict also compares the times at which the
// leader appended the entries. The request a is an append, or stands for a snapshot. prevAt is
// the time of the entry before its first one; 0: unknown. commit is Raft's commit index, which
// is 0 after a start.
func (l *Log) CheckConflict(a *raft.AppendEntriesRequest, prevAt int64, commit uint64) error {
	l.mu.RLock()
	last, snapshot := l.last, l.snapshotIndex
	l.mu.RUnlock()
	commit = max(commit, l.committed.Load(), snapshot)

	// Read the commit index before the term. The leader of the current term has all entries that are committed by now. A
	// deposed leader may have entries that were never committed.
	term, err := l.GetUint64([]byte(keyCurrentTerm))
	if err != nil || a.Term < term {
		return err
	}

	err = l.checkEntry(a.PrevLogEntry, a.PrevLogTerm, prevAt, commit)
	for i := 0; err == nil && i < len(a.Entries) && a.Entries[i].Index <= max(last, snapshot); i++ {
		e := a.Entries[i]
		err = l.checkEntry(e.Index, e.Term, appendedAt(e), commit)
	}

	if errors.Is(err, ErrReplaced) {
		err = fmt.Errorf("%w. A node in this cluster is most likely running on an old copy of its data directory. This node is "+
			"stopping to preserve its data. Keep its directory, and see docs/operations/troubleshooting.md#disk-rollbacks", err)
		l.fail(err)
	}
	return err
}

// checkEntry compares an entry of a leader with the one here.
func (l *Log) checkEntry(index, term uint64, timestamp int64, commit uint64) error {
	if index == 0 || (index > commit && timestamp == 0) {
		return nil
	}

	var local raft.Log
	switch err := l.readEntry(index, &local); {
	case errors.Is(err, raft.ErrLogNotFound):
		return nil // the log was trimmed up to a checkpoint
	case err != nil:
		return err
	case local.Term != term && index > commit: // never committed, so Raft may replace it
	case local.Term != term, timestamp != 0 && appendedAt(&local) != 0 && appendedAt(&local) != timestamp:
		return fmt.Errorf("%w: the leader of shard %d has a conflicting entry %d, but this node's log is committed up to %d",
			ErrReplaced, l.shard, index, commit)
	}
	return nil
}
