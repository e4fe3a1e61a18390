package shard

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/shard/member"
	"github.com/kvd-io/kvd/shard/raftlog"
)

// logScrubPauseFactor is the pause after each file of the log, as a multiple of the time that its verification took.
const logScrubPauseFactor = 8

// logScrubber finds corruption in the Raft log of a running node. That node has forgotten nothing yet, because its votes and the
// extent of its logs are in memory. So it keeps serving until the cluster can do without it, and only then stops with
// ErrRebuild. The next start finds the same corruption; see rebuild.go.
type logScrubber struct {
	node    *Node
	wake    chan struct{}
	leaving atomic.Bool // other nodes must not count on this one

	mu      sync.Mutex // guards the fields below
	found   error      // the corruption that the last verification has found, or nil
	waitsOn error      // why the node has not stopped for its rebuild, or nil
}

func newLogScrubber(n *Node) *logScrubber {
	return &logScrubber{node: n, wake: make(chan struct{}, 1)}
}

// run verifies the log once per Config.ScrubInterval, until ctx is done or the node has stopped.
func (s *logScrubber) run(ctx context.Context) {
	n := s.node
	tick := time.NewTicker(n.cfg.ScrubInterval)
	defer tick.Stop()

	var leave <-chan time.Time
	for n.Err() == nil {
		if leave == nil && s.corruption() != nil {
			// The jitter keeps two nodes from yielding to each other forever.
			leave = time.After(rebuildCheckInterval + rand.N(rebuildCheckInterval))
		}

		select {
		case <-ctx.Done():
			return
		case <-leave:
			leave = nil
			s.leaveIfDispensable(ctx)
			continue
		case <-s.wake:
			if s.corruption() != nil {
				continue
			}
		case <-tick.C:
		}

		if err := s.scrub(ctx, logScrubPauseFactor); err != nil && ctx.Err() == nil {
			n.logger.Warn("cannot scrub the Raft log", "error", err)
		}
	}
}

// scrubSoon starts a scrub, unless the log is known to be corrupt.
func (s *logScrubber) scrubSoon() { notify.Wake(s.wake) }

// scrub verifies the log, and records the result. An error means that it could not run. Corruption can also go away, because the
// log is truncated.
func (s *logScrubber) scrub(ctx context.Context, pauseFactor int64) error {
	if s.node.dir.identity.Load().Predecessor != nil {
		return nil
	}

	began := time.Now()
	err := s.node.logs.Scrub(func() error {
		err := notify.Pause(ctx, time.Duration(pauseFactor)*time.Since(began))
		began = time.Now()
		return err
	})
	if err != nil && !raftlog.IsCorruption(err) {
		return err
	}
	s.setCorruption(err)
	return nil
}

// CheckLog verifies the Raft log without pauses. If it is corrupt, the node rebuilds itself as soon as that is safe.
func (n *Node) CheckLog(ctx context.Context) error {
	if err := n.logScrubber.scrub(ctx, 0 /* pauseFactor */); err != nil {
		return fmt.Errorf("verify the Raft log: %w", err)
	}
	return n.logScrubber.problem()
}

func (s *logScrubber) setCorruption(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.found == nil && err != nil {
		s.node.logger.Error("the Raft log is corrupt; the node will rebuild itself as soon as that is safe", "error", err)
		s.waitsOn = nil
		notify.Wake(s.wake)
	}
	s.found = err
}

func (s *logScrubber) corruption() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.found
}

// problem is corruption, with what the node is waiting for.
func (s *logScrubber) problem() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.found == nil || s.waitsOn == nil {
		return s.found
	}
	return fmt.Errorf("%w. Do not restart this node, which keeps serving until it can rebuild itself: %w", s.found, s.waitsOn)
}

// leaveIfDispensable stops a node with a corrupt log, if the cluster can rebuild it.
func (s *logScrubber) leaveIfDispensable(ctx context.Context) {
	n := s.node
	// In this order: replacePredecessor clears the corruption before the predecessor.
	if n.dir.identity.Load().Predecessor != nil {
		return
	}
	cause := s.corruption()
	if cause == nil {
		return
	}

	err := n.checkDispensable(ctx)
	if err == nil {
		// Announce, and then check again. Of two nodes that do this concurrently, at least one sees the other.
		s.leaving.Store(true)
		err = n.checkDispensable(ctx)
	}
	if err != nil {
		s.leaving.Store(false)
		s.setWaitsOn(err)
		return
	}

	ctx, cancel := context.WithTimeout(ctx, handOverTimeout)
	defer cancel()
	if err := n.HandOverBeforeClose(ctx); err != nil {
		n.logger.Info("failed to transfer leadership", "error", err)
	}
	n.fail(cause)
}

func (s *logScrubber) setWaitsOn(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.waitsOn == nil || s.waitsOn.Error() != err.Error() {
		s.node.logger.Warn("the node cannot rebuild itself yet, and keeps serving; do not restart it", "error", err)
	}
	s.waitsOn = err
}

// checkDispensable returns why the cluster needs this node or would not rebuild it, and the next step. It protects only
// availability: the meta shard decides about the data when the node rejoins.
func (n *Node) checkDispensable(ctx context.Context) error {
	m := n.Map()
	switch {
	case n.IsRemoved() || slices.ContainsFunc(m.Wishes, func(w *kvdpb.Wish) bool { return w.Node == n.cfg.Node }):
		return fmt.Errorf("a drained or removed node gets no replicas: run `%s`", shell.Command("kvctl node keep", n.cfg.Node))
	case m.Policy.GetPaused():
		return errors.New("the placement of replicas is paused: run `kvctl plan resume`")
	case n.disk.hasLessThan(lowThresholdLater):
		return errors.New("a node that is low on disk space gets no replicas: free up space")
	case m.Epoch > 0 && m.FeatureLevel < level.Replicas:
		return errors.New("the cluster cannot replace replicas yet: run `kvctl upgrade finish`")
	}

	for _, r := range n.replicas.all() {
		if err := n.checkMajorityWithout(ctx, r); err != nil {
			return err
		}
	}
	// This covers the replicas that are not open.
	return n.Ready()
}

// checkMajorityWithout returns an error unless most voters of r's shard are on other nodes, verified and caught up.
func (n *Node) checkMajorityWithout(ctx context.Context, r *Replica) error {
	voters := r.Group().Voters()
	var others []string
	for _, voter := range voters {
		if voter.Node != n.cfg.Node && !slices.Contains(others, voter.Node) {
			others = append(others, voter.Node)
		}
	}
	if 2*len(others) <= len(voters) {
		return fmt.Errorf("shard %d has too few other replicas: take a backup, and give each shard three replicas", r.ID())
	}

	var problems []string
	for _, peer := range n.integrity.probe(ctx, r.ID(), others) {
		switch {
		case !peer.isVerified():
			problems = append(problems, peer.describe())
		case peer.Stopping:
			problems = append(problems, peer.node+" is stopping")
		case !slices.Contains(voters, member.ID{Node: peer.node, Number: peer.Number}) || !r.IsCaughtUp(peer.LastIndex):
			problems = append(problems, "the replica on "+peer.node+" is catching up")
		}
	}
	if healthy := len(others) - len(problems); 2*healthy <= len(voters) {
		return fmt.Errorf("shard %d has no healthy majority without it (%s): bring these nodes back first", r.ID(), strings.Join(problems, "; "))
	}
	return nil
}
