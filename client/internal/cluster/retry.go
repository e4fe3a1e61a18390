package cluster

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Retry timing.
const (
	// The backoff between attempts doubles from minPause to maxPause.
	minPause = 5 * time.Millisecond
	maxPause = 250 * time.Millisecond
	// maxTimeoutDoublings limits how many times the attempt timeout doubles.
	maxTimeoutDoublings = 2
)

// Retry holds the retry state of one operation on one shard. After each failed attempt, it decides whether, where and when
// to try again.
//
// An operation loops over Route, an attempt, and BackOff. BackOff does not return the next target. It updates the shard's
// routing state, which all operations share and the next Route reads. The common cases are:
//
//	failure                        next target                              when
//	not leader, names the leader   that node                                immediately, unless redirects repeat
//	not leader, names none         the next replica                         after a backoff
//	timeout                        the next replica                         immediately
//	connection failed              the next replica                         after a backoff
//	overloaded, key locked         the same replica                         after a backoff
//	wrong shard                    the slot's new owner (see slotmove.go)   see misroutedPause
//
// Retry also remembers whether any attempt may have been executed. If a write times out and its retry is rejected as
// overloaded, the first attempt may still commit, so giving up then yields an unknown outcome (see finalError).
type Retry struct {
	cluster      *Cluster
	ClusterEra   uint32          // Cluster.Era when the operation began
	Ctx          context.Context //nolint:containedctx // context of the operation
	Deadline     time.Time       // Ctx's deadline, or else Config.Timeout after began
	began        time.Time
	attemptBegan time.Time // when the latest attempt began; zero during the first one
	longestWait  nodeWait

	call          *call // nil if the operation does not use a call
	forWholeShard bool  // the operation targets a specific shard rather than a slot's owner
	waitsItsTurn  bool  // see QueueAtLeader
	AllowStale    bool  // any replica may serve the read
	// PreferReplica is set for reads at a revision. The replica that Config.ReadFrom prefers is tried before the leader.
	PreferReplica bool
	// SkipPreferred is set once the replica that Config.ReadFrom prefers has rejected the operation, so that all replicas are
	// tried in turn.
	SkipPreferred    bool
	NoConnectTimeout bool // Config.ConnectTimeout does not apply, as with watches and waits for locks

	attempts                int
	attemptsWithoutResponse int
	redirectsInRow          int
	skippedBacklogs         int           // see maySkipBacklog
	redirectedTo            *Node         // target of the latest redirect
	justPaused              bool          // the latest attempt followed a backoff
	outageTime              time.Duration // total time for which the shard has been unavailable
	backoff                 time.Duration

	slot           uint16 // valid if forSlotOwner is set
	forSlotOwner   bool
	misroutedCount int       // number of wrong-shard rejections; reset by Restart
	misroutedSince time.Time // time of the first such rejection
	restartEpoch   uint64    // epoch of the map at the last Restart; 0 after RecordProgress

	maybeExecuted bool         // some attempt of the write may have been executed
	isAbandoned   bool         // call belongs to a node; see callAbandoned
	LastErr       error        // error of the latest attempt
	lastReason    kvdpb.Reason // reason for LastErr, if a node returned it
}

// Deadline returns the deadline of an operation that starts now: the context's deadline, or else Config.Timeout from now.
func (c *Cluster) Deadline(ctx context.Context) time.Time {
	deadline, ok := ctx.Deadline()
	if !ok {
		deadline = time.Now().Add(c.cfg.Timeout)
	}
	return deadline
}

// NewRetry returns the Retry of an operation that begins now.
func (c *Cluster) NewRetry(ctx context.Context) *Retry {
	return c.NewRetryUntil(ctx, c.Deadline(ctx))
}

func (r *Retry) setCall(cl *call) {
	r.call = cl
	r.ClusterEra = cl.clusterEra
	r.AllowStale = cl.allowStale
	r.PreferReplica = cl.preferReplica
}

// NewRetryUntil is NewRetry for an operation with a deadline of its own.
func (c *Cluster) NewRetryUntil(ctx context.Context, deadline time.Time) *Retry {
	return &Retry{
		cluster:    c,
		ClusterEra: c.Era(),
		Ctx:        c.WithUser(ctx),
		Deadline:   deadline,
		began:      time.Now(),
	}
}

