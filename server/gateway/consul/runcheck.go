package consul

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// prober calls the target of a check. It is a *probe.Caller, except in tests.
type prober interface {
	Call(ctx context.Context, machine string, t *probe.Target) (status probe.Status, output string)
}

// nodeChecksOffText explains why a check of a type cannot be made.
func nodeChecksOffText(kind string) string {
	return fmt.Sprintf("%s checks are disabled (--consul-checks off): use a TTL check instead", kind)
}

// runsOnNodes reports whether nodes find out the check's status.
func (r *checkRecord) runsOnNodes() bool { return r.Target != nil || r.Alias != nil }

// countNodeChecks returns the number of checks whose status nodes find out.
func (d *directory) countNodeChecks() (n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, checks := range d.checks.byMachine {
		for _, l := range checks {
			if l.runsOnNodes() {
				n++
			}
		}
	}
	return n
}

// runCheck calls a service and saves the resulting status.
func (k *checkRunner) runCheck(l *directoryCheck, c *checkState) {
	k.mu.Lock()
	c.scheduleNext(l.Every)
	k.mu.Unlock()

	login, ok := k.authorize(l, c)
	if !ok {
		return
	}
	if k.prober == nil {
		// Leave a healthy status alone. It came from a node that calls services, and expires unless that node renews it.
		if l.currentStatus() == probe.Critical {
			k.saveStatus(login, l, probe.Critical, nodeChecksOffText(l.Type))
		}
		return
	}

	status, output := k.prober.Call(k.ctx, l.Machine, l.Target)
	if k.ctx.Err() != nil {
		return
	}

	k.mu.Lock()
	c.lastCallWasSlow = time.Since(c.started) >= slowCallTime
	if status == probe.Critical {
		c.successes, c.failures = 0, c.failures+1
	} else {
		c.successes, c.failures = c.successes+1, 0
	}
	belowThreshold := (status == probe.Critical && c.failures < l.Failures) || (status != probe.Critical && c.successes < l.Successes)
	k.mu.Unlock()

	if belowThreshold {
		if l.currentStatus() == probe.Critical {
			return // saving the stored status would restore one that has expired
		}
		status, output = l.Status, l.Output
	}
	k.saveStatus(login, l, status, output)
}

// scheduleNext sets when the next call is due. The second call of a check comes at a random time within its interval,
// to spread checks that were registered together.
func (c *checkState) scheduleNext(every time.Duration) {
	now := time.Now()
	c.dueTime = c.dueTime.Add(every)
	switch {
	case c.successes+c.failures == 0:
		c.dueTime = now.Add(rand.N(every + 1))
	case c.dueTime.Before(now):
		c.dueTime = now
	}
}

// renewStatus saves the present status again, before it expires. It is for checks whose call is late because the node
// is busy.
func (k *checkRunner) renewStatus(l *directoryCheck, c *checkState) {
	if login, ok := k.authorize(l, c); ok {
		k.saveStatus(login, l, l.Status, l.Output)
	}
}

// writeStatus writes the status of a check, unless the check was registered again since the call started.
func (k *checkRunner) writeStatus(login gateway.Login, l *directoryCheck, status probe.Status, output string) {
	k.writeAs(login, l, func(ctx context.Context, kvc *client.Client) (uint64, error) {
		d, err := k.directoryFor(ctx, k.nodeLogin(), 0)
		if err != nil {
			return 0, err
		}
		current, ok := d.exactCheck(l.recordPath)
		if !ok || current.recordPath != l.recordPath || current.recordRevision != l.recordRevision {
			return 0, nil
		}

		revision, err := setStatus(ctx, kvc, k.keyLayout, current, status, output)
		if errors.Is(err, errOutdatedRecord) {
			err = nil
		}
		return revision, err
	})
}
