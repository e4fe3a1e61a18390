package schedule

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// Target is a cluster that can have faults. Only one goroutine calls it.
type Target interface {
	// Begin causes a fault and returns the function that ends it. Both may return ErrNoEffect.
	Begin(Event) (end func() error, err error)
}

// ErrNoEffect is returned for a fault without effect, which must not be counted.
var ErrNoEffect = errors.New("the fault has had no effect")

// Play applies a schedule to a target. Each fault begins at its time, or as soon as the target has finished the
// previous change. Every fault is ended, even if ctx ends the run early. Play returns the number of faults of each
// kind, and the errors of the target.
func Play(ctx context.Context, s Schedule, target Target) (map[Fault]int, error) {
	type change struct {
		offset time.Duration
		event  int
		ends   bool
	}
	var changes []change
	for i, e := range s {
		changes = append(changes, change{e.Start, i, false}, change{e.end(), i, true})
	}
	slices.SortStableFunc(changes, func(a, b change) int { return cmp.Compare(a.offset, b.offset) })

	start := time.Now()
	count := make(map[Fault]int)
	endFuncs := make(map[int]func() error) // by event
	var errs []error
	for _, c := range changes {
		if ctx.Err() == nil {
			select {
			case <-time.After(c.offset - time.Since(start)):
			case <-ctx.Done():
			}
		}

		e := s[c.event]
		var err error
		switch end := endFuncs[c.event]; {
		case c.ends && end != nil:
			delete(endFuncs, c.event)
			err = end()
		case !c.ends && ctx.Err() == nil:
			count[e.Fault]++
			endFuncs[c.event], err = target.Begin(e)
		}

		if errors.Is(err, ErrNoEffect) {
			count[e.Fault]--
			err = nil
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("%v: %w", e, err))
		}
	}
	return count, errors.Join(errs...)
}
