package nodelog

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// ShardLog is the log of one shard: its raft.LogStore and raft.StableStore. Reads are safe
// for concurrent use, also with writes. Only one goroutine at a time may append or delete.
type ShardLog struct {
	log *Log
	id  uint32

	mu          sync.Mutex   // guards what follows
	decodedRuns []decodedRun // the runs that were read last, the newest first
	idle        *time.Timer  // clears decodedRuns

	buf []byte // scratch buffer for StoreLogs
}

// A run is the entries that were stored together. Raft reads them one by one, so the last runs are kept decoded.
const (
	// maxDecodedRuns is how many runs a shard keeps: one for the state machine, and 64 for each of two slow followers,
	// because Raft reads 64 entries for one append. If the entries are large, the append carries only the first few, and
	// Raft reads the others again for the next append.
	maxDecodedRuns = 1 + 2*64
	// maxDecodedBytes limits the size of the runs that all shards together keep. But each shard may always keep
	// minDecodedRuns of them.
	maxDecodedBytes = 64 << 20
	minDecodedRuns  = 4
	// decodedRunTTL is how long a shard keeps its runs after the last read. A run may have some MiB.
	decodedRunTTL = time.Second
)

// decodedRun is a run that was read, and its entries.
type decodedRun struct {
	run     entryRun
	entries []raft.Log
}

// Shard returns the log of a shard.
func (l *Log) Shard(id uint32) *ShardLog { return &ShardLog{log: l, id: id} }

// FirstIndex returns the index of the first entry; 0 if there is none.
func (s *ShardLog) FirstIndex() (uint64, error) {
	first, _ := s.indexRange()
	return first, nil
}

// LastIndex returns the index of the last entry; 0 if there is none.
func (s *ShardLog) LastIndex() (uint64, error) {
	_, last := s.indexRange()
	return last, nil
}

func (s *ShardLog) indexRange() (first, last uint64) {
	s.log.mu.RLock()
	defer s.log.mu.RUnlock()
	if in := s.log.shards[s.id]; in != nil {
		return in.first, in.last
	}
	return 0, 0
}

// Entry is an entry's index and size in the log. The entries of a run count as equally large.
type Entry struct {
	Index uint64
	Size  int64
}

// Entries returns all entries in order.
func (s *ShardLog) Entries() []Entry {
	s.log.mu.RLock()
	defer s.log.mu.RUnlock()
	contents := s.log.shards[s.id]
	if contents == nil {
		return nil
	}
	var entries []Entry
	for _, r := range contents.runs {
		share := frameSize(int(r.size)) / int64(r.last-r.first+1)
		for index := max(r.first, contents.first); index <= r.last; index++ {
			entries = append(entries, Entry{index, share})
		}
	}
	return entries
}

// GetLog reads an entry, or returns raft.ErrLogNotFound.
func (s *ShardLog) GetLog(index uint64, out *raft.Log) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	i := -1
	run, payload, err := s.log.readRun(s.id, index, func(found entryRun) bool {
		i = slices.IndexFunc(s.decodedRuns, func(r decodedRun) bool { return r.run.segment == found.segment && r.run.offset == found.offset })
		return i >= 0
	})
	if err != nil {
		return err
	}

	if i < 0 {
		entries, err := decodeEntries(payload)
		if err != nil {
			return fmt.Errorf("%s, offset %d: %w", run.segment.path, run.offset, err)
		}
		s.log.decodedBytes.Add(run.size)
		for n := len(s.decodedRuns); n >= maxDecodedRuns || (n >= minDecodedRuns && s.log.decodedBytes.Load() > maxDecodedBytes); n-- {
			s.dropOldest()
		}
		s.decodedRuns = append(s.decodedRuns, decodedRun{run, entries})
		i = len(s.decodedRuns) - 1
	}

	if s.idle == nil {
		s.idle = time.AfterFunc(decodedRunTTL, s.dropDecodedRuns)
	} else {
		s.idle.Reset(decodedRunTTL)
	}

	// Move the run to the front of the cache.
	r := s.decodedRuns[i]
	copy(s.decodedRuns[1:], s.decodedRuns[:i])
	s.decodedRuns[0] = r

	if first := r.entries[0].Index; index >= first && index-first < uint64(len(r.entries)) {
		*out = r.entries[index-first]
		return nil
	}
	return fmt.Errorf("%w: %s, offset %d: entry %d is missing", ErrCorrupt, run.segment.path, run.offset, index)
}

func (s *ShardLog) dropDecodedRuns() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.decodedRuns) > 0 {
		s.dropOldest()
	}
	s.decodedRuns = nil
}

