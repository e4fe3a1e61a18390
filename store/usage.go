package store

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"slices"
	"sort"
	"sync"

	"github.com/kvd-io/kvd/proto/slot"
)

// usageRangesPerCall is how many keys a call of [Store.Usage] counts, as a multiple of Config.keysPerCountedRange.
const usageRangesPerCall = 10

// PrefixUsage is the number and size of the live keys with a prefix, in one shard.
type PrefixUsage struct {
	Keys       uint64
	Bytes      uint64 // total size of keys and values
	Incomplete bool   // the count is not complete yet
}

// usageCounter scans the live keys under some prefixes once, and then keeps the counts current by applying the memtables'
// writes in log order. A checkpoint calls updateUsage before it drops its memtable.
//
// The scan is spread over many calls, with writes in between. Suppose that the scan of "app/" has reached "app/m". A put of
// "app/c" is added to the count, because the scan has passed it. A put of "app/x" is ignored, because the scan will find it.
// Each step of the scan reads the same state up to which the writes were applied, so every key counts exactly once.
type usageCounter struct {
	mu       sync.Mutex // guards the fields below
	prefixes Prefixes
	uses     []prefixUse // by prefix
	index    uint64      // uses include all entries up to this one
	slots    *slot.Set   // slots that the shard owned at index
}

type prefixUse struct {
	PrefixUsage
	next []byte // while Incomplete: the keys before next are counted
}

// Usage returns the usage of each prefix. While some keys are not counted yet, each call counts a few more of them.
func (s *Store) Usage(ctx context.Context, prefixes Prefixes) ([]PrefixUsage, error) {
	return s.usage.get(ctx, s, prefixes)
}

// OwnedUsage returns the usage of all keys in the slots that the shard owns. Like Usage, it may take several calls to count
// them, and starts again when the slots change.
func (s *Store) OwnedUsage(ctx context.Context) (PrefixUsage, error) {
	usages, err := s.ownedUsage.get(ctx, s, Prefixes{nil})
	if err != nil {
		return PrefixUsage{}, err
	}
	return usages[0], nil
}

func (u *usageCounter) get(ctx context.Context, s *Store, prefixes Prefixes) ([]PrefixUsage, error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if err := s.checkUsable(); err != nil {
		return nil, err
	}

	state := s.publishedState.Load() // before the view, as in Get
	v := s.view.Load()
	u.applyWrites(state, v)
	u.setPrefixes(prefixes)

	// Continue the first incomplete count.
	i := slices.IndexFunc(u.uses, func(p prefixUse) bool { return p.Incomplete })
	if i >= 0 {
		if err := s.countMoreUsage(ctx, state, v, u.prefixes[i], &u.uses[i]); err != nil {
			return nil, err
		}
	}

	usages := make([]PrefixUsage, len(u.uses))
	for i, p := range u.uses {
		usages[i] = p.PrefixUsage
	}
	return usages, nil
}

// updateUsage applies the writes in memory, before a checkpoint drops them.
func (s *Store) updateUsage() {
	s.usage.update(s)
	s.ownedUsage.update(s)
	s.tally.update(s)
}

func (u *usageCounter) update(s *Store) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.uses) > 0 {
		state := s.publishedState.Load()
		u.applyWrites(state, s.view.Load())
	}
}

// usageCheck compares the result of Usage with the live keys in the file and the writes in memory.
type usageCheck struct {
	prefixes Prefixes
	recorded []prefixUse // what Usage reports, by prefix
	counted  []prefixUse // what the check found, by prefix
	filter   slotFilter
}

// newUsageCheck begins a check of the usage as of now, and counts the writes in memory. The caller has the fileToken, so no
// checkpoint moves them to the file meanwhile.
func (s *Store) newUsageCheck() *usageCheck {
	s.usage.mu.Lock()
	defer s.usage.mu.Unlock()

	state := s.publishedState.Load() // before the view, as in Get
	v := s.view.Load()
	s.usage.applyWrites(state, v)
	c := &usageCheck{
		prefixes: s.usage.prefixes,
		recorded: slices.Clone(s.usage.uses),
		counted:  make([]prefixUse, len(s.usage.uses)),
		filter:   state.slotFilter(nil /* requested */),
	}

	inMemory := usageCounter{
		prefixes: c.prefixes,
		uses:     c.counted,
		index:    v.oldestMemtableBase().index,
		slots:    state.Slots,
	}
	inMemory.applyWrites(state, v)
	return c
}

