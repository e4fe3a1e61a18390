package workload

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// ownedKeys is the keys of an owner at one point in time.
type ownedKeys map[string]client.KeyValue

// pick returns the keys that exist, in the given order.
func (k ownedKeys) pick(keys []string) (kvs []client.KeyValue) {
	for _, key := range keys {
		if kv, ok := k[key]; ok {
			kvs = append(kvs, kv)
		}
	}
	return kvs
}

func (k ownedKeys) put(key string, value []byte, revision uint64) {
	kv, exists := k[key]
	if !exists {
		kv = client.KeyValue{Key: key, CreateRevision: revision}
	}
	kv.Value = value
	kv.ModRevision = revision
	kv.Version++
	k[key] = kv
}

// describeKVs returns the form in which results are compared and reported.
func describeKVs(kvs ...client.KeyValue) (text string) {
	for _, kv := range kvs {
		value, _, _ := bytes.Cut(kv.Value, []byte("."))
		text += fmt.Sprintf("[%q=%s/%d v%d %d..%d]", kv.Key, value, len(kv.Value), kv.Version, kv.CreateRevision, kv.ModRevision)
	}
	return text
}

func describeOptional(kv *client.KeyValue) string {
	if kv == nil {
		return ""
	}
	return describeKVs(*kv)
}

// ownedState is the result of a write. A write without effect repeats the keys and revisions of the state before it.
type ownedState struct {
	description string
	keys        ownedKeys
	knownAt     time.Time // when the writer learned the outcome

	// The write took effect between these revisions. They differ only for deletions that took several steps or lost their
	// response.
	minRevision, revision uint64
	stepwise              bool
}

// ownedRead is the result of a read, or of the part of a stale read that must come from one snapshot.
type ownedRead struct {
	description string
	got         string
	want        func(ownedKeys) string
	request     history.Request

	startedAt time.Time
	// first and last are the states that the read may have seen, according to real time.
	first, last int
	// revision, if not 0, is a revision at which the result must be valid.
	revision uint64
	// staleness, if not nil, lets the read see states that were replaced this long before it started.
	staleness *time.Duration
}

// timeline has the states of an owner's keys, and what readers saw. Reads are checked at the end of the run, so that a later
// write below a revision that was already read is noticed.
type timeline struct {
	firstErr firstError

	timelineMu sync.Mutex // guards the fields below
	states     []*ownedState
	writing    bool
	checks     []func() error
}

func (t *timeline) beginWrite() (current *ownedState, number int) {
	t.timelineMu.Lock()
	defer t.timelineMu.Unlock()
	t.writing = true
	return t.states[len(t.states)-1], len(t.states)
}

func (t *timeline) endWrite(state *ownedState) {
	t.timelineMu.Lock()
	defer t.timelineMu.Unlock()
	state.knownAt = time.Now()
	t.states = append(t.states, state)
	t.writing = false
}

// recentRevision returns the revision of a recent write or the one before, or 0 before the first write.
func (t *timeline) recentRevision(rng *rand.Rand) uint64 {
	t.timelineMu.Lock()
	defer t.timelineMu.Unlock()
	age := rng.IntN(min(len(t.states), drawFrom(rng, 2, 10, 100)))
	revision := t.states[len(t.states)-1-age].revision
	return revision - min(revision, rng.Uint64N(2))
}

func (t *timeline) lastChangedKeys() []string {
	t.timelineMu.Lock()
	defer t.timelineMu.Unlock()
	if len(t.states) == 1 {
		return nil
	}
	return t.changedKeys(len(t.states) - 1)
}

func (t *timeline) beginRead() *ownedRead {
	t.timelineMu.Lock()
	defer t.timelineMu.Unlock()
	return &ownedRead{startedAt: time.Now(), first: len(t.states) - 1}
}

func (t *timeline) endRead(read *ownedRead) {
	t.timelineMu.Lock()
	defer t.timelineMu.Unlock()
	read.last = len(t.states) - 1
	if t.writing {
		read.last++
	}
	t.checks = append(t.checks, func() error { return t.checkRead(read) })
}