// dropOldest forgets the run whose last read is the longest ago. The caller holds mu.
func (s *ShardLog) dropOldest() {
	i := len(s.decodedRuns) - 1
	s.log.decodedBytes.Add(-s.decodedRuns[i].run.size)
	s.decodedRuns[i] = decodedRun{}
	s.decodedRuns = s.decodedRuns[:i]
}

// readRun returns the run that contains the entry with an index, and the run's payload. If isCached(run) is true, the
// caller has the payload already, and readRun returns nil instead.
func (l *Log) readRun(id uint32, index uint64, isCached func(entryRun) bool) (entryRun, []byte, error) {
	l.mu.RLock()
	s := l.shards[id]
	switch {
	case l.closed:
		l.mu.RUnlock()
		return entryRun{}, nil, ErrClosed
	case s == nil || s.find(index) == len(s.runs):
		l.mu.RUnlock()
		return entryRun{}, nil, raft.ErrLogNotFound
	}

	run := s.runs[s.find(index)]
	run.segment.readMu.RLock() // before l.mu is unlocked, or the file could be closed in between
	l.mu.RUnlock()
	defer run.segment.readMu.RUnlock()

	if isCached != nil && isCached(run) {
		return run, nil, nil
	}

	data := make([]byte, frameHeaderSize+run.size)
	if _, err := run.segment.file.ReadAt(data, run.offset); err != nil {
		return entryRun{}, nil, fmt.Errorf("read %s: %w", run.segment.path, err)
	}
	f, _, ok := readFrame(data, run.segment.salt)
	if !ok || f.shard != id {
		return entryRun{}, nil, fmt.Errorf("%w: %s, offset %d: previously written data is unreadable", ErrCorrupt, run.segment.path, run.offset)
	}
	return run, f.payload, nil
}

// StoreLog stores an entry durably.
func (s *ShardLog) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

// StoreLogs stores entries durably. They must continue the log; an empty log may begin
// anywhere.
func (s *ShardLog) StoreLogs(entries []*raft.Log) error {
	if len(entries) == 0 {
		return nil
	}
	_, last := s.indexRange()
	for _, e := range entries {
		if e.Index == 0 || (last != 0 && e.Index != last+1) {
			return fmt.Errorf("%w: entry %d after %d", ErrOutOfOrder, e.Index, last)
		}
		last = e.Index
	}
	s.buf = appendEntries(s.buf[:0], entries)
	err := s.log.submit(&request{shard: s.id, kind: kindEntries, payload: s.buf})
	if cap(s.buf) > maxKeptBuffer {
		s.buf = nil
	}
	return err
}

// maxKeptBuffer is how large a buffer is kept for the next append.
const maxKeptBuffer = 1 << 20

// DeleteRange deletes entries at one end of the log. To delete from the middle is an error.
func (s *ShardLog) DeleteRange(low, high uint64) error {
	first, last := s.indexRange()
	if first == 0 || low > last || high < first {
		return nil
	}
	r := &request{shard: s.id}
	switch {
	case high >= last:
		r.kind, r.payload = kindDropSuffix, indexPayload(max(low, first))
	case low <= first:
		r.kind, r.payload = kindDropPrefix, indexPayload(high)
	default:
		return fmt.Errorf("%w: cannot delete entries %d to %d from the middle of the log", ErrOutOfOrder, low, high)
	}
	err := s.log.submit(r)
	s.log.wakeCleaner()
	return err
}

// Set stores a value durably.
func (s *ShardLog) Set(key, value []byte) error {
	return s.log.submit(&request{shard: s.id, kind: kindStableValue, payload: appendBytes(appendBytes(nil, key), value)})
}

// Get returns a value, or ErrKeyNotFound.
func (s *ShardLog) Get(key []byte) ([]byte, error) {
	s.log.mu.RLock()
	defer s.log.mu.RUnlock()
	if in := s.log.shards[s.id]; in != nil {
		if value, ok := in.stableState[string(key)]; ok {
			return slices.Clone(value), nil
		}
	}
	return nil, ErrKeyNotFound
}

// SetUint64 stores a number durably.
func (s *ShardLog) SetUint64(key []byte, value uint64) error {
	return s.Set(key, binary.BigEndian.AppendUint64(nil, value))
}

// GetUint64 returns a number, or ErrKeyNotFound.
func (s *ShardLog) GetUint64(key []byte) (uint64, error) {
	data, err := s.Get(key)
	if err != nil {
		return 0, err
	}
	if len(data) != 8 {
		return 0, fmt.Errorf("%w: the number at %q has %d bytes", ErrCorrupt, key, len(data))
	}
	return binary.BigEndian.Uint64(data), nil
}

// Remove deletes all that the log has of the shard.
func (s *ShardLog) Remove() error {
	err := s.log.submit(&request{shard: s.id, kind: kindRemove})
	s.log.wakeCleaner()
	return err
}
