package schedule

import (
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/shard/hlc"
)

// WrongClocks records the clock faults of a run. Delays follow the median of the nodes' clocks, so they can end early while that
// is wrong. It is safe for concurrent use.
type WrongClocks struct {
	mu     sync.Mutex
	faults []*clockFault
}

type clockFault struct {
	node    int
	isAhead bool
	began   time.Time
	ended   time.Time // zero while it is in progress
}

// Track returns a target that records the clock faults of the given one.
func (w *WrongClocks) Track(target Target) Target { return clockTracker{target: target, clocks: w} }

// MovedMedian reports whether the median may have been wrong between two points in time. That takes the clocks of two nodes,
// wrong at the same time and in the same direction.
func (w *WrongClocks) MovedMedian(from, to time.Time) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	for i, second := range w.faults {
		start := slices.MaxFunc([]time.Time{from, second.began}, time.Time.Compare)
		if start.After(to) || second.isOverAt(start) {
			continue
		}
		for _, first := range w.faults[:i] {
			if first.node != second.node && first.isAhead == second.isAhead && !first.isOverAt(start) {
				return true
			}
		}
	}
	return false
}

// isOverAt reports whether the fault has ended, and the peers' readings of the wrong clock have expired.
func (f *clockFault) isOverAt(t time.Time) bool {
	return !f.ended.IsZero() && t.Sub(f.ended) >= hlc.PeerReadingTTL
}

type clockTracker struct {
	target Target
	clocks *WrongClocks
}

// Begin implements Target.
func (c clockTracker) Begin(e Event) (end func() error, err error) {
	if e.Fault != ClockJump && e.Fault != ClockStrobe {
		return c.target.Begin(e)
	}

	w := c.clocks
	w.mu.Lock()
	fault := &clockFault{node: e.Node, isAhead: e.Amount > 0, began: time.Now()}
	w.faults = append(w.faults, fault)
	w.mu.Unlock()

	endFault, err := c.target.Begin(e)
	return func() (err error) {
		if endFault != nil {
			err = endFault()
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		fault.ended = time.Now()
		return err
	}, err
}