func (t *timeline) checkLater(check func() error) {
	t.timelineMu.Lock()
	defer t.timelineMu.Unlock()
	t.checks = append(t.checks, check)
}

// check returns the first violation. All clients must have stopped.
func (t *timeline) check() error {
	if err := t.firstErr.get(); err != nil {
		return err
	}
	for _, check := range t.checks {
		if err := check(); err != nil {
			return err
		}
	}
	return nil
}

func (t *timeline) checkRead(read *ownedRead) error {
	first := read.first
	for read.staleness != nil && first > 0 && !t.states[first].knownAt.Before(read.startedAt.Add(-*read.staleness)) {
		first--
	}
	if !t.matches(read, first, read.last) {
		return fmt.Errorf("%s at %s returned %s, want a state of writes %d to %d, such as %s",
			read.description, clockText(read.startedAt), read.got, first, read.last, read.want(t.states[first].keys))
	}
	if read.revision == 0 {
		return nil
	}

	first, last := 0, 0
	for i, state := range t.states {
		if state.revision <= read.revision {
			first = i
		}
		if state.minRevision <= read.revision {
			last = i
		}
	}
	if !t.matches(read, first, last) {
		return fmt.Errorf("%s at %s returned %s for revision %d, want %s of write %d",
			read.description, clockText(read.startedAt), read.got, read.revision, read.want(t.states[first].keys), first)
	}
	return nil
}

// matches reports whether a read saw one of some states, or a step between two of them.
func (t *timeline) matches(read *ownedRead, first, last int) bool {
	for i := last; i >= first; i-- {
		if read.want(t.states[i].keys) == read.got {
			return true
		}
	}

	for i := last; i > first; i-- {
		if !t.states[i].stepwise {
			continue
		}
		deleted := t.changedKeys(i)
		for subset := range 1 << len(deleted) {
			partial := maps.Clone(t.states[i-1].keys)
			for bit, key := range deleted {
				if subset&(1<<bit) != 0 {
					delete(partial, key)
				}
			}
			if read.want(partial) == read.got {
				return true
			}
		}
	}
	return false
}

// changedKeys returns the keys that write i put or deleted.
func (t *timeline) changedKeys(i int) []string {
	before, after := t.states[i-1].keys, t.states[i].keys
	keys := slices.AppendSeq(slices.Collect(maps.Keys(before)), maps.Keys(after))
	slices.Sort(keys)
	return slices.DeleteFunc(slices.Compact(keys), func(key string) bool { return before[key].ModRevision == after[key].ModRevision })
}

// checkEvents checks that events are exactly the selected changes in the revisions (after, upTo].
func (t *timeline) checkEvents(events []*client.Event, after, upTo uint64, selected func(key string, deleted bool) bool) error {
	for i := 1; i < len(t.states); i++ {
		state := t.states[i]
		if state.revision <= after || state.minRevision > upTo {
			continue
		}

		for _, key := range t.changedKeys(i) {
			want, exists := state.keys[key]
			if !selected(key, !exists) {
				continue
			}
			found := slices.IndexFunc(events, func(e *client.Event) bool {
				return e.KV.Key == key && e.KV.ModRevision >= state.minRevision && e.KV.ModRevision <= state.revision
			})
			if found < 0 && state.minRevision > after && state.revision <= upTo {
				return fmt.Errorf("the event of %q from write %d at revision %d is missing", key, i, state.revision)
			}
			if found < 0 {
				continue
			}

			event := events[found]
			if event.Deleted == exists || (exists && describeKVs(event.KV) != describeKVs(want)) {
				return fmt.Errorf("the event of write %d is %s, want %s", i, describeKVs(event.KV), describeKVs(want))
			}
			if prev := describeKVs(t.states[i-1].keys[key]); event.Prev != nil && describeOptional(event.Prev) != prev {
				return fmt.Errorf("the event of write %d replaces %s, want %s", i, describeOptional(event.Prev), prev)
			}
			events = slices.Delete(events, found, found+1)
		}
	}

	if len(events) > 0 {
		return fmt.Errorf("no write caused the event %s", describeKVs(events[0].KV))
	}
	return nil
}
