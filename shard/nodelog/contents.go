package nodelog

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sort"
)

// shardContents is what the log has of a shard: its stable state, and where its entries lie. The
// log's mu guards it.
type shardContents struct {
	id          uint32
	stableState map[string][]byte
	first, last uint64     // index range of the entries; 0 if there are none
	runs        []entryRun // sorted by index
}

// entryRun is a frame of entries: those that were stored together.
type entryRun struct {
	first, last uint64
	segment     *segment
	offset      int64 // position of the frame in the segment
	size        int64 // payload size in bytes
}

// find returns the position of the run that has an index; len(c.runs) if there is none.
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

	c := l.shards[f.shard]
	if c == nil {
		c = &shardContents{id: f.shard, stableState: make(map[string][]byte)}
		l.shards[f.shard] = c
	}

	d := decoder{data: f.payload}
	switch f.kind {
	case kindEntries, kindMoved:
		run.first, run.last = d.indexRange()
		if d.err != nil {
			return d.err
		}
		if f.kind == kindMoved {
			return c.replaceRuns(run)
		}
		return c.append(run)
	case kindStableValue:
		key, value := string(d.bytes()), d.bytes()
		if err := d.end(); err != nil {
			return err
		}
		c.stableState[key] = append([]byte{}, value...)
	case kindDropPrefix:
		c.dropPrefix(d.uvarint())
	case kindDropSuffix:
		c.dropSuffix(d.uvarint())
	case kindRemove:
		c.dropSuffix(0)
		delete(l.shards, f.shard)
	}
	return d.end()
}

// applyState applies the state at the start of a segment. Recovery begins with the state of the
// oldest segment. If that names entries that no segment has, they were moved or dropped later.
// The state of every other segment must agree with what was read so far.
func (l *Log) applyState(payload []byte) error {
	d := decoder{data: payload}
	known := len(l.segments) > 1
	for len(d.data) > 0 {
		id := d.uvarint()
		first := d.uvarint()
		last := d.uvarint()
		n := d.uvarint()
		if id > 1<<32-1 || first > last || (first == 0 && last > 0) {
			d.fail("invalid group metadata")
		}

		state := make(map[string][]byte)
		for ; n > 0 && d.err == nil; n-- {
			key := string(d.bytes())
			state[key] = append([]byte{}, d.bytes()...)
		}
		if d.err != nil {
			return d.err
		}

		c := l.shards[uint32(id)]
		switch {
		case !known:
			l.shards[uint32(id)] = &shardContents{id: uint32(id), stableState: state, first: first, last: last}
		case c == nil || c.first != first || c.last != last:
			return fmt.Errorf("%w: group %d is missing entries %d to %d at this position", ErrCorrupt, id, first, last)
		}
	}
	return d.err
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
			return fmt.Errorf("%w: moved entries %d to %d overlap entries %d to %d", ErrCorrupt, run.first, run.last, c.runs[j].first, c.runs[j].last)
		}
		c.runs[j].segment.removeLive(c.id, &c.runs[j])
	}
	if run.first < c.first || run.last > c.last {
		return fmt.Errorf("%w: moved entries %d to %d are outside the range %d to %d", ErrCorrupt, run.first, run.last, c.first, c.last)
	}

	c.runs = slices.Replace(c.runs, i, j, run)
	run.segment.addLive(c.id, &run)
	return nil
}

// dropPrefix removes the entries up to an index.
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

// dropSuffix removes the entries from an index on.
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
		if r := &c.runs[i]; r.first > next || (i > 0 && r.first < next) {
			break
		}
		next = c.runs[i].last + 1
	}
	if c.first != 0 && next != c.last+1 {
		return fmt.Errorf("%w: group %d spans entries %d to %d, but entry %d is missing", ErrCorrupt, c.id, c.first, c.last, next)
	}
	return nil
}

func indexPayload(index uint64) []byte { return binary.AppendUvarint(nil, index) }
