package store

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"sync"

	"github.com/kvd-io/kvd/proto/slot"
)

// ClassCounts is the number of live keys in each class of a group.
type ClassCounts [4]int

// Grouping sorts the keys under a prefix into groups, such as queues, and each group into classes.
type Grouping struct {
	Prefix    []byte
	MaxGroups int
	// Classify returns the group of a key and an index into ClassCounts. ok is false if the key does not count.
	Classify func(key []byte) (group string, class int, ok bool)
}

// Tally is the number of live keys by group, in the slots that the shard owns.
type Tally struct {
	Groups   map[string]ClassCounts // only those that have keys
	Overflow ClassCounts            // the sum of the groups that did not fit
}

// recountKeysPerCall is how many keys of an overflow each call of AdvanceTally allows to be scanned again.
const recountKeysPerCall = 10_000

// tallyCounter works like usageCounter: it scans the keys once, and then follows the writes in the memtables.
type tallyCounter struct {
	mu       sync.Mutex // guards the fields below
	grouping *Grouping
	tally    Tally
	complete bool
	next     []byte    // unless complete, only the keys before next are counted
	index    uint64    // the tally includes all entries up to this one
	slots    *slot.Set // slots that the shard owned at index
	calls    int       // of AdvanceTally since the tally has been complete
}

// AdvanceTally counts a page of the keys that the tally lacks, and reports whether it is complete. A store has one tally. It starts
// again with another grouping, when the shard's slots change, and after a snapshot.
func (s *Store) AdvanceTally(ctx context.Context, grouping *Grouping) (complete bool, err error) {
	c := &s.tally
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := s.checkUsable(); err != nil {
		return false, err
	}
	if c.grouping != grouping {
		c.grouping = grouping
		c.restart()
	}

	state := s.publishedState.Load() // before the view, as in Get
	v := s.view.Load()
	c.applyWrites(state, v)
	if c.complete {
		c.calls++
		return true, nil
	}

	opts := RangeOptions{
		Start:    c.next,
		End:      slot.EndOfPrefix(grouping.Prefix),
		KeysOnly: true,
		Limit:    usageRangesPerCall * s.config.keysPerCountedRange,
	}
	p := s.newRangePager(opts, state, max(state.Revision, state.CompactedRevision))
	applied, err := s.fillPage(ctx, &p, state, v)
	fileIsNewer := err == nil && applied > state.AppliedIndex
	switch {
	case errors.Is(err, errFileReplaced), errors.Is(err, ErrCompacted), fileIsNewer:
		return false, nil
	case err != nil:
		return false, err
	}

	for i := range p.page.Versions {
		c.add(p.page.Versions[i].Key, 1)
	}
	c.next = p.page.Next
	c.complete = !p.page.More
	return c.complete, nil
}

// Tally returns the current tally without reading the data file. ok is false until AdvanceTally has completed it.
func (s *Store) Tally() (tally Tally, ok bool) {
	c := &s.tally
	c.update(s)
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.complete {
		return Tally{}, false
	}
	return Tally{Groups: maps.Clone(c.tally.Groups), Overflow: c.tally.Overflow}, true
}

// TallyOf is Tally for one group. ok is also false if the group's keys may be in the overflow.
func (s *Store) TallyOf(group string) (counts ClassCounts, ok bool) {
	c := &s.tally
	c.update(s)
	c.mu.Lock()
	defer c.mu.Unlock()
	counts, isKnown := c.tally.Groups[group]
	return counts, c.complete && s.checkUsable() == nil && (isKnown || c.tally.Overflow == ClassCounts{})
}

func (c *tallyCounter) update(s *Store) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.grouping != nil && s.checkUsable() == nil {
		state := s.publishedState.Load() // before the view, as in Get
		c.applyWrites(state, s.view.Load())
	}
}

func (c *tallyCounter) restart() {
	c.tally = Tally{Groups: make(map[string]ClassCounts)}
	c.complete = false
	c.calls = 0
	c.next = c.grouping.Prefix
}

// applyWrites updates the tally with the writes up to state.
func (c *tallyCounter) applyWrites(state *appliedState, v *view) {
	if c.slots != state.Slots || c.index < v.oldestMemtableBase().index {
		c.restart()
	} else {
		filter := state.slotFilter(nil /* requested */)
		for w := range v.appliedAfter(c.index, state.AppliedIndex) {
			key := w.entry.key
			wasScanned := c.complete || bytes.Compare(key, c.next) < 0
			if wasScanned && bytes.HasPrefix(key, c.grouping.Prefix) && filter.has(key) {
				c.add(key, w.liveKeyDelta())
			}
		}
	}
	c.index = state.AppliedIndex
	c.slots = state.Slots

	// Only a scan can separate the groups of the overflow. A large one has to wait, or the scans would never end while many small groups
	// are deleted.
	overflow := 0
	for _, count := range c.tally.Overflow {
		overflow += count
	}
	isAffordable := c.complete && overflow <= (c.calls+1)*recountKeysPerCall
	if overflow > 0 && isAffordable && len(c.tally.Groups) <= c.grouping.MaxGroups/2 {
		c.restart()
	}
}

func (c *tallyCounter) add(key []byte, delta int) {
	group, class, ok := c.grouping.Classify(key)
	if !ok {
		return
	}

	// While there is an overflow, any unknown group may have keys in it.
	counts, known := c.tally.Groups[group]
	admitsGroups := len(c.tally.Groups) < c.grouping.MaxGroups && c.tally.Overflow == ClassCounts{}
	if !known && !admitsGroups {
		c.tally.Overflow[class] += delta
		return
	}

	counts[class] += delta
	c.tally.Groups[group] = counts
	if counts == (ClassCounts{}) {
		delete(c.tally.Groups, group)
	}
}
