package cluster

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// outageQueue holds the watches and lock waits that are blocked on an unavailable shard. They have no deadline and may be
// numerous, so only one retries per interval. If no attempt fails during an interval, the shard may have recovered, and
// all of them retry.
type outageQueue struct {
	mu      sync.Mutex // guards the fields below
	waiters []func()   // bounded by the number of watches and lock waits
	ticking bool       // tick is scheduled
	failed  bool       // an attempt has failed since the last tick
}

// recordFailure records that an attempt has found the shard unavailable.
func (q *outageQueue) recordFailure() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.failed = true
}

// add queues a waiter. wake is called once, when it is its turn, and must not block.
func (q *outageQueue) add(wake func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.waiters = append(q.waiters, wake)
	if !q.ticking {
		q.ticking = true
		time.AfterFunc(backoff.Jitter(maxPause), q.tick)
	}
}

// tick wakes one waiter if the outage persists, and all waiters otherwise.
func (q *outageQueue) tick() {
	q.mu.Lock()
	woken := q.waiters
	if q.failed && len(woken) > 1 {
		woken, q.waiters = woken[:1], woken[1:]
		time.AfterFunc(backoff.Jitter(maxPause), q.tick)
	} else {
		q.waiters = nil
		q.ticking = false
	}
	q.failed = false
	q.mu.Unlock()

	for _, wake := range woken {
		wake()
	}
}

// isOutage reports whether the attempt has failed for a reason that applies to all operations on its shard.
func (o Outcome) isOutage() bool {
	switch o.NodeErr.GetReason() {
	case kvdpb.Reason_REASON_NOT_LEADER, kvdpb.Reason_REASON_UNAVAILABLE,
		kvdpb.Reason_REASON_STOPPING, kvdpb.Reason_REASON_DISK_FAILED:
		return true
	}
	return o.NodeErr == nil
}

// QueueForOutage throttles the retries of operations without a deadline. If the shard has been unavailable for a while, it
// returns true and later calls wake when it is time to retry. Otherwise the caller should back off as usual.
func (r *Retry) QueueForOutage(sh *Shard, o Outcome, wake func()) bool {
	if !o.isOutage() {
		return false
	}
	sh.outage.recordFailure()
	r.cluster.outageLog.RecordNoLeader(sh.ID)
	if r.backoff < maxPause {
		return false
	}
	sh.outage.add(wake)
	return true
}

// awaitTurn is a blocking QueueForOutage. It also returns when the operation's context is done.
func (r *Retry) awaitTurn(sh *Shard, o Outcome) (waited bool) {
	turn := make(chan struct{})
	if !r.QueueForOutage(sh, o, func() { close(turn) }) {
		return false
	}
	select {
	case <-turn:
	case <-r.Ctx.Done():
	}
	return true
}

// AwaitLeader is QueryLeader for the start of a watch. It lasts until ctx is done, and takes turns during an outage (see outageQueue).
func (c *Cluster) AwaitLeader(ctx context.Context, sh *Shard, rpc leaderCall) error {
	const endless = 100 * 365 * 24 * time.Hour
	r := c.NewRetryUntil(ctx, time.Now().Add(endless))
	r.NoConnectTimeout = true
	return r.queryLeader(sh, rpc)
}
