package latency

import (
	"sync"
	"time"
)

const (
	// probeInterval bounds how much of a pause can go unnoticed during a write. It is far below timing.SlowWrite.
	probeInterval = 10 * time.Millisecond
	// timerSlack is how late a timer may be on an idle host.
	timerSlack = 2 * time.Millisecond
)

// CPUWait uses timer lateness to measure how long the process is runnable but not running. That covers CPU quotas, busy
// hosts, paused VMs and Go's own run queues, whereas a slow disk does not delay timers. It is safe for concurrent use, and
// its zero value is ready to use.
type CPUWait struct {
	mu           sync.Mutex // guards the fields below
	total        time.Duration
	countedUntil time.Time
	writes       int       // number of writes in progress
	probeDue     time.Time // zero if no probe is scheduled
}

// Observe records that work scheduled for due has only just started. Overlapping delays are counted once.
func (c *CPUWait) Observe(due time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.observeLocked(due)
}

func (c *CPUWait) observeLocked(due time.Time) {
	if due.IsZero() || time.Since(due) <= timerSlack {
		return
	}
	now := time.Now()
	c.total += min(now.Sub(due), now.Sub(c.countedUntil))
	c.countedUntil = now
}

// Total returns a lower bound of the waiting time so far.
func (c *CPUWait) Total() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	// After a pause, the caller may run before the probe does.
	c.observeLocked(c.probeDue)
	return c.total
}

// BeginWrite starts probing until the matching EndWrite. Probing only during writes avoids waking an idle node.
func (c *CPUWait) BeginWrite() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.writes++
	c.scheduleLocked()
}

// EndWrite marks the end of a write started with BeginWrite.
func (c *CPUWait) EndWrite() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.writes--
}

func (c *CPUWait) scheduleLocked() {
	if c.writes > 0 && c.probeDue.IsZero() {
		c.probeDue = time.Now().Add(probeInterval)
		time.AfterFunc(probeInterval, c.probe)
	}
}

func (c *CPUWait) probe() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.observeLocked(c.probeDue)
	c.probeDue = time.Time{}
	c.scheduleLocked()
}
