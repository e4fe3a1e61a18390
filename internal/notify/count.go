package notify

import (
	"context"
	"sync/atomic"
)

// ActiveCount counts in-flight operations, such as requests, so that a caller can wait for them to finish. Its zero value
// is ready for use, and it is safe for concurrent use. It must not be copied.
type ActiveCount struct {
	n        atomic.Int64
	allEnded Signal // notified when n drops to 0
}

// Begin registers an operation. The caller must call end exactly once, when the operation finishes.
func (c *ActiveCount) Begin() (end func()) {
	c.n.Add(1)
	return c.end
}

func (c *ActiveCount) end() {
	if c.n.Add(-1) == 0 {
		c.allEnded.Notify()
	}
}

// Wait blocks until no operation is running or ctx is done.
func (c *ActiveCount) Wait(ctx context.Context) {
	for c.n.Load() > 0 {
		idle := c.allEnded.Wait()
		if c.n.Load() == 0 {
			return
		}
		select {
		case <-idle:
		case <-ctx.Done():
			return
		}
	}
}
