package bench

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// lockTable is a Target with sessions and a queue, whose locks take some time to acquire and to release.
type lockTable struct {
	nopTarget
	delay time.Duration

	mu             sync.Mutex // guards locks
	locks          map[string]chan struct{}
	open           atomic.Int64 // sessions
	passedMessages atomic.Int64
}

func (l *lockTable) Open(context.Context) (Session, error) {
	l.open.Add(1)
	return &lockSession{lockTable: l}, nil
}

func (l *lockTable) PushAndPop(context.Context, []byte) error {
	l.passedMessages.Add(1)
	return nil
}

type lockSession struct {
	*lockTable
	keepAlives atomic.Int64
}

func (s *lockSession) Lock(ctx context.Context, name string, held func()) error {
	s.mu.Lock()
	if s.locks == nil {
		s.locks = make(map[string]chan struct{})
	}
	if s.locks[name] == nil {
		s.locks[name] = make(chan struct{}, 1)
	}
	lock := s.locks[name]
	s.mu.Unlock()

	select {
	case lock <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}

	time.Sleep(s.delay)
	held()
	time.Sleep(s.delay)
	<-lock
	return nil
}

func (s *lockSession) KeepAlive(context.Context) error {
	s.keepAlives.Add(1)
	return nil
}

func (s *lockSession) Close() error {
	s.open.Add(-1)
	return nil
}

// TestLocks: without contention, the latency includes acquiring and releasing the lock. For LockHandOver, it starts when the
// previous holder begins to release the lock, however long clients have waited.
func TestLocks(t *testing.T) {
	for _, c := range []struct {
		operation string
		names     int
		ops       int64
	}{{Lock, 400, 400}, {LockHandOver, 1, 100}} {
		synctest.Test(t, func(t *testing.T) {
			l := &lockTable{delay: 10 * time.Millisecond}
			res, err := Run(t.Context(), l, Config{Operation: c.operation, Clients: 4, Duration: 2 * time.Second, Distribution: EachKeyOnce})
			if err != nil || res.Errors != 0 || l.open.Load() != 0 {
				t.Fatalf("%+v, %v, %d sessions left open", res, err, l.open.Load())
			}

			if len(l.locks) != c.names || res.Ops < c.ops || res.Ops > c.ops+4 {
				t.Errorf("%s: %d operations on %d locks, want %d on %d", c.operation, res.Ops, len(l.locks), c.ops, c.names)
			}
			if p := res.Latency; p.P50 < 19_900 || p.P50 > 20_100 || p.Max > 20_100 {
				t.Errorf("%s: latency %+v, want 20 ms", c.operation, p)
			}
		})
	}
}

// TestOperationsOfTarget: operations that a target does not support fail immediately.
func TestOperationsOfTarget(t *testing.T) {
	l := &lockTable{}
	for _, operation := range []string{KeepAlive, Queue} {
		cfg := Config{Operation: operation, Clients: 3, Total: 100}
		if _, err := Run(t.Context(), nopTarget{}, cfg); err == nil {
			t.Errorf("%s by a target that has none", operation)
		}
		if res, err := Run(t.Context(), l, cfg); err != nil || res.Ops != 100 {
			t.Errorf("%s: %+v, %v", operation, res, err)
		}
	}
	if l.passedMessages.Load() != 100 {
		t.Errorf("%d messages passed", l.passedMessages.Load())
	}
	if _, err := Run(t.Context(), noSession{}, Config{Operation: Lock, Clients: 3, Total: 1}); !errors.Is(err, errNoSession) {
		t.Errorf("sessions that cannot be opened: %v", err)
	}
}

var errNoSession = errors.New("no session")

type noSession struct{ nopTarget }

func (noSession) Open(context.Context) (Session, error) { return nil, errNoSession }
