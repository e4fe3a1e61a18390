package latch

import (
	"time"

	"github.com/kvd-io/kvd/internal/timing"
)

// expiry ends a client latch whose client has not released it. It belongs to the latch and not to its ID, because a client may
// release a latch, and request it again under the same ID.
type expiry struct {
	timer  *time.Timer
	latest time.Time // renewals do not extend the latch beyond this
}

// ExpireAfter releases a granted latch after d. A later call renews the latch, for at most timing.MaxRenewedLatch in total. It
// returns a channel that is closed when the latch is released, or if it is not granted.
func (t *Table) ExpireAfter(id ID, d time.Duration) (released <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	l := t.latches[id]
	if l == nil || l.blockerCount > 0 {
		return closedChannel
	}

	if l.expiry == nil {
		l.expiry = &expiry{
			timer:  time.AfterFunc(d, func() { t.expire(l) }),
			latest: time.Now().Add(timing.MaxRenewedLatch),
		}
	} else {
		l.expiry.timer.Reset(min(d, time.Until(l.expiry.latest)))
	}

	if l.released == nil {
		l.released = make(chan struct{})
	}
	return l.released
}

func (t *Table) expire(l *latch) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !l.removed {
		t.release(l)
	}
}
