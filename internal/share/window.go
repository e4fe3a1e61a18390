package share

import (
	"slices"
	"sync"
	"time"
)

// windowSteps is the resolution of a Window: a unit is returned up to one step late.
const windowSteps = 12

// UnknownUser holds the units of a Window that any user may have taken.
const UnknownUser = 0

// A user who may hold all unknown units still gets a small share.
const (
	smallShareDivisor = 4 // its full size, as a fraction of the free units
	minSmallShare     = 8 // enough for a few requests
)

// Window divides a resource whose units return by themselves, a fixed time after they were taken. The zero value is ready
// for use, and it is safe for concurrent use.
type Window struct {
	mu     sync.Mutex     // guards the fields below
	steps  []windowStep   // oldest first; at most windowSteps+1
	byUser map[uint64]int // sums over steps; never zero
	used   int
	// lastUnknown is when the last unit of UnknownUser was taken.
	lastUnknown time.Time
}

// windowStep has the units that were taken during one step.
type windowStep struct {
	end    time.Time
	byUser map[uint64]int
}

// Allows reports whether a user may take another unit within its fair share of limit, if units are held for length.
func (w *Window) Allows(user uint64, limit int, length time.Duration) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.expire(length)

	// The unknown units count against every user, or the one who took them would get most of the remainder too.
	held := w.byUser[user] + 1
	free := limit - w.used - 1
	return WithinFairShare(held+w.byUser[UnknownUser], free) || held <= w.smallShare(free, length)
}

// smallShare grows evenly during the length after the last unknown unit. If it were granted at once, a user would get all of it
// again whenever its units became unknown ones, and could exceed the limit that way. mu must be held.
func (w *Window) smallShare(free int, length time.Duration) int {
	full := free / smallShareDivisor
	elapsed := min(time.Since(w.lastUnknown), length)
	earned := int(float64(full) * elapsed.Seconds() / length.Seconds())
	return min(max(earned, minSmallShare), full)
}

// Take notes that a user took a unit at the given time, even if that exceeds its share. A unit that is noted out of order is
// returned together with the newest one.
func (w *Window) Take(user uint64, at time.Time, length time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.expire(length)
	w.add(user, 1, at, length)
}

// Claim is a number of units that can be held for longer.
type Claim struct {
	user    uint64
	units   int
	stepEnd time.Time
}

// Claim is Take for several units now.
func (w *Window) Claim(user uint64, units int, length time.Duration) Claim {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.expire(length)
	return Claim{user: user, units: units, stepEnd: w.add(user, units, time.Now(), length)}
}

// Renew holds the units of a claim as if they were taken now. It fails if they have returned, or belong to another user.
func (w *Window) Renew(c *Claim, user uint64, length time.Duration) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.expire(length)

	i := slices.IndexFunc(w.steps, func(step windowStep) bool { return step.end.Equal(c.stepEnd) })
	if i < 0 || c.user != user {
		return false
	}
	w.steps[i].byUser[user] -= c.units
	w.byUser[user] -= c.units
	w.used -= c.units
	c.stepEnd = w.add(user, c.units, time.Now(), length)
	return true
}

// HasReturned reports whether the units of the claim are no longer held.
func (c Claim) HasReturned(length time.Duration) bool { return time.Since(c.stepEnd) >= length }

// add notes units, and returns the end of their step. mu must be held.
func (w *Window) add(user uint64, units int, at time.Time, length time.Duration) (stepEnd time.Time) {
	if len(w.steps) == 0 || !at.Before(w.steps[len(w.steps)-1].end) {
		w.steps = append(w.steps, windowStep{end: at.Add(length / windowSteps), byUser: make(map[uint64]int)})
	}
	if w.byUser == nil {
		w.byUser = make(map[uint64]int)
	}

	step := w.steps[len(w.steps)-1]
	step.byUser[user] += units
	w.byUser[user] += units
	w.used += units
	if user == UnknownUser {
		w.lastUnknown = at
	}
	return step.end
}

// expire returns the units of the steps that ended at least length ago. mu must be held.
func (w *Window) expire(length time.Duration) {
	for len(w.steps) > 0 && time.Since(w.steps[0].end) >= length {
		for user, n := range w.steps[0].byUser {
			w.used -= n
			w.byUser[user] -= n
			if w.byUser[user] == 0 {
				delete(w.byUser, user)
			}
		}
		w.steps = w.steps[1:]
	}
}
