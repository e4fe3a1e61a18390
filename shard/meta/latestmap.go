package meta

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
)

// LatestMap has the newest cluster map that a node has received. It is safe for concurrent use.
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

// WakeWaiters wakes those that wait for a newer map, because the same map now means something else for this node.
func (l *LatestMap) WakeWaiters() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.changed.Notify()
}

// Await returns the first map for which holds returns true, or the cause of ctx when that ends.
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

// Follow calls do with the newest map, and again with each newer one, until ctx is done. After an error it calls do again
// after a pause, even without a newer map.
func (l *LatestMap) Follow(ctx context.Context, retry backoff.Policy, do func(ctx context.Context, m *Map) error) {
	pause := retry.Min
	for ctx.Err() == nil {
		m, changed := l.Get()
		var retryTimer <-chan time.Time
		if do(ctx, m) == nil {
			pause = retry.Min
		} else {
			retryTimer, pause = time.After(pause), retry.Next(pause)
		}
		select {
		case <-changed:
		case <-retryTimer:
		case <-ctx.Done():
		}
	}
}
