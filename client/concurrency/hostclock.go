package concurrency

import (
	"sync/atomic"
	"time"
)

// hostClock is a clock that, like the cluster's and unlike Go's, keeps running while the host is suspended.
type hostClock struct{ suspendedTime atomic.Int64 }

// now includes the suspensions up to the last call of pollClock.
func (c *hostClock) now() time.Time { return time.Now().Add(time.Duration(c.suspendedTime.Load())) }

// pollClock is now for a check of a deadline, because the host may just have resumed.
func (c *hostClock) pollClock() time.Time {
	c.suspendedTime.Store(int64(suspended()))
	return c.now()
}

// pollExpired reports whether deadline has passed by pollClock.
func (c *hostClock) pollExpired(deadline time.Time) bool { return !c.pollClock().Before(deadline) }
