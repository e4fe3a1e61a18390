package nodelog

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sort"
)

// shardContents is the log's in-memory index of one shard: its stable state and the locations of its entries. It is
// guarded by Log.mu.
//
// The index changes by applying frames, in the same way after a write and during recovery. For example:
//
//	frame              first  last  runs
//	kindEntries 1-4    1      4     [1-4]
//	kindEntries 5-9    1      9     [1-4] [5-9]
//	kindDropPrefix 2   3      9     [1-4] [5-9]   the first run may start before first
//	kindDropSuffix 8   3      7     [1-4] [5-7]   the frame on disk still has 8 and 9
//	kindMoved 3-7      3      7     [3-7]         the cleaner has copied the entries to the current segment
//
// During recovery, the runs may have gaps where a segment was deleted. Later frames must move or drop these entries, which
// checkGaps verifies at the end.
type shardContents struct {
	id          uint32
	stableState map[string][]byte
	first, last uint64     // index range of the entries; 0 if there are none
	runs        []entryRun // sorted by index
}

// entryRun locates a frame of consecutive entries that were stored together.
type entryRun struct {
	first, last uint64
	segment     *segment
	offset      int64 // position of the frame in the segment
	size        int64 // payload size in bytes
}

// find returns the position of the run that contains index, or len(c.runs) if there is none.
func (c *shardContents) find(index uint64) int {
	if c.first == 0 || index < c.first || index > c.last {
		return len(c.runs)
	}
	return sort.Search(len(c.runs), func(i int) bool { return c.runs[i].last >= index })
}

// applyFrame updates the in-memory state with a frame that has been written, or read by Open.
func (l *Log) applyFrame(f frame, run entryRun) error {
	switch f.kind {
	case kindState:
		return l.applyState(f.payload)
	case kindSync:
		return nil
	}

	contents := l.shards[f.shard]
	if contents == nil {
		contents = &shardContents{id: f.shard, stableState: make(map[string][]byte)}
		l.shards[f.shard] = contents
	}

	dec := decoder{data: f.payload}
	switch f.kind {
	case kindEntries, kindMoved:
		run.first, run.last = dec.indexRange()
		if dec.err != nil {
			return dec.err
		}
		if f.kind == kindMoved {
			return contents.replaceRuns(run)
		}
		return contents.append(run)
	case kindStableValue:
		key := string(dec.bytes())
		value := dec.bytes()
		if err := dec.end(); err != nil {
			return err
		}
		contents.stableState[key] = append([]byte{}, value...)
	case kindDropPrefix:
		contents.dropPrefix(dec.uvarint())
	case kindDropSuffix:
		contents.dropSuffix(dec.uvarint())
	case kindRemove:
		contents.dropSuffix(0)
		delete(l.shards, f.shard)
	}
	return dec.end()
}

// applyState applies the state at the start of a segment. Recovery begins with the state of the
// oldest segment. If that names entries that no segment has, they were moved or dropped later.
// The state of every other segment must agree with what was read so far.
func (l *Log) applyState(payload []byte) error {
	dec := decoder{data: payload}
	isOldestSegment := len(l.segments) <= 1
	for len(dec.data) > 0 {
		id := dec.uvarint()
		first := dec.uvarint()
		last := dec.uvarint()
		numKeys := dec.uvarint()
		validRange := first <= last && (first > 0 || last == 0)
		if id > 1<<32-1 || !validRange {
			dec.fail("invalid group metadata")
		}

		state := make(map[string][]byte)
		for ; numKeys > 0 && dec.err == nil; numKeys-- {
			key := string(dec.bytes())
			state[key] = append([]byte{}, dec.bytes()...)
		}
		if dec.err != nil {
			return dec.err
		}

		c := l.shards[uint32(id)]
		switch {
		case isOldestSegment:
			l.shards[uint32(id)] = &shardContents{
				id:          uint32(id),
				stableState: state,
				first:       first,
				last:        last,
			}
		case c == nil || c.first != first || c.last != last:
			return fmt.Errorf("%w: group %d is missing entries %d to %d at this position", ErrCorrupt, id, first, last)
		}
	}
	return dec.err
}

// append adds a run that continues the log.
func (c *shardContents) append(run entryRun) error {
	if c.first != 0 && run.first != c.last+1 {
		return fmt.Errorf("%w: entry %d follows entry %d", ErrCorrupt, run.first, c.last)
	}
	if c.first == 0 {
		c.first = run.first
	}
	c.last = run.last
	c.runs = append(c.runs, run)
	run.segment.addLive(c.id, &run)
	return nil
}

// replaceRuns replaces the runs that have the same entries. During recovery, the segment of these runs
// may already be deleted; then the moved run fills the gap.
func (c *shardContents) replaceRuns(run entryRun) error {
	i := sort.Search(len(c.runs), func(i int) bool { return c.runs[i].last >= run.first })
	j := i
	for ; j < len(c.runs) && c.runs[j].first <= run.last; j++ {
		if c.runs[j].last > run.last {
			return fmt.Errorf("%w: moved entries %d to %d overlap entries %d to %d",
				ErrCorrupt, run.first, run.last, c.runs[j].first, c.runs[j].last)
		}
		c.runs[j].segment.removeLive(c.id, &c.runs[j])
	}
	if run.first < c.first || run.last > c.last {
		return fmt.Errorf("%w: moved entries %d to %d are outside the range %d to %d",
			ErrCorrupt, run.first, run.last, c.first, c.last)
	}

	c.runs = slices.Replace(c.runs, i, j, run)
	run.segment.addLive(c.id, &run)
	return nil
}

// dropPrefix removes the entries up to and including index.
func (c *shardContents) dropPrefix(index uint64) {
	for len(c.runs) > 0 && c.runs[0].last <= index {
		c.runs[0].segment.removeLive(c.id, &c.runs[0])
		c.runs = c.runs[1:]
	}
	if index >= c.last {
		c.first = 0
		c.last = 0
		c.runs = nil
		return
	}
	c.first = max(c.first, index+1)
}

// dropSuffix removes the entries at and after index.
func (c *shardContents) dropSuffix(index uint64) {
	for n := len(c.runs); n > 0 && c.runs[n-1].first >= index; n-- {
		c.runs[n-1].segment.removeLive(c.id, &c.runs[n-1])
		c.runs = c.runs[:n-1]
	}
	if index <= c.first {
		c.dropPrefix(c.last)
		return
	}
	c.last = min(c.last, index-1)
	if n := len(c.runs); n > 0 {
		c.runs[n-1].last = min(c.runs[n-1].last, c.last)
	}
}

// checkGaps returns an error if an entry between the first and the last is missing.
func (c *shardContents) checkGaps() error {
	next := c.first
	for i := range c.runs {
		run := &c.runs[i]
		// Only the first run may start early, because its prefix may have been dropped.
		overlaps := i > 0 && run.first < next
		if run.first > next || overlaps {
			break
		}
		next = run.last + 1
	}
	if c.first != 0 && next != c.last+1 {
		return fmt.Errorf("%w: group %d spans entries %d to %d, but entry %d is missing", ErrCorrupt, c.id, c.first, c.last, next)
	}
	return nil
}

func indexPayload(index uint64) []byte { return binary.AppendUvarint(nil, index) }
