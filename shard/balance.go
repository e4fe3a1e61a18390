package shard

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	// methodLogEnd queries the end of a replica's log. The request is the shard (4 bytes), the response is the term
	// and the last index (8 bytes each), all big endian.
	methodLogEnd uint8 = 2

	balanceInterval = time.Second
	// minLeadershipDuration is how long a new leader waits before it may transfer leadership.
	minLeadershipDuration = 3 * time.Second
	// A node that takes a shard back and loses it again within repeatedLossWindow has a problem, even if it seems to be
	// alive. It then declines the shard for a while: see declineBackoff.
	repeatedLossWindow = 10 * time.Minute
	// logEndTimeout is short, because a node that responds slowly should not lead.
	logEndTimeout = 300 * time.Millisecond
)

var (
	// balanceBackoff is the delay after a failed leadership transfer.
	balanceBackoff = backoff.Policy{Min: minLeadershipDuration, Max: 5 * time.Minute}
	// declineBackoff is how long a node declines a shard that it keeps losing.
	declineBackoff = backoff.Policy{Min: 30 * time.Second, Max: 10 * time.Minute}
)

// balancer spreads leadership across the nodes. The cluster map assigns each shard a preferred leader, so that all nodes
// have about the same load. Any other leader transfers leadership as soon as the preferred one is alive and has caught up.
//
// A transfer blocks writes while it runs, so both sides check first:
//
//  1. The leader, once it has led for minLeadershipDuration, queries the end of the preferred node's log.
//  2. That node responds with an error if it declines to lead: see declineReasons and repeatedLossWindow.
//  3. If the node is in the same term and has caught up, the leader checkpoints its timers and starts the transfer.
//
// After a failure in any step, the leader backs off for that shard.
type balancer struct {
	declineLead *declineReasons
	node        string
	replicas    *replicas
	clusterMap  *mapView
	queryLogEnd func(ctx context.Context, node string, shard uint32) (term, last uint64, err error)
	alive       func(node string) bool
	logger      *slog.Logger

	nextAttemptAt map[uint32]time.Time     // next attempt of each shard; used by run only
	backoff       map[uint32]time.Duration // used by run only

	mu     sync.Mutex // guards losses
	losses map[uint32]leadershipLoss
}

// leadershipLoss records when this node last lost the leadership of a shard.
type leadershipLoss struct {
	leads  bool          // the node leads the shard again
	lostAt time.Time     // zero if it was never lost
	pause  time.Duration // how long the node then declines the shard
}

func newBalancer(n *Node) *balancer {
	return &balancer{
		declineLead:   &n.declineLead,
		node:          n.cfg.Node,
		replicas:      &n.replicas,
		clusterMap:    n.clusterMap,
		queryLogEnd:   n.queryLogEnd,
		alive:         n.alive,
		logger:        n.logger,
		nextAttemptAt: make(map[uint32]time.Time),
		backoff:       make(map[uint32]time.Duration),
		losses:        make(map[uint32]leadershipLoss),
	}
}

// recordLosses detects the leaderships lost since the last call, and backs off after a repeated loss.
func (b *balancer) recordLosses(now time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, r := range b.replicas.all() {
		l := b.losses[r.ID()]
		leads := r.IsLeader()
		if leads == l.leads {
			continue
		}

		if !leads {
			repeated := !l.lostAt.IsZero() && now.Sub(l.lostAt) <= repeatedLossWindow
			l.lostAt = now
			if repeated {
				l.pause = declineBackoff.Next(l.pause)
				b.logger.Warn("lost leadership again shortly after regaining it; backing off", "shard", r.ID(), "for", l.pause)
			} else {
				l.pause = 0
			}
		}
		l.leads = leads
		b.losses[r.ID()] = l
	}
}

// recordHandOver records a voluntary leadership transfer, so that it is not mistaken for a loss.
func (b *balancer) recordHandOver(shard uint32) {
	b.mu.Lock()
	defer b.mu.Unlock()
	l := b.losses[shard]
	l.leads = false
	b.losses[shard] = l
}

// checkRepeatedLoss returns an error while this node declines a shard because it has lost it repeatedly.
func (b *balancer) checkRepeatedLoss(shard uint32) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	l := b.losses[shard]
	if left := l.pause - time.Since(l.lostAt); left > 0 && !l.leads {
		return fmt.Errorf("node %s has repeatedly lost leadership of shard %d and will take it back in %v",
			b.node, shard, left.Round(time.Second))
	}
	return nil
}

// run transfers the leadership of shards that other nodes should lead, until ctx is done.
func (b *balancer) run(ctx context.Context) {
	tick := time.NewTicker(balanceInterval)
	defer tick.Stop()

	wasDraining := false
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}

		b.recordLosses(time.Now())
		m, _ := b.clusterMap.Get()
		draining := isDraining(m, b.node)
		// The backoffs applied to the preferred leaders, and now any node may lead.
		if draining && !wasDraining {
			clear(b.nextAttemptAt)
			clear(b.backoff)
		}
		wasDraining = draining
		b.declineLead.set(declineDraining, draining)

		for _, r := range b.replicas.all() {
			if candidates := b.successors(m, r.ID(), draining); len(candidates) > 0 {
				b.tryTransfer(ctx, r, candidates)
			}
		}
	}
}