// attemptTimeout returns the timeout of the next attempt.
func (r *Retry) attemptTimeout() time.Duration {
	t := r.cluster.cfg.AttemptTimeout
	if r.attemptsWithoutResponse < maxTimeoutDoublings {
		return t << r.attemptsWithoutResponse
	}
	return t << maxTimeoutDoublings
}

// MaxAttemptTimeout returns the attempt timeout after all doublings.
func (c *Cluster) MaxAttemptTimeout() time.Duration {
	return c.cfg.AttemptTimeout << maxTimeoutDoublings
}

// TimeLeft returns the time until the deadline of the operation.
func (r *Retry) TimeLeft() time.Duration { return time.Until(r.Deadline) }

// AttemptContext returns the context for a single attempt.
func (r *Retry) AttemptContext() (context.Context, context.CancelFunc) {
	d := time.Now().Add(r.attemptTimeout())
	if r.Deadline.Before(d) {
		d = r.Deadline
	}
	return context.WithDeadline(r.Ctx, d)
}

// nodeWait describes the node that an operation waited longest for. It appears in deadline errors.
type nodeWait struct {
	total        time.Duration // over consecutive attempts at the node
	shard        uint32
	node         *Node
	stale        bool // the node need not lead the shard
	unresponsive bool
}

// recordWait updates longestWait after a failed attempt at rep, and returns how long the attempt took.
func (r *Retry) recordWait(sh *Shard, rep *Replica) (took time.Duration) {
	took = time.Since(r.began)
	if !r.attemptBegan.IsZero() {
		took = time.Since(r.attemptBegan)
	}

	total := took
	if r.longestWait.node == rep.Node {
		total += r.longestWait.total
	}
	if total >= r.longestWait.total {
		r.longestWait = nodeWait{
			total:        total,
			shard:        sh.ID,
			node:         rep.Node,
			stale:        r.AllowStale || r.PreferReplica,
			unresponsive: rep.Node.avoided(),
		}
	}
	return took
}

func (w *nodeWait) String() string {
	text := fmt.Sprintf("waited %v for node %s", w.total.Round(time.Millisecond), w.node.id)
	switch {
	case w.unresponsive:
		return fmt.Sprintf("%s of shard %d, which is not responding", text, w.shard)
	case w.stale:
		return fmt.Sprintf("%s of shard %d", text, w.shard)
	default:
		return fmt.Sprintf("%s, the leader of shard %d", text, w.shard)
	}
}

// BackOff handles a failed attempt on rep. It returns nil once the next attempt is due, or the operation's error if it
// should not be retried.
func (r *Retry) BackOff(sh *Shard, rep *Replica, o Outcome) error {
	elapsed := r.recordWait(sh, rep)
	var wait time.Duration
	var err error
	if r.PreferReplica {
		r.fallBackToLeader(rep, o)
	} else {
		wait, err = r.PlanRetry(sh, rep, o)
	}
	if err != nil {
		return err
	}
	if r.isLastAttempt(o, elapsed) {
		return r.TimeoutError()
	}

	if o.isOutage() && !r.NoConnectTimeout {
		wait = r.outagePause(o, elapsed, wait)
	}
	if wait > 0 && r.NoConnectTimeout {
		if waited := r.awaitTurn(sh, o); waited {
			wait = 0
		}
	}
	if wait > 0 {
		wait = min(wait, time.Until(r.Deadline))
		if wait > 0 && notify.Pause(r.Ctx, wait) != nil {
			return r.TimeoutError()
		}
	}

	expired := r.Ctx.Err() != nil || !time.Now().Before(r.Deadline)
	if expired || r.isLastAttempt(o, elapsed) {
		return r.TimeoutError()
	}
	if r.cluster.lifetime.Err() != nil {
		return ErrClosed
	}

	r.attemptBegan = time.Now()
	if r.NoConnectTimeout {
		return nil
	}
	return r.cluster.failFast(r.began)
}

// outagePause returns the backoff after an attempt found the shard unavailable. It exceeds planned during long outages.
func (r *Retry) outagePause(o Outcome, took, planned time.Duration) (pause time.Duration) {
	// An attempt that reached no node caused no load, so the next replica can be tried without another backoff.
	costless := r.justPaused && errors.Is(o.Err, ErrNotSent)
	if planned > 0 && !costless {
		scaled := min(r.outageTime/waitDivisor, r.cluster.cfg.AttemptTimeout)
		pause = max(planned, backoff.Jitter(scaled))
	}

	r.outageTime += took + pause
	r.justPaused = pause > 0
	return pause
}

