package consul

import (
	"context"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/loglimit"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

const (
	// tickInterval is how often the runner looks for checks that are due.
	tickInterval = 250 * time.Millisecond
	// eligibilityInterval is how often the runner updates checkRunner.eligible and the health of nodes.
	eligibilityInterval = time.Second
	// maxNodeChecks bounds the checks of a datacenter that nodes make.
	maxNodeChecks = 10_000
	// maxFastCalls bounds the concurrent calls. A call that takes longer than slowCallTime, or did so the last time,
	// counts against maxSlowCalls instead, so that services that hang do not delay the checks of others. maxConcurrentWrites
	// bounds the concurrent jobs that call no service.
	maxFastCalls        = 256
	maxSlowCalls        = 2048
	slowCallTime        = 500 * time.Millisecond
	maxConcurrentWrites = 64
	// lateWarningInterval bounds how often the log warns of late checks.
	lateWarningInterval = time.Minute
	// writeTimeout bounds an access to the cluster for a check.
	writeTimeout = 5 * time.Second
)

// checkRunner runs the health checks that applications do not report themselves: it probes services over HTTP, TCP and
// gRPC, updates alias checks, and removes services that have been critical for too long. It runs on the node that leads
// the datacenter's shard.
//
// Healthy checks are valid for several intervals, so their state does not change during a leadership transfer. If
// authentication is enabled, the runner writes with the permissions of the user who registered the check.
type checkRunner struct {
	*Server
	ctx context.Context //nolint:containedctx // canceled when the node stops or loses leadership

	saveStatus func(login gateway.Login, l *directoryCheck, status probe.Status, output string) // writeStatus, except in tests
	jobs       sync.WaitGroup
	lateLog    loglimit.Limiter // rate-limits warnings about late checks

	eligibilityChecked time.Time // only tick uses it and eligible
	eligible           bool      // result of isEligible

	mu        sync.Mutex // guards the following fields
	states    map[idOnMachine]*checkState
	fastCalls workQueue
	slowCalls workQueue // see maxFastCalls
	writes    workQueue // jobs that call no service
}

func newCheckRunner(s *Server) *checkRunner {
	k := &checkRunner{
		Server:    s,
		ctx:       s.stopCtx,
		states:    make(map[idOnMachine]*checkState),
		fastCalls: workQueue{freeWorkers: maxFastCalls},
		slowCalls: workQueue{freeWorkers: maxSlowCalls},
		writes:    workQueue{freeWorkers: maxConcurrentWrites},
	}
	k.saveStatus = k.writeStatus
	return k
}

// idOnMachine identifies a service or a check: IDs are unique on a machine.
type idOnMachine struct{ machine, id string }

// checkState is what the runner remembers of a check.
type checkState struct {
	path            recordPath
	interval        time.Duration
	dueTime         time.Time
	queue           *workQueue // queue of the running job; nil: no job runs
	started         time.Time  // start of the last job
	ended           time.Time  // end of the last job
	lastCallWasSlow bool       // the last call took longer than slowCallTime
	rejectionLogged bool       // a warning was logged that no user is authorized to run the check
	successes       int        // successful calls since the last failure
	failures        int        // failed calls since the last success
	criticalSince   time.Time  // when this node first saw the check critical; zero: it is not critical
	resetRevision   uint64     // the directoryCheck.resetRevision to which criticalSince applies
}

// runChecksWhileLeader starts a checkRunner whenever this node becomes the leader, until the server stops. Losing leadership
// cancels the runner's probes and writes: a partitioned node would otherwise store its timeouts when it returns. The runner
// cannot detect this itself, because a partition blocks its tick.
func (s *Server) runChecksWhileLeader() {
	for s.awaitLeadership(true) {
		s.runChecksUntilDeposed()
	}
}

func (s *Server) runChecksUntilDeposed() {
	ctx, cancel := context.WithCancel(s.stopCtx)
	defer cancel()

	k := newCheckRunner(s)
	k.ctx = ctx
	s.background.Go(k.run)
	s.awaitLeadership(false)
}

// awaitLeadership waits until isLeader returns want. It returns false if the server stops first.
func (s *Server) awaitLeadership(want bool) bool {
	for notify.Pause(s.stopCtx, tickInterval) == nil {
		if s.isLeader() == want {
			return true
		}
	}
	return false
}

// run makes checks until ctx is canceled.
func (k *checkRunner) run() {
	ticker := time.NewTicker(tickInterval)
	defer ticker.Stop()
	defer k.jobs.Wait()
	for {
		select {
		case now := <-ticker.C:
			k.tick(now)
		case <-k.ctx.Done():
			return
		}
	}
}

// tick reads the registered checks and schedules those that are due.
func (k *checkRunner) tick(now time.Time) {
	ctx, cancel := context.WithTimeout(k.ctx, writeTimeout)
	defer cancel()
	d, err := k.directoryFor(ctx, k.nodeLogin(), 0)
	if err != nil {
		return // the next tick tries again
	}

	if now.Sub(k.eligibilityChecked) >= eligibilityInterval && !d.isEmpty() {
		k.eligibilityChecked, k.eligible = now, k.isEligible(ctx)
		if k.eligible {
			k.updateNodeHealth(ctx, d)
		}
	}

	var checks []*directoryCheck
	if k.eligible {
		checks = d.checksForNodes()
	}
	var health map[aliasTarget]probe.Status
	if slices.ContainsFunc(checks, func(l *directoryCheck) bool { return l.Alias != nil }) {
		health = d.worstStatuses()
	}
	k.schedule(now, checks, health)
}

// schedule queues the jobs that are due now, and starts as many as the limits allow. Jobs that were queued by an
// earlier tick and have not started are dropped, because they may be outdated. health is for alias checks.
func (k *checkRunner) schedule(now time.Time, checks []*directoryCheck, health map[aliasTarget]probe.Status) {
	k.mu.Lock()
	defer k.mu.Unlock()

	k.fastCalls.pending = nil
	k.slowCalls.pending = nil
	k.writes.pending = nil

	seen := make(map[idOnMachine]bool)
	late := 0
	for _, l := range checks {
		id := idOnMachine{l.machine, l.checkID}
		c := k.states[id]
		if c == nil || c.path != l.recordPath || c.interval != l.Every {
			c = &checkState{path: l.recordPath, interval: l.Every, dueTime: now, ended: now}
			// An older registration means that this node is taking over from another, so spread out the checks.
			if now.Sub(client.TimeOf(l.recordRevision)) > l.Every {
				c.dueTime = now.Add(rand.N(l.Every + 1))
			}
			k.states[id] = c
		}

		seen[id] = true
		k.scheduleCheck(l, c, now, health)
		if l.Target != nil && c.queue == nil && min(now.Sub(c.dueTime), now.Sub(c.ended)) > l.Every {
			late++
		}
	}

	for id, c := range k.states {
		k.moveToSlowCalls(c, now)
		if !seen[id] && c.queue == nil {
			delete(k.states, id)
		}
	}

	if late > 0 {
		if _, ok := k.lateLog.Allow(now, lateWarningInterval); ok {
			k.log.Warn("health checks are overdue and keep their last status: use longer intervals, or shorter timeouts if services hang", "checks", late)
		}
	}
	k.startAllJobs()
}

func (s *Server) isLeader() bool {
	return s.checkReady() == nil && s.node.Replica(string(s.keyLayout)).GetRole() == "leader"
}

// scheduleCheck queues the job that is due for a check, if there is one. mu is held.
func (k *checkRunner) scheduleCheck(l *directoryCheck, c *checkState, now time.Time, health map[aliasTarget]probe.Status) {
	switch {
	case l.currentStatus() != probe.Critical:
		c.criticalSince = time.Time{}
	case c.criticalSince.IsZero(), c.resetRevision != l.resetRevision:
		c.criticalSince = now
		c.resetRevision = l.resetRevision
	}

	switch {
	case c.queue != nil:
	case l.DeregisterAfter != 0 && l.id != "" && !c.criticalSince.IsZero() && now.Sub(c.criticalSince) >= l.DeregisterAfter:
		k.writes.add(c.criticalSince, c, func() { k.deregister(l, c) })

	case l.Target != nil && !now.Before(c.dueTime):
		calls := &k.fastCalls
		if c.lastCallWasSlow {
			calls = &k.slowCalls
		}
		calls.add(c.dueTime, c, func() { k.runCheck(l, c) })
		if l.aliveLease != 0 && now.Sub(c.ended) >= 2*l.Every { // the status expires soon: see statusValidIntervals
			k.writes.add(c.dueTime, c, func() { k.renewStatus(l, c) })
		}

	case l.Alias != nil && !now.Before(c.dueTime):
		if status, output := l.Alias.statusFrom(health); status != l.Status || l.Output == "" {
			k.writes.add(c.dueTime, c, func() { k.updateAlias(l, c, status, output) })
		}
	}
}

// deregister removes the service of a check, if the check is still critical.
func (k *checkRunner) deregister(l *directoryCheck, c *checkState) {
	k.mu.Lock()
	c.criticalSince = time.Now() // if this attempt fails, wait as long again before the next one
	k.mu.Unlock()

	login, ok := k.authorize(l, c)
	if !ok {
		return
	}

	key, subtree := k.keyLayout.recordKey(l.recordPath), k.keyLayout.subtreeSpan(l.recordPath)
	k.log.Info("removing a service that has been critical for too long", "service", l.service, "id", l.id, "host", l.machine, "check", l.checkID)
	k.writeAs(login, l, func(ctx context.Context, kvc *client.Client) (uint64, error) {
		res, err := kvc.Txn(ctx, client.Txn{
			If:   []client.Compare{client.IfModRevision(key, client.Equal, l.recordRevision), client.IfLease(key+aliveSuffix, client.Equal, 0)},
			Then: []client.Op{client.OpDeleteRange(client.From(subtree.from), client.To(subtree.to))},
		})
		return res.Revision, err
	})
}

// authorize returns the login with which the runner works for a check. ok is false if the check's registration does not
// authorize that: see loginFor.
func (k *checkRunner) authorize(l *directoryCheck, c *checkState) (login gateway.Login, ok bool) {
	ctx, cancel := context.WithTimeout(k.ctx, writeTimeout)
	defer cancel()
	login, ok, err := k.loginFor(ctx, l)
	k.mu.Lock()
	defer k.mu.Unlock()
	if !ok && !c.rejectionLogged && k.ctx.Err() == nil {
		k.log.Warn("skipping a health check whose owner cannot be verified: register it again through a node with a certificate",
			"service", l.service, "id", l.id, "host", l.machine, "check", l.checkID, "error", err)
	}
	c.rejectionLogged = !ok
	return login, ok
}

// writeAs calls write with the client for a login, and logs an error.
func (k *checkRunner) writeAs(login gateway.Login, l *directoryCheck, write func(ctx context.Context, kvc *client.Client) (revision uint64, err error)) {
	kvc, release, err := k.clients.Acquire(login)
	if err == nil {
		defer release(false)
		ctx, cancel := context.WithTimeout(k.ctx, writeTimeout)
		defer cancel()
		var revision uint64
		revision, err = write(ctx, kvc)
		k.recordWrite(revision)
	}
	if err != nil && k.ctx.Err() == nil {
		k.log.Warn("failed to store the status of a health check", "service", l.service, "id", l.id, "host", l.machine, "check", l.checkID, "error", err)
	}
}

// isEligible reports whether nodes run the checks of this datacenter. They do not while the cluster is read-only, or while
// the datacenter is a mirror: its checks run in the source cluster.
func (k *checkRunner) isEligible(ctx context.Context) bool {
	if k.node.ReadOnly() {
		return false
	}

	kvc, release, err := k.clients.Acquire(k.nodeLogin())
	if err != nil {
		return false
	}
	defer release(false)

	kv, err := kvc.Get(ctx, string(k.keyLayout)+kvdpb.MirrorCursorKey)
	if err != nil {
		return errors.Is(err, client.ErrNotFound)
	}
	var cursor struct{ State string }
	return json.Unmarshal(kv.Value, &cursor) == nil && cursor.State == kvdpb.MirrorPromotedState
}