// addKey counts a live key in the file.
func (c *usageCheck) addKey(key []byte, valueLength int) {
	for i := range c.prefixes.Matching(key) {
		if c.filter.has(key) {
			c.counted[i].Keys++
			c.counted[i].Bytes += uint64(len(key) + valueLength)
		}
	}
}

// setPrefixes changes the prefixes. Prefixes that remain keep their counts.
func (u *usageCounter) setPrefixes(prefixes Prefixes) {
	if slices.EqualFunc(prefixes, u.prefixes, bytes.Equal) {
		return
	}

	uses := make([]prefixUse, len(prefixes))
	for i, prefix := range prefixes {
		uses[i] = newPrefixUse(prefix)
		if k, ok := slices.BinarySearchFunc(u.prefixes, prefix, bytes.Compare); ok {
			uses[i] = u.uses[k]
		}
	}
	u.prefixes = prefixes
	u.uses = uses
}

func newPrefixUse(prefix []byte) prefixUse {
	return prefixUse{
		PrefixUsage: PrefixUsage{Incomplete: true},
		next:        prefix,
	}
}

// applyWrites updates the counts with the writes up to state. If memory lacks some of these writes, or the shard owns other
// slots now, all counts begin again.
func (u *usageCounter) applyWrites(state *appliedState, v *view) {
	if u.slots != state.Slots || u.index < v.oldestMemtableBase().index {
		for i, prefix := range u.prefixes {
			u.uses[i] = newPrefixUse(prefix)
		}
	} else if len(u.uses) > 0 {
		filter := state.slotFilter(nil /* requested */)
		for w := range v.appliedAfter(u.index, state.AppliedIndex) {
			for i := range u.prefixes.Matching(w.entry.key) {
				if use := &u.uses[i]; (!use.Incomplete || bytes.Compare(w.entry.key, use.next) < 0) && filter.has(w.entry.key) {
					use.applyWrite(w)
				}
			}
		}
	}
	u.index = state.AppliedIndex
	u.slots = state.Slots
}

// applyWrite applies one write. The unsigned differences may wrap around, but the sums are correct.
func (p *prefixUse) applyWrite(w *version) {
	keys := uint64(w.liveKeyDelta())
	p.Keys += keys
	p.Bytes += keys*uint64(len(w.entry.key)) + uint64(len(w.value)) - uint64(w.prevBytes)
}

// countMoreUsage counts some of the missing keys with a prefix. If the file is newer than the state, nothing is counted.
func (s *Store) countMoreUsage(ctx context.Context, state *appliedState, v *view, prefix []byte, use *prefixUse) error {
	opts := RangeOptions{
		Start:     use.next,
		End:       slot.EndOfPrefix(prefix),
		CountOnly: true,
		Limit:     usageRangesPerCall * s.config.keysPerCountedRange,
	}
	p := s.newRangePager(opts, state, max(state.Revision, state.CompactedRevision))
	applied, err := s.fillPage(ctx, &p, state, v)
	fileIsNewer := err == nil && applied > state.AppliedIndex
	switch {
	case errors.Is(err, errFileReplaced), errors.Is(err, ErrCompacted), fileIsNewer:
		return nil
	case err != nil:
		return err
	}

	use.Keys += uint64(p.page.Count)
	use.Bytes += p.countedBytes
	use.next = p.page.Next
	use.Incomplete = p.page.More
	return nil
}

// Prefixes are key prefixes in ascending order.
type Prefixes [][]byte

// Matching yields the indexes of the prefixes that match key, longest first.
func (p Prefixes) Matching(key []byte) iter.Seq[int] {
	return func(yield func(int) bool) {
		for {
			// All strings that lie between a prefix of the key and the key itself also begin with this prefix.
			i := sort.Search(len(p), func(i int) bool { return bytes.Compare(p[i], key) > 0 }) - 1
			if i < 0 {
				return
			}

			common := 0
			for common < len(p[i]) && p[i][common] == key[common] {
				common++
			}
			if common == len(p[i]) {
				if !yield(i) || common == 0 {
					return
				}
				common--
			}
			key = key[:common]
		}
	}
}