// isLastAttempt reports whether too little time remains for another attempt, given the last attempt's outcome and
// duration.
func (r *Retry) isLastAttempt(o Outcome, took time.Duration) bool {
	left := r.TimeLeft()
	isWrite := r.call != nil && r.call.isWrite()
	switch {
	case left > responseMargin:
		return false
	case o.Decision == MaybeExecuted:
		return took > 8*left // the node had as much time as possible, and another attempt would need as much again
	case isWrite && o.Decision == RetryLater && o.NodeErr != nil:
		// The write was not executed, but its outcome would become unknown if another attempt got no response.
		return took > left
	default:
		return false
	}
}

// fallBackToLeader sends the next attempt to the leader, because the preferred replica did not serve the read.
func (r *Retry) fallBackToLeader(rep *Replica, o Outcome) {
	r.attempts++
	r.LastErr = o.Err
	r.PreferReplica = false
	if r.call != nil {
		r.call.preferReplica = false
	}
	if o.NodeErr == nil { // no response
		rep.Node.reads.suspend()
	}
}

// reroute chooses the replica for the next attempt, and returns how long to wait before it.
func (r *Retry) reroute(sh *Shard, rep *Replica, o Outcome) time.Duration {
	c := r.cluster
	if o.Decision == Redirect {
		return r.followRedirect(sh, rep, o)
	}

	r.redirectsInRow = 0
	if o.Decision == RetryWithNewMap {
		c.requestRefresh()
		if r.AllowStale { // the replica may have an old map
			sh.nextReadIndex.Add(1)
		}
		return r.misroutedPause()
	}

	// Switch back to the owner in the map, since the slot may not have moved.
	if r.targetsOtherOwner() {
		r.misroutedCount++
	}
	switch {
	case o.NodeErr == nil: // no response: refresh the map while other replicas are tried
		r.attemptsWithoutResponse++
		if r.AllowStale {
			rep.Node.reads.suspend()
		}
		c.skipReplica(sh, rep)
		if errors.Is(o.Err, ErrNoResponse) {
			return 0 // the attempt has waited long enough
		}

	case o.NodeErr.Reason == kvdpb.Reason_REASON_ROLLED_BACK:
		c.reportRollback(sh.ClusterEra, o.Err)

	case o.NodeErr.Reason == kvdpb.Reason_REASON_OTHER_CLUSTER:
		c.cfg.Logger.Warn("a node rejected an operation because it now belongs to another cluster; refreshing the cluster map",
			"node", rep.Node.id, "addr", rep.Node.addr, "error", o.Err)
		rep.Node.resetConnection() // a new link checks to which cluster the node belongs
		c.skipReplica(sh, rep)

	case o.NodeErr.Reason == kvdpb.Reason_REASON_OVERLOADED,
		o.NodeErr.Reason == kvdpb.Reason_REASON_REVISION_AHEAD,
		o.NodeErr.Reason == kvdpb.Reason_REASON_LOCKED:
		// Retry on the same replica.

	case o.Decision == Expired:
		c.requestRefresh() // the next identity needs a newer first revision

	default:
		c.skipReplica(sh, rep)
	}

	if hint := time.Duration(o.NodeErr.GetRetryAfterMs()) * time.Millisecond; hint > 0 {
		return backoff.Jitter(hint) + r.NextPause()
	}
	return r.NextPause()
}

// followRedirect is reroute for a replica that is not the leader. Repeated redirects back off, because nodes may name each
// other during an election.
func (r *Retry) followRedirect(sh *Shard, rep *Replica, o Outcome) time.Duration {
	r.redirectsInRow++
	leader := r.cluster.LeaderFromError(o.NodeErr)
	if leader == nil || leader == rep.Node {
		sh.forgetLeader(rep)
		r.cluster.requestRefresh()
		return r.NextPause()
	}

	sh.setLeader(leader)
	leaderChanged := r.justPaused && leader != r.redirectedTo
	r.redirectedTo = leader
	if r.redirectsInRow == 1 || leaderChanged {
		return 0
	}
	return r.NextPause()
}

