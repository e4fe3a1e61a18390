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
	// maxNodeChecks bounds the number of checks that nodes run for a datacenter.
	maxNodeChecks = 10_000
	// maxFastCalls bounds concurrent probes. A probe that exceeds slowCallTime, or did so last time, counts against
	// maxSlowCalls instead, so that hung services do not delay other checks. maxConcurrentWrites bounds the concurrent jobs
	// that only write to the cluster.
	maxFastCalls        = 256
	maxSlowCalls        = 2048
	slowCallTime        = 500 * time.Millisecond
	maxConcurrentWrites = 64
	// lateWarningInterval bounds how often the log warns of late checks.
	lateWarningInterval = time.Minute
	// writeTimeout bounds each cluster request that the runner makes.
	writeTimeout = 5 * time.Second
)

// checkRunner runs the health checks that applications do not report themselves: it probes services over HTTP, TCP and
// gRPC, updates alias checks, and removes services that have been critical for too long. It runs on the node that leads
// the datacenter's shard.
//
// Healthy checks are valid for several intervals, so their state does not change during a leadership transfer. If
// authentication is enabled, the runner writes with the permissions of the user who registered the check.
//
// On each tick, the runner:
//
//  1. Lists the checks in the directory, this node's cache of the catalog.
//  2. Rebuilds its three queues from the checks that are due and have no running job (scheduleCheck).
//  3. Starts as many jobs as each queue has free workers. A job that has not started by the next tick is dropped, and
//     queued again if it is still due.
//
// The schedule is only in memory, so a new leader restarts each DeregisterAfter countdown.
type checkRunner struct {
	*Server
	ctx context.Context //nolint:containedctx // canceled when the node stops or loses leadership

	// saveStatus is writeStatus, except in tests.
	saveStatus func(login gateway.Login, chk *directoryCheck, status probe.Status, output string)
	jobs       sync.WaitGroup
	lateLog    loglimit.Limiter // rate-limits warnings about late checks

	// Only tick accesses these fields.
	eligibilityChecked time.Time
	eligible           bool // result of isEligible

	mu        sync.Mutex // guards the following fields
	states    map[idOnNode]*checkState
	fastCalls workQueue
	slowCalls workQueue // see maxFastCalls
	writes    workQueue // jobs that do not probe a service
}

func newCheckRunner(s *Server) *checkRunner {
	k := &checkRunner{
		Server:    s,
		ctx:       s.stopCtx,
		states:    make(map[idOnNode]*checkState),
		fastCalls: workQueue{freeWorkers: maxFastCalls},
		slowCalls: workQueue{freeWorkers: maxSlowCalls},
		writes:    workQueue{freeWorkers: maxConcurrentWrites},
	}
	k.saveStatus = k.writeStatus
	return k
}

// idOnNode identifies a service or a check: IDs are unique on a catalog node.
type idOnNode struct{ nodeName, id string }

// checkState is the runner's scheduling state for one check.
type checkState struct {
	path            recordPath
	interval        time.Duration
	dueTime         time.Time
	queue           *workQueue // queue of the running job, or nil if idle
	started         time.Time  // start of the last job
	ended           time.Time  // end of the last job
	lastCallWasSlow bool       // the last call took longer than slowCallTime
	rejectionLogged bool       // a warning was logged that no user is authorized to run the check
	successes       int        // successful calls since the last failure
	failures        int        // failed calls since the last success
	criticalSince   time.Time  // when this node first saw the check critical; zero otherwise
	resetRevision   uint64     // the directoryCheck.resetRevision to which criticalSince applies
}

// newCheckState returns the state of a check that is new to the runner, or whose path or interval has changed.
func newCheckState(chk *directoryCheck, now time.Time) *checkState {
	state := &checkState{
		path:     chk.recordPath,
		interval: chk.Every,
		dueTime:  now,
		ended:    now,
	}
	// An older registration means that this node is taking over from another, so spread out the checks.
	if now.Sub(client.TimeOf(chk.recordRevision)) > chk.Every {
		state.dueTime = now.Add(rand.N(chk.Every + 1))
	}
	return state
}

