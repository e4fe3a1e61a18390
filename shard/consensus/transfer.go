package consensus

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/shard/member"
)

// transferPause is the pause after a failed transfer. Raft may have left a message for the goroutine that replicates to
// the peer, which is now waiting for the peer. A second message before the first one is read would block Raft forever,
// and all writes with it. After this time, the leader also knows again which nodes follow it; see successor.
const transferPause = 15 * time.Second

// failedTransfer records when a transfer failed. Its pause ends with the term, because Raft starts new replication
// goroutines in each term.
type failedTransfer struct {
	term uint64
	at   time.Time
}

// TransferToSuccessor transfers leadership to another node, preferably to one that has applied the log, and among those to
// one that accepts it. It does nothing on a replica that does not lead. It calls accepts concurrently.
func (g *Group) TransferToSuccessor(ctx context.Context, accepts func(node string) bool) error {
	if !g.Leading() || len(g.engine.Load().voters()) < 2 {
		return nil
	}

	// A leader that was just elected has no acknowledgements yet, so it does not know which nodes are down.
	if g.successor(anyNode) == "" {
		g.awaitFollower(ctx)
	}

	applied, accepting := g.surveyVoters(ctx, accepts)
	for _, isCandidate := range []func(node string) bool{
		func(node string) bool { return applied(node) && accepting(node) },
		applied,
		accepting,
		anyNode,
	} {
		if successor := g.successor(isCandidate); successor != "" {
			return g.transferToReplica(ctx, successor, unconditionally)
		}
	}

	if !g.Leading() {
		return nil
	}
	return fmt.Errorf("transfer leadership of shard %d: %w", g.cfg.Shard, errNoFollower)
}

func anyNode(string) bool { return true }

// awaitFollower waits for up to an election timeout until a voter has acknowledged this leader.
func (g *Group) awaitFollower(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, g.cfg.Timing.Election)
	defer cancel()
	for g.Leading() && g.successor(anyNode) == "" {
		if notify.Pause(ctx, pollInterval) != nil {
			return
		}
	}
}

// surveyVoters queries the following voters concurrently. It returns which of them have applied the log, and which accept
// leadership.
func (g *Group) surveyVoters(ctx context.Context, accepts func(node string) bool) (applied, accepting func(node string) bool) {
	nodes := g.VoterNodes()
	hasApplied, hasAccepted := make([]bool, len(nodes)), make([]bool, len(nodes))
	var queries sync.WaitGroup
	for i, node := range nodes {
		if g.engine.Load().followingVoter(node) != "" {
			queries.Go(func() { hasApplied[i] = g.HasApplied(ctx, node) })
			queries.Go(func() { hasAccepted[i] = accepts(node) })
		}
	}
	queries.Wait()

	byNode := func(results []bool) func(string) bool {
		return func(node string) bool {
			i := slices.Index(nodes, node)
			return i >= 0 && results[i]
		}
	}
	return byNode(hasApplied), byNode(hasAccepted)
}

// successor returns the id of the voter with the longest log among those that follow this leader and accept the
// leadership, or "". If several logs are equally long, it returns the voter that was heard last, because the others may
// just have been partitioned. Raft itself would choose by the entries that it has sent, even to an unreachable node, and
// would reject writes while it waits.
func (g *Group) successor(accepts func(node string) bool) (successor string) {
	e := g.engine.Load()
	var bestIndex uint64
	var bestHeard time.Duration
	for _, id := range e.voters() {
		last, ok := e.peers.Acknowledged(id, e.raft.CurrentTerm())
		if !ok || last < bestIndex || !accepts(member.Parse(id).Node) {
			continue
		}

		lastHeard := e.peers.LastHeard(id)
		better := last > bestIndex || lastHeard > bestHeard
		if successor == "" || better {
			successor = id
			bestIndex = last
			bestHeard = lastHeard
		}
	}
	return successor
}

// TransferToNode transfers leadership to the voter on node, once that has applied the log; see catchup.go. The node must have
// received something from this leader since it was last down. TransferToNode returns nil if this replica no longer leads.
func (g *Group) TransferToNode(ctx context.Context, node string) error {
	return g.TransferIfConfirmed(ctx, node, unconditionally)
}

func unconditionally() error { return nil }

// TransferIfConfirmed is like TransferToNode, but calls confirm after the drain, which takes seconds on slow disks. If confirm
// returns an error, this replica stays the leader.
func (g *Group) TransferIfConfirmed(ctx context.Context, node string, confirm func() error) error {
	if id := g.engine.Load().followingVoter(node); id != "" {
		return g.transferToReplica(ctx, id, confirm)
	}

	if !g.Leading() {
		return nil
	}
	return fmt.Errorf("transfer leadership of shard %d to node %s: %w", g.cfg.Shard, node, errNotFollowing)
}

// followingVoter returns the id of the voter on node if it has acknowledged this leader since it was last down, or "".
func (e *engine) followingVoter(node string) string {
	for _, id := range e.voters() {
		if _, ok := e.peers.Acknowledged(id, e.raft.CurrentTerm()); ok && matchesNode(node)(id) {
			return id
		}
	}
	return ""
}