// skipReplica moves the shard's leader requests and stale reads on to the next replica, and requests a refresh.
func (c *Cluster) skipReplica(sh *Shard, rep *Replica) {
	sh.forgetLeader(rep)
	sh.nextReadIndex.Add(1)
	c.requestRefresh()
}

// PlanRetry handles a failed attempt at rep like BackOff, but returns how long to wait instead of waiting.
func (r *Retry) PlanRetry(sh *Shard, rep *Replica, o Outcome) (wait time.Duration, err error) {
	r.attempts++
	r.LastErr = o.Err
	r.lastReason = o.NodeErr.GetReason()
	if r.lastReason == kvdpb.Reason_REASON_WRONG_SHARD {
		rep.Node.observeEpoch(o.NodeErr.Epoch)
	}

	switch o.Decision {
	case Final, MaybeExecutedFinal:
		r.maybeExecuted = r.maybeExecuted || o.Decision == MaybeExecutedFinal
		return 0, o.Err
	case MaybeExecuted:
		r.maybeExecuted = true
	case RetryWithNewMap:
		if r.forWholeShard && r.lastReason == kvdpb.Reason_REASON_WRONG_SHARD {
			r.cluster.requestRefresh()
			sh.nextReadIndex.Add(1) // the response may have come from a lagging replica
			return 0, fmt.Errorf("%w: %w", ErrSlotsMoved, o.Err)
		}
	}
	return r.reroute(sh, rep, o), nil
}

// Restart waits until a multi-key operation that failed with ErrSlotsMoved can start over. It returns the operation's
// error if no time is left. If the context has no deadline, each new map and each RecordProgress grants another
// Config.Timeout.
func (r *Retry) Restart(moved error) error {
	r.LastErr = moved
	epoch := r.cluster.epoch()
	if epoch != r.restartEpoch {
		r.restartEpoch = epoch
		r.backoff = 0
		r.misroutedCount = 0
		if !r.NoConnectTimeout {
			r.Deadline = r.cluster.Deadline(r.Ctx)
		}
	}

	r.cluster.requestRefresh()
	wait := r.misroutedPause()
	if !r.forSlotOwner { // only a newer map helps, or another replica
		wait = r.NextPause()
	}
	_ = r.cluster.pauseForMap(r.Ctx, epoch, min(wait, r.TimeLeft()))

	if r.Ctx.Err() != nil || r.TimeLeft() <= 0 {
		return r.TimeoutError()
	}
	switch {
	case r.cluster.lifetime.Err() != nil:
		return ErrClosed
	case r.cluster.Era() != r.ClusterEra:
		return ErrClusterReplaced
	}
	return nil
}

// RecordProgress records that the operation has done a part of its work since the last Restart. So the next Restart gives
// it a new Config.Timeout even if the map has not changed since, because one map may announce several moves of slots.
func (r *Retry) RecordProgress() { r.restartEpoch = 0 }

// NextPause returns the next exponential backoff. Half of it is jitter.
func (r *Retry) NextPause() time.Duration {
	r.backoff = backoff.Policy{Min: minPause, Max: maxPause}.Next(r.backoff)
	return backoff.Jitter(r.backoff)
}

// TimeoutError returns the error of an operation that has run out of time.
func (r *Retry) TimeoutError() error {
	err := r.Ctx.Err()
	if err == nil {
		err = context.DeadlineExceeded
	}
	slowest := ""
	if r.longestWait.total >= r.cluster.cfg.AttemptTimeout/2 {
		slowest = r.longestWait.String()
	}
	return &DeadlineError{CtxErr: err, Slowest: slowest, LastErr: r.LastErr}
}

// TimeoutErrorAt is TimeoutError for an operation that has run out of time during an attempt at rep.
func (r *Retry) TimeoutErrorAt(sh *Shard, rep *Replica) error {
	r.recordWait(sh, rep)
	return r.TimeoutError()
}

// LeaderFromError returns the leader named in a NOT_LEADER error, or nil if that node is not in the map.
func (c *Cluster) LeaderFromError(e *kvdpb.Error) *Node {
	if e.GetLeader() == "" {
		return nil
	}
	t := c.table.Load()
	if t == nil {
		return nil
	}

	n := t.Nodes[e.Leader]
	addrChanged := n != nil && e.LeaderAddr != "" && n.mapAddr != e.LeaderAddr
	if n == nil || addrChanged {
		c.requestRefresh() // the client's map is outdated
		return nil
	}
	return n
}
