package proxy

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"
)

// path is one direction between two hosts. Its faults apply to all connections.
type path struct {
	mu        sync.Mutex // guards the fields below
	blocked   bool
	delay     time.Duration
	lossDelay time.Duration // additional delay of a lost chunk
	lossOneIn int           // one out of this many chunks is lost; 0: none
	changed   chan struct{} // closed and replaced at each change

	sent, delivered atomic.Int64 // bytes
}

func newPath() *path { return &path{changed: make(chan struct{})} }

func (p *path) change(f func(*path)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	f(p)
	close(p.changed)
	p.changed = make(chan struct{})
}

// awaitArrival returns when data that was sent at the given time has arrived, or with an error when ctx ends.
func (p *path) awaitArrival(ctx context.Context, sent time.Time) error {
	p.mu.Lock()
	if p.lossOneIn > 0 && rand.IntN(p.lossOneIn) == 0 {
		sent = sent.Add(p.lossDelay)
	}
	p.mu.Unlock()

	for {
		p.mu.Lock()
		blocked := p.blocked
		left := time.Until(sent.Add(p.delay))
		changed := p.changed
		p.mu.Unlock()
		if !blocked && left <= 0 {
			return ctx.Err()
		}

		var arrived <-chan time.Time
		if !blocked {
			arrived = time.After(left)
		}
		select {
		case <-arrived: // check again, because the delay may have changed
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
