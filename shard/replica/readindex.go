package replica

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/shard/consensus"
)

// readIndex proves leadership for linearizable reads, by consensus.Leadership.Prove. Concurrent reads share a proof:
// while one round is under way, all new reads wait for the next. A read must not join the round under way, because that
// may have started before a write that the read has to see.
type readIndex struct {
	replica *Replica
	wake    chan struct{}

	mu        sync.Mutex // guards what follows
	next      *readRound // the next round, or nil if no read is waiting
	provedAt  time.Time  // latest time at which this replica led; everything acknowledged by then is applied here
	closedErr error      // set by close; fails all later rounds
}

// readRound is one proof of leadership, for the reads that arrived before it started.
type readRound struct {
	done chan struct{} // closed when err is set
	err  error

	follower consensus.Follower // the follower that completed the quorum
}

func newReadIndex(r *Replica) *readIndex {
	return &readIndex{replica: r, wake: make(chan struct{}, 1)}
}

// joinNextRound returns the next round. After close it returns one that has failed.
func (ri *readIndex) joinNextRound() *readRound {
	ri.mu.Lock()
	defer ri.mu.Unlock()
	if ri.closedErr != nil {
		round := &readRound{done: make(chan struct{}), err: ri.closedErr}
		close(round.done)
		return round
	}
	if ri.next == nil {
		ri.next = &readRound{done: make(chan struct{})}
	}
	notify.Wake(ri.wake)
	return ri.next
}

// close makes the next round and all later ones fail.
func (ri *readIndex) close(cause error) {
	ri.mu.Lock()
	defer ri.mu.Unlock()
	ri.closedErr = cause
	if round := ri.next; round != nil {
		round.err = cause
		ri.next = nil
		close(round.done)
	}
}

// linearize returns nil once reads of the store see every write that was acknowledged anywhere before the call
// (ARCHITECTURE, invariant 6).
func (ri *readIndex) linearize(ctx context.Context) error {
	if !ri.replica.group.Leading() {
		return ri.replica.NotLeader()
	}

	defer CallOf(ctx).beginStep(StepFollowers)()
	round := ri.joinNextRound()
	select {
	case <-round.done:
		CallOf(ctx).follower.Store(&round.follower)
		return round.err
	case <-ctx.Done():
		return fmt.Errorf("confirm leadership: %w", context.Cause(ctx))
	case <-ri.replica.stopWaiting:
		return ri.replica.NotLeader()
	}
}

// run runs one round after another until ctx ends.
func (ri *readIndex) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			ri.close(ri.replica.NotLeader())
			return
		case <-ri.wake:
		}

		ri.mu.Lock()
		round := ri.next
		ri.next = nil
		ri.mu.Unlock()
		if round == nil {
			continue
		}

		start := time.Now()
		round.err = ri.prove(ctx)
		if round.err != nil && ctx.Err() != nil {
			round.err = ri.replica.NotLeader() // the replica is closing, whatever the error is
		}

		if round.err == nil {
			round.follower = ri.replica.group.ProvingFollower()
			ri.setProved(start)
			ri.replica.metrics.readSeconds.Observe(time.Since(start).Seconds())
		} else {
			ri.replica.metrics.readFailures.Inc()
		}
		close(round.done)
	}
}

// prove proves leadership once. It fails with consensus.ErrNoQuorum after two election timeouts.
func (ri *readIndex) prove(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, 2*ri.replica.cfg.Timing.Election, consensus.ErrNoQuorum)
	defer cancel()
	l, err := ri.replica.awaitLeadership(ctx)
	if err != nil {
		return err
	}
	return l.Prove(ctx)
}

// sinceProof returns how long ago leadership was last proved; ok is false if it never was. If that is long ago, a
// leader starts a new round in the background.
func (ri *readIndex) sinceProof() (age time.Duration, ok bool) {
	ri.mu.Lock()
	provedAt := ri.provedAt
	ri.mu.Unlock()

	if ri.replica.group.Leading() && time.Since(provedAt) > ri.replica.cfg.Timing.Heartbeat/10 {
		ri.joinNextRound()
		// Heartbeats prove leadership too, and a sole voter needs no proof. A leader applies each entry before it
		// acknowledges it.
		if led, _ := ri.replica.group.LastLedAt(); led.After(provedAt) {
			provedAt = led
		}
	}
	return time.Since(provedAt), !provedAt.IsZero()
}

// setProved records that this replica led at provedAt, and that everything acknowledged until then is applied here.
func (ri *readIndex) setProved(provedAt time.Time) {
	ri.mu.Lock()
	defer ri.mu.Unlock()
	if provedAt.After(ri.provedAt) {
		ri.provedAt = provedAt
		ri.replica.staleness.recordLeaderProof(provedAt)
	}
}