// isDraining reports whether an operator has drained or removed a node, so that it should not lead.
func isDraining(m *Map, node string) bool {
	return slices.ContainsFunc(m.Wishes, func(w *kvdpb.Wish) bool {
		return w.Node == node && w.State != kvdpb.Wish_STATE_UNSPECIFIED
	})
}

// successors returns the live nodes that should lead a shard instead of this one, best first. Usually that is only the
// preferred leader. If this node is draining, it returns all others, because the preferred one may decline.
func (b *balancer) successors(m *Map, shard uint32, draining bool) []string {
	nodes := slices.DeleteFunc(slices.Clone(m.Replicas(shard)), func(node string) bool { return isDraining(m, node) })
	if !draining {
		nodes = nodes[:min(len(nodes), 1)]
	}
	return slices.DeleteFunc(nodes, func(node string) bool { return node == b.node || !b.alive(node) })
}

// tryTransfer transfers leadership to the first candidate that can accept it, unless a transfer has failed recently.
func (b *balancer) tryTransfer(ctx context.Context, r *Replica, candidates []string) {
	l := r.Leadership()
	if l == nil || time.Since(l.Began()) < minLeadershipDuration {
		return
	}
	if time.Now().Before(b.nextAttemptAt[r.ID()]) {
		return
	}

	var errs error
	for _, node := range candidates {
		err := b.transferTo(ctx, r, node)
		if err == nil {
			delete(b.backoff, r.ID())
			b.recordHandOver(r.ID())
			return
		}
		errs = errors.Join(errs, err)
	}
	if ctx.Err() != nil {
		return
	}

	b.backoff[r.ID()] = balanceBackoff.Next(b.backoff[r.ID()])
	b.nextAttemptAt[r.ID()] = time.Now().Add(b.backoff[r.ID()])
	b.logger.Info("preferred leader cannot take over yet", "shard", r.ID(), "preferred", candidates[0],
		"next", b.backoff[r.ID()], "error", errs)
}

// transferTo transfers leadership to the preferred leader. It returns an error if that node cannot lead yet.
func (b *balancer) transferTo(ctx context.Context, r *Replica, preferred string) error {
	term, last, err := b.queryLogEnd(ctx, preferred, r.ID()) // fails if that node declines leadership
	if err != nil {
		return err
	}
	if ours := r.Group().Status(); term != ours.Term || !r.IsCaughtUp(last) {
		return fmt.Errorf("the replica is at term %d, index %d; the leader is at term %d, index %d",
			term, last, ours.Term, ours.LastIndex)
	}
	r.CheckpointTimers(ctx)
	return r.Group().TransferToNode(ctx, preferred)
}

// queryLogEnd returns the end of a replica's log on another node.
func (n *Node) queryLogEnd(ctx context.Context, node string, shard uint32) (term, last uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, logEndTimeout)
	defer cancel()
	resp, err := n.transport.Call(ctx, node, methodLogEnd, binary.BigEndian.AppendUint32(nil, shard))
	if err != nil {
		return 0, 0, err
	}
	if len(resp) != 16 {
		return 0, 0, fmt.Errorf("node %s sent a malformed progress report (%d bytes)", node, len(resp))
	}
	return binary.BigEndian.Uint64(resp), binary.BigEndian.Uint64(resp[8:]), nil
}

// serveLogEnd handles methodLogEnd.
func (b *balancer) serveLogEnd(_ context.Context, _ string, req []byte) ([]byte, error) {
	if reason := b.declineLead.describe(); reason != "" {
		return nil, fmt.Errorf("leadership declined: %s", reason)
	}
	if len(req) != 4 {
		return nil, fmt.Errorf("malformed progress request (%d bytes)", len(req))
	}

	r, ok := b.replicas.get(binary.BigEndian.Uint32(req))
	if !ok {
		return nil, ErrUnknownShard
	}
	if !r.Store().Verified() {
		return nil, errors.New("leadership declined: the data file is not verified yet")
	}
	if err := b.checkRepeatedLoss(r.ID()); err != nil {
		return nil, err
	}

	group := r.Group().Status()
	resp := binary.BigEndian.AppendUint64(nil, group.Term)
	return binary.BigEndian.AppendUint64(resp, group.LastIndex), nil
}

// declineReasons is the set of reasons for which a node declines leadership. It still accepts a shard that no other
// node can lead.
type declineReasons struct{ reasons atomic.Uint32 }

// Reasons to decline leadership.
const (
	declineStopping uint32 = 1 << iota // the node is about to be closed
	declineDiskFull
	declineDiskSlow
	declineDraining // an operator drains or removes the node
)

// set adds or removes a reason.
func (r *declineReasons) set(reason uint32, active bool) {
	if active {
		r.reasons.Or(reason)
	} else {
		r.reasons.And(^reason)
	}
}

// has reports whether a reason is active.
func (r *declineReasons) has(reason uint32) bool { return r.reasons.Load()&reason != 0 }

// any reports whether there is a reason.
func (r *declineReasons) any() bool { return r.reasons.Load() != 0 }

// describe returns a description of the most important reason, or "" if there is none.
func (r *declineReasons) describe() string {
	reasons := r.reasons.Load()
	switch {
	case reasons&declineStopping != 0:
		return "the node is stopping"
	case reasons&declineDiskFull != 0:
		return "the disk is full"
	case reasons&declineDiskSlow != 0:
		return "the disk is slow"
	case reasons&declineDraining != 0:
		return "the node is being drained"
	}
	return ""
}
