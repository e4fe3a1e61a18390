package leases

import (
	"sync"
	"time"
)

const (
	// tickInterval is the interval at which the clock advances.
	tickInterval = 100 * time.Millisecond
	// maxTickDelay is how late a tick may be and still count in full. The clock ignores any further delay, because a
	// process that was paused for longer may have missed renewals.
	maxTickDelay = 20 * time.Millisecond
)

// leaseClock is a shard's lease clock on one replica. Each leader continues it from the last reading in the log, by its
// monotonic clock. So the difference of two readings is never more than the real time between them.
//
// While the shard has leases, the clock needs a tick every tickInterval, and stops without one. A leader that was paused
// therefore does not expire leases whose renewals it missed. Otherwise the clock runs freely.
type leaseClock struct {
	mu       sync.Mutex    // guards the fields below
	term     uint64        // the last term in which this replica led
	reading  time.Duration // reading at lastTick
	lastTick time.Time
	free     bool // the clock needs no ticks

	loggedMs uint64    // the last reading that this replica has applied
	loggedAt time.Time // when it did so
}

// begin starts the clock in a term, unless it has begun. The replica must have applied the entries of earlier terms. The clock
// must not restart within a term: a TTL could then begin at a reading below those in flight, and would expire early.
func (c *leaseClock) begin(term uint64, loggedMs func() uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if term > c.term {
		c.term = term
		c.reading = milliseconds(loggedMs())
		c.lastTick = time.Now()
		c.free = false
	}
}

// now returns the leader's reading.
func (c *leaseClock) now() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.readingAt(time.Now())
}

// readingAt returns the reading at a time after the last tick. The caller holds mu.
func (c *leaseClock) readingAt(t time.Time) time.Duration {
	elapsed := t.Sub(c.lastTick)
	if !c.free {
		elapsed = min(elapsed, tickInterval+maxTickDelay)
	}
	return c.reading + elapsed
}

// tick lets the clock run until the next tick is due.
func (c *leaseClock) tick() { c.advance(false /* free */) }

// runFreely lets the clock run until tick is called.
func (c *leaseClock) runFreely() { c.advance(true /* free */) }

func (c *leaseClock) advance(free bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	c.reading = c.readingAt(now)
	c.lastTick = now
	c.free = free
}

// setLogged records a reading that the replica has applied.
func (c *leaseClock) setLogged(ms uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.loggedMs = ms
	c.loggedAt = time.Now()
}

// estimateMs returns a reading on any replica: the last one in the log, plus the time since it was applied. It never
// overstates the age of a version that was read before the call.
func (c *leaseClock) estimateMs() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.loggedMs + uint64(time.Since(c.loggedAt).Milliseconds())
}

// ClockMs returns the reading of the lease clock for a log entry of a term in which the replica leads.
func (l *Lessor) ClockMs(term uint64) uint64 {
	l.timers.clock.begin(term, l.replica.Leases().Clock)
	return max(uint64(l.timers.clock.now().Milliseconds()), 1)
}

// OnClock is called with each reading of the lease clock that the replica applies.
func (l *Lessor) OnClock(ms uint64) { l.timers.clock.setLogged(ms) }
