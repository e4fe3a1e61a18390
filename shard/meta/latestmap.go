package meta

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
)

// LatestMap holds the newest cluster map that a node has received. It is safe for concurrent use.
type LatestMap struct {
	mu      sync.Mutex // guards what follows
	current *Map
	changed notify.Signal
}

// NewLatestMap returns a LatestMap with its first map.
func NewLatestMap(first *Map) *LatestMap { return &LatestMap{current: first} }

// Get returns the map, and a channel that is closed when there is a newer one.
func (l *LatestMap) Get() (*Map, <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.current, l.changed.Wait()
}

// Set replaces the map.
func (l *LatestMap) Set(m *Map) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.current = m
	l.changed.Notify()
}

// WakeWaiters wakes goroutines waiting for a newer map. Call it when a local change affects how the node interprets the
// current map.
func (l *LatestMap) WakeWaiters() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.changed.Notify()
}

// Await returns the first map that satisfies holds, or the context's cause if ctx is done first.
func (l *LatestMap) Await(ctx context.Context, holds func(m *Map) bool) (*Map, error) {
	for {
		m, changed := l.Get()
		if holds(m) {
			return m, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// Follow calls do with the current map and with each newer one, until ctx is done. If do fails, it is retried with backoff
// even if the map has not changed.
func (l *LatestMap) Follow(ctx context.Context, retry backoff.Policy, do func(ctx context.Context, m *Map) error) {
	pause := retry.Min
	for ctx.Err() == nil {
		m, changed := l.Get()
		var retryTimer <-chan time.Time
		if err := do(ctx, m); err == nil {
			pause = retry.Min
		} else {
			retryTimer = time.After(pause)
			pause = retry.Next(pause)
		}

		select {
		case <-changed:
		case <-retryTimer:
		case <-ctx.Done():
		}
	}
}
