package schedule

import (
	"sync"
	"time"

	"github.com/kvd-io/kvd/shard/hlc"
)

// WrongClocks records the clock faults of a run. Delays follow the median of the nodes' clocks, so they are only reliable while
// at most one is wrong. It is safe for concurrent use.
type WrongClocks struct {
	mu     sync.Mutex
	byNode map[int]clockState
}

type clockState struct {
	faults    int       // in progress
	changedAt time.Time // when the last one began or ended
}

// Track returns a target that records the clock faults of the given one.
func (w *WrongClocks) Track(target Target) Target { return clockTracker{target: target, clocks: w} }

// SeveralSince reports whether wrong readings of more than one clock may have counted since a point in time.
func (w *WrongClocks) SeveralSince(since time.Time) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	wrong := 0
	for _, clock := range w.byNode {
		if clock.faults > 0 || clock.changedAt.Add(hlc.PeerReadingTTL).After(since) {
			wrong++
		}
	}
	return wrong > 1
}

func (w *WrongClocks) add(node, faults int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.byNode == nil {
		w.byNode = make(map[int]clockState)
	}
	w.byNode[node] = clockState{faults: w.byNode[node].faults + faults, changedAt: time.Now()}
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

	c.clocks.add(e.Node, 1)
	endFault, err := c.target.Begin(e)
	return func() error {
		defer c.clocks.add(e.Node, -1)
		if endFault == nil {
			return nil
		}
		return endFault()
	}, err
}
