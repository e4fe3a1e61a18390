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

// prober probes the target of a check. It is a *probe.Caller, except in tests.
type prober interface {
	Call(ctx context.Context, ownHost string, t *probe.Target) (status probe.Status, output string)
}

// nodeChecksOffText returns the message for a check that cannot run because probing is disabled.
func nodeChecksOffText(kind string) string {
	return fmt.Sprintf("%s checks are disabled (--consul-checks off): use a TTL check instead", kind)
}

// runsOnNodes reports whether nodes determine the check's status, rather than the application.
func (r *checkRecord) runsOnNodes() bool { return r.Target != nil || r.Alias != nil }

// countNodeChecks returns the number of checks that run on nodes.
func (d *directory) countNodeChecks() (n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, checks := range d.checks.byNode {
		for _, chk := range checks {
			if chk.runsOnNodes() {
				n++
			}
		}
	}
	return n
}

// runCheck probes a service and saves the resulting status.
func (k *checkRunner) runCheck(chk *directoryCheck, state *checkState) {
	k.mu.Lock()
	state.scheduleNext(chk.Every)
	k.mu.Unlock()

	login, ok := k.authorize(chk, state)
	if !ok {
		return
	}
	if k.prober == nil {
		// Leave a healthy status alone. It came from a node with probing enabled, and expires unless that node renews it.
		if chk.currentStatus() == probe.Critical {
			k.saveStatus(login, chk, probe.Critical, nodeChecksOffText(chk.Type))
		}
		return
	}

	status, output := k.prober.Call(k.ctx, chk.Machine, chk.Target)
	if k.ctx.Err() != nil {
		return
	}

	k.mu.Lock()
	state.lastCallWasSlow = time.Since(state.started) >= slowCallTime
	belowThreshold := state.countResult(chk, status)
	k.mu.Unlock()

	if belowThreshold {
		if chk.currentStatus() == probe.Critical {
			// Saving the stored status could revive one that has expired.
			return
		}
		status, output = chk.Status, chk.Output
	}
	k.saveStatus(login, chk, status, output)
}

// countResult counts a probe's result, and reports whether too few consecutive probes agree to change the status. For
// example, with Failures set to 3, a passing check survives two failed probes and turns critical on the third. A success in
// between restarts the count. checkRunner.mu is held.
func (c *checkState) countResult(chk *directoryCheck, status probe.Status) (belowThreshold bool) {
	if status == probe.Critical {
		c.successes = 0
		c.failures++
		return c.failures < chk.Failures
	}
	c.failures = 0
	c.successes++
	return c.successes < chk.Successes
}

// scheduleNext sets when the next probe is due. The second probe is jittered across the interval, to spread out checks
// that were registered together.
func (c *checkState) scheduleNext(interval time.Duration) {
	now := time.Now()
	c.dueTime = c.dueTime.Add(interval)
	switch {
	case c.successes+c.failures == 0:
		c.dueTime = now.Add(rand.N(interval + 1))
	case c.dueTime.Before(now):
		c.dueTime = now
	}
}

// renewStatus saves the current status again before it expires. It is used when a probe is late because the node is busy.
func (k *checkRunner) renewStatus(chk *directoryCheck, state *checkState) {
	if login, ok := k.authorize(chk, state); ok {
		k.saveStatus(login, chk, chk.Status, chk.Output)
	}
}

// writeStatus writes the status of a check, unless its record has changed since the probe started.
func (k *checkRunner) writeStatus(login gateway.Login, chk *directoryCheck, status probe.Status, output string) {
	k.writeAs(login, chk, func(ctx context.Context, kvc *client.Client) (uint64, error) {
		d, err := k.directoryFor(ctx, k.nodeLogin(), 0 /* revision */)
		if err != nil {
			return 0, err
		}
		current, ok := d.exactCheck(chk.recordPath)
		unchanged := ok && current.recordPath == chk.recordPath && current.recordRevision == chk.recordRevision
		if !unchanged {
			return 0, nil
		}

		var spare spareLease
		defer spare.revoke(ctx, kvc)
		revision, err := setStatus(ctx, kvc, k.keyLayout, current, status, output, &spare)
		if errors.Is(err, errOutdatedRecord) {
			err = nil
		}
		return revision, err
	})
}