// transferToReplica transfers leadership to the given replica.
func (g *Group) transferToReplica(ctx context.Context, id string, confirm func() error) error {
	e := g.engine.Load()
	failed := g.transferFailed.Load()
	if failed != nil && failed.term == e.raft.CurrentTerm() && time.Since(failed.at) < transferPause {
		return fmt.Errorf("transfer leadership of shard %d: %w", g.cfg.Shard, errTransferPause)
	}

	// Raft cannot cancel a transfer, so the goroutine may outlive ctx. It exits at the latest when Raft stops.
	done := make(chan error, 1)
	go func() { done <- g.transferOnceApplied(ctx, e, id, confirm) }()
	var err error
	select {
	case err = <-done:
	case <-ctx.Done():
		err = context.Cause(ctx)
	}

	if e.hasTransferFailed(err) {
		return fmt.Errorf("transfer leadership of shard %d: %w", g.cfg.Shard, err)
	}
	return nil
}

// hasTransferFailed reports whether the error of a transfer matters. After ErrNotLeader, another node leads already. And Raft
// reports success only after it has stored the next term and its vote, which may outlast the timeout on a slow disk.
func (e *engine) hasTransferFailed(err error) bool {
	return err != nil && !errors.Is(err, raft.ErrNotLeader) && e.raft.State() != raft.Follower
}

// drainAndTransfer holds back new entries, and has Raft transfer leadership once those in flight are synced here and on the
// successor. Raft's timeout makes no allowance for slow disks, and Raft gives up if a pipeline ends while it waits.
func (g *Group) drainAndTransfer(ctx context.Context, e *engine, id string, confirm func() error) error {
	defer g.cfg.OnLeadershipChange()
	defer e.peers.BeginTransfer()()
	if err := e.peers.AwaitSync(ctx, e.raft.LastIndex()); err != nil {
		return err
	}

	if !g.awaitSuccessor(ctx, e, id) {
		g.pauseTransfers(e)
		return errSilentSuccessor
	}
	if err := confirm(); err != nil {
		return err
	}

	g.rejections.reset()
	err := e.await(context.WithoutCancel(ctx), e.raft.LeadershipTransferToServer(raft.ServerID(id), raft.ServerAddress(id)))
	if e.hasTransferFailed(err) {
		g.pauseTransfers(e)
	}
	return err
}

// awaitSuccessor gives a successor time to catch up. It returns false if the successor was silent for all of that time,
// because Raft would then block writes for as long again.
func (g *Group) awaitSuccessor(ctx context.Context, e *engine, id string) bool {
	catchUpCtx, cancel := context.WithTimeoutCause(ctx, g.cfg.Timing.Election, errSilentSuccessor)
	defer cancel()
	heard := e.peers.LastHeard(id)
	e.peers.AwaitCaughtUp(catchUpCtx, id, e.raft.CurrentTerm())
	return !errors.Is(context.Cause(catchUpCtx), errSilentSuccessor) || e.peers.LastHeard(id) > heard
}

func (g *Group) pauseTransfers(e *engine) {
	g.transferFailed.Store(&failedTransfer{term: e.raft.CurrentTerm(), at: time.Now()})
}

// IsTransferring reports whether the leader should hold back new entries because it is transferring its leadership.
func (l *Leadership) IsTransferring() bool { return l.engine.peers.IsTransferring() }

// transferRejections detects that Raft is stuck in a leadership transfer. An interrupted transfer can make Raft reject
// entries forever, even as the leader of later terms.
type transferRejections struct {
	mu    sync.Mutex // guards since
	since time.Time  // first rejection since the latest transfer was requested, or zero
}

// reset forgets the rejections that earlier transfers caused.
func (f *transferRejections) reset() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.since = time.Time{}
}

// onRejectedEntry records that Raft rejected an entry because of a transfer, and requests a restart if Raft is stuck.
func (g *Group) onRejectedEntry() {
	if g.rejections.add(time.Now(), g.cfg.Timing.Election) {
		notify.Wake(g.raftStuck)
	}
}

// add records a rejection, and reports whether rejections have lasted longer than any transfer takes.
func (f *transferRejections) add(now time.Time, election time.Duration) bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.since.IsZero() {
		f.since = now
	}
	if now.Sub(f.since) <= 2*election+serveRetryPause {
		return false
	}
	f.since = now
	return true
}

// replaceEngine replaces a stuck Raft instance with a new one on the same log.
func (g *Group) replaceEngine() {
	g.logger.Warn("raft is stuck in a leadership transfer; restarting it")
	g.setLeadership(nil)
	if err := g.engine.Load().stop(); err != nil {
		g.cfg.OnFailure(fmt.Errorf("stop raft: %w", err))
		return
	}
	if g.retireReason.Load() != nil {
		return // the group is closing
	}
	if err := g.startEngine(); err != nil {
		g.cfg.OnFailure(fmt.Errorf("restart raft: %w", err))
	}
}
