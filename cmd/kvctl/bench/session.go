package bench

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// SessionOpener is a Target that supports sessions, which hold locks and a lease.
type SessionOpener interface {
	Open(ctx context.Context) (Session, error)
}

// Session is the session of one client.
type Session interface {
	// Lock acquires the named lock, calls held, and releases the lock.
	Lock(ctx context.Context, name string, held func()) error
	// KeepAlive renews the session's lease.
	KeepAlive(ctx context.Context) error
	Close() error
}

// Queuer is a Target with a queue.
type Queuer interface {
	// PushAndPop pushes a message, pops the next one, and acknowledges it.
	PushAndPop(ctx context.Context, message []byte) error
}

// sessions holds one session per client.
type sessions struct {
	byClient []Session
	// lastRelease is when the LockHandOver lock was last released, or nil before the first release.
	lastRelease atomic.Pointer[time.Time]
}

// openSessions opens a session for each client of a run.
func openSessions(ctx context.Context, target Target, clients int) (s *sessions, err error) {
	opener, ok := target.(SessionOpener)
	if !ok {
		return nil, errors.New("the target does not support sessions")
	}

	s = &sessions{byClient: make([]Session, clients)}
	errs := make([]error, clients)
	var wg sync.WaitGroup
	for i := range clients {
		wg.Go(func() { s.byClient[i], errs[i] = opener.Open(ctx) })
	}
	wg.Wait()

	if err := errors.Join(errs...); err != nil {
		return nil, errors.Join(fmt.Errorf("open sessions: %w", err), s.close())
	}
	return s, nil
}

func (s *sessions) close() error {
	errs := make([]error, len(s.byClient))
	var wg sync.WaitGroup
	for i, session := range s.byClient {
		if session != nil {
			wg.Go(func() { errs[i] = session.Close() })
		}
	}
	wg.Wait()
	return errors.Join(errs...)
}

// handOver acquires the lock for which all clients compete, and measures the time since the previous holder began to release
// it.
func (w *worker) handOver(ctx context.Context, begin time.Time) error {
	return w.session.Lock(ctx, w.keys.key(0), func() {
		if released := w.sessions.lastRelease.Load(); released != nil && released.After(begin) {
			begin = *released
		}
		now := time.Now()
		w.lockWait = now.Sub(begin)
		w.sessions.lastRelease.Store(&now)
	})
}
