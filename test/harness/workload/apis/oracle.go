package apis

import (
	"errors"
	"fmt"
	"maps"
	"slices"
)

const keyCount = 3

// keyValues has the value of each key of a round; empty: the key does not exist.
type keyValues [keyCount]string

// keyWrite atomically puts one value into some keys, or deletes them.
type keyWrite struct {
	keys  []int
	value string // unique in the round; empty: delete

	// A conditional write requires that its first key has this revision. Values are unique, so the oracle compares them.
	conditional      bool
	expectedValue    string
	expectedRevision uint64
}

func (w keyWrite) deletesAll() bool { return len(w.keys) == keyCount && w.value == "" }

// apply returns the values after the write, and whether its condition was true.
func (w keyWrite) apply(values keyValues) (keyValues, bool) {
	if w.conditional && values[w.keys[0]] != w.expectedValue {
		return values, false
	}
	for _, key := range w.keys {
		values[key] = w.value
	}
	return values, true
}

// possibleState is a state that explains all responses so far.
type possibleState struct {
	values   keyValues
	executed uint64 // bit i: uncertain[i] has been executed
}

// oracle tracks the possible states of keys with one writer. A write with an unknown outcome executes at most once, at any
// later time.
type oracle struct {
	states    map[possibleState]bool
	uncertain []keyWrite
}

func newOracle() *oracle { return &oracle{states: map[possibleState]bool{{}: true}} }

// recordWrite returns an error if no possible state explains the outcome of a write.
func (o *oracle) recordWrite(w keyWrite, outcome error) error {
	switch {
	case errors.Is(outcome, errUnknown):
		o.uncertain = append(o.uncertain, w)
		return nil
	case errors.Is(outcome, errRejected):
		return nil
	case ignore(outcome, errConflict) != nil:
		return outcome
	}
	return o.advance(fmt.Sprintf("write %+v returned %v", w, outcome), func(values keyValues) (keyValues, bool) {
		after, applied := w.apply(values)
		return after, applied == (outcome == nil)
	})
}

// recordRead returns an error if no possible state has these values.
func (o *oracle) recordRead(got keyValues) error {
	return o.advance(fmt.Sprintf("read %q", got), func(values keyValues) (keyValues, bool) { return values, values == got })
}

// advance applies a step to each possible state, and keeps those for which it returns true.
func (o *oracle) advance(description string, step func(keyValues) (keyValues, bool)) error {
	states := slices.Collect(maps.Keys(o.states))
	for n := 0; n < len(states); n++ {
		for i, w := range o.uncertain {
			later := possibleState{executed: states[n].executed | 1<<i}
			later.values, _ = w.apply(states[n].values)
			if later.executed != states[n].executed && !o.states[later] {
				o.states[later] = true
				states = append(states, later)
			}
		}
	}

	clear(o.states)
	var possible []keyValues
	for _, s := range states {
		possible = append(possible, s.values)
		if after, ok := step(s.values); ok {
			o.states[possibleState{after, s.executed}] = true
		}
	}
	if len(o.states) == 0 {
		return fmt.Errorf("%s, but the possible states are %q", description, possible)
	}
	return nil
}