// runChecksWhileLeader starts a checkRunner whenever this node becomes the leader, until the server stops. Losing leadership
// cancels the runner's probes and writes: a partitioned node would otherwise store its timeouts when it returns. The runner
// cannot detect this itself, because a partition blocks its tick.
func (s *Server) runChecksWhileLeader() {
	for s.awaitLeadership(true /* want */) {
		s.runChecksUntilDeposed()
	}
}

func (s *Server) runChecksUntilDeposed() {
	ctx, cancel := context.WithCancel(s.stopCtx)
	defer cancel()

	k := newCheckRunner(s)
	k.ctx = ctx
	s.background.Go(k.run)
	s.awaitLeadership(false /* want */)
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

// run executes checks until ctx is canceled.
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
	dir, err := k.directoryFor(ctx, k.nodeLogin(), 0 /* revision */)
	if err != nil {
		return // the next tick tries again
	}

	if now.Sub(k.eligibilityChecked) >= eligibilityInterval && !dir.isEmpty() {
		k.eligibilityChecked = now
		k.eligible = k.isEligible(ctx)
		if k.eligible {
			k.updateNodeHealth(ctx, dir)
		}
	}

	var checks []*directoryCheck
	if k.eligible {
		checks = dir.runnableChecks()
	}
	var health map[aliasTarget]probe.Status
	if slices.ContainsFunc(checks, func(chk *directoryCheck) bool { return chk.Alias != nil }) {
		health = dir.worstStatuses()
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

	seen := make(map[idOnNode]bool)
	late := 0
	for _, chk := range checks {
		id := idOnNode{chk.nodeName, chk.checkID}
		state := k.states[id]
		if state == nil || state.path != chk.recordPath || state.interval != chk.Every {
			state = newCheckState(chk, now)
			k.states[id] = state
		}

		seen[id] = true
		k.scheduleCheck(chk, state, now, health)
		awaitsProbe := chk.Target != nil && state.queue == nil
		overdueBy := min(now.Sub(state.dueTime), now.Sub(state.ended))
		if awaitsProbe && overdueBy > chk.Every {
			late++
		}
	}

	for id, state := range k.states {
		k.moveToSlowCalls(state, now)
		if !seen[id] && state.queue == nil {
			delete(k.states, id)
		}
	}

	if late > 0 {
		if _, ok := k.lateLog.Allow(now, lateWarningInterval); ok {
			k.log.Warn("health checks are overdue and keep their last status: use longer intervals, or shorter timeouts if services hang",
				"checks", late)
		}
	}
	k.startAllJobs()
}

func (s *Server) isLeader() bool {
	return s.checkReady() == nil && s.node.Replica(string(s.keyLayout)).GetRole() == "leader"
}

// scheduleCheck queues the job that is due for a check, if there is one. mu is held.
func (k *checkRunner) scheduleCheck(chk *directoryCheck, state *checkState, now time.Time, health map[aliasTarget]probe.Status) {
	switch {
	case chk.currentStatus() != probe.Critical:
		state.criticalSince = time.Time{}
	case state.criticalSince.IsZero(), state.resetRevision != chk.resetRevision:
		state.criticalSince = now
		state.resetRevision = chk.resetRevision
	}

	if state.queue != nil {
		return // a job is already running
	}

	autoDeregisters := chk.DeregisterAfter != 0 && chk.id != ""
	criticalTooLong := !state.criticalSince.IsZero() && now.Sub(state.criticalSince) >= chk.DeregisterAfter
	switch {
	case autoDeregisters && criticalTooLong:
		k.writes.add(state.criticalSince, state, func() { k.deregister(chk, state) })

	case chk.Target != nil && !now.Before(state.dueTime):
		calls := &k.fastCalls
		if state.lastCallWasSlow {
			calls = &k.slowCalls
		}
		calls.add(state.dueTime, state, func() { k.runCheck(chk, state) })
		// Renew a status that would expire before the probe runs; see statusValidIntervals.
		if chk.aliveLease != 0 && now.Sub(state.ended) >= 2*chk.Every {
			k.writes.add(state.dueTime, state, func() { k.renewStatus(chk, state) })
		}

	case chk.Alias != nil && !now.Before(state.dueTime):
		if status, output := chk.Alias.statusFrom(health); status != chk.Status || chk.Output == "" {
			k.writes.add(state.dueTime, state, func() { k.updateAlias(chk, state, status, output) })
		}
	}
}

// deregister removes the service of a check, if the check is still critical.
func (k *checkRunner) deregister(chk *directoryCheck, state *checkState) {
	k.mu.Lock()
	// Restart the countdown, as a backoff in case this attempt fails.
	state.criticalSince = time.Now()
	k.mu.Unlock()

	login, ok := k.authorize(chk, state)
	if !ok {
		return
	}

	key := k.keyLayout.recordKey(chk.recordPath)
	subtree := k.keyLayout.subtreeSpan(chk.recordPath)
	k.log.Info("removing a service that has been critical for too long",
		"service", chk.service, "id", chk.id, "host", chk.nodeName, "check", chk.checkID)
	k.writeAs(login, chk, func(ctx context.Context, kvc *client.Client) (uint64, error) {
		res, err := kvc.Txn(ctx, client.Txn{
			If: []client.Compare{
				client.IfModRevision(key, client.Equal, chk.recordRevision),
				client.IfLease(key+aliveSuffix, client.Equal, 0),
			},
			Then: []client.Op{client.OpDeleteRange(client.From(subtree.from), client.To(subtree.to))},
		})
		return res.Revision, err
	})
}

// authorize returns the login that the runner uses on behalf of a check. ok is false if the check's owner cannot be
// verified; see loginFor.
func (k *checkRunner) authorize(chk *directoryCheck, state *checkState) (login gateway.Login, ok bool) {
	ctx, cancel := context.WithTimeout(k.ctx, writeTimeout)
	defer cancel()
	login, ok, err := k.loginFor(ctx, chk)

	k.mu.Lock()
	defer k.mu.Unlock()
	if !ok && !state.rejectionLogged && k.ctx.Err() == nil {
		k.log.Warn("skipping a health check whose owner cannot be verified: register it again through a node with a certificate",
			"service", chk.service, "id", chk.id, "host", chk.nodeName, "check", chk.checkID, "error", err)
	}
	state.rejectionLogged = !ok
	return login, ok
}

// writeAs calls write with the client for a login, and logs any error.
func (k *checkRunner) writeAs(
	login gateway.Login, chk *directoryCheck, write func(ctx context.Context, kvc *client.Client) (revision uint64, err error),
) {
	kvc, release, err := k.clients.Acquire(login)
	if err == nil {
		defer release(false /* rejected */)
		ctx, cancel := context.WithTimeout(k.ctx, writeTimeout)
		defer cancel()
		var revision uint64
		revision, err = write(ctx, kvc)
		k.recordWrite(revision)
	}
	if err != nil && k.ctx.Err() == nil {
		k.log.Warn("failed to store the status of a health check",
			"service", chk.service, "id", chk.id, "host", chk.nodeName, "check", chk.checkID, "error", err)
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
	defer release(false /* rejected */)

	kv, err := kvc.Get(ctx, string(k.keyLayout)+kvdpb.MirrorCursorKey)
	if err != nil {
		return errors.Is(err, client.ErrNotFound)
	}
	var cursor struct{ State string }
	if err := json.Unmarshal(kv.Value, &cursor); err != nil {
		return false
	}
	return cursor.State == kvdpb.MirrorPromotedState
}
