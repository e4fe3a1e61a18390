package noraft

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/shard/latch"
	"github.com/kvd-io/kvd/store"
)

// Store returns the store of the shard.
func (s *Shard) Store() *store.Store { return s.store }

// Leases returns the leases in the state machine.
func (s *Shard) Leases() *lock.Leases { return s.fsm.Leases() }

// Locks returns the locks in the state machine.
func (s *Shard) Locks() *lock.Locks { return s.fsm.Locks() }

// Intents returns the prepared transactions in the state machine.
func (s *Shard) Intents() *fsm.Intents { return s.fsm.Intents() }

// RecordedOutcome returns the outcome of a client's operation, if it was executed.
func (s *Shard) RecordedOutcome(clientID, seq uint64) (fsm.Outcome, bool) {
	return s.fsm.RecordedOutcome(clientID, seq)
}

// MayHaveExecuted is fsm.FSM.MayHaveExecuted.
func (s *Shard) MayHaveExecuted(attempt *logpb.Settle) (fsm.Outcome, bool) {
	return s.fsm.MayHaveExecuted(attempt)
}

// EnsureAttachments does nothing, because the transactions of these tests use no leases.
func (s *Shard) EnsureAttachments(context.Context, *logpb.Txn) error { return nil }

// Clock returns the clock that all shards share.
func (s *Shard) Clock() *hlc.Clock { return s.cluster.clock }

// ShardOf returns the shard that owns a slot by the cluster map.
func (s *Shard) ShardOf(slotID uint32) uint32 { return s.cluster.Owner(slotID) }

// Slots returns the slots that the shard owns, and its layout: the revision at which they last changed.
func (s *Shard) Slots() (owned *slot.Set, layout uint64) {
	state := s.store.State()
	return state.Slots, state.LayoutRevision
}

// AwaitLeadership returns the term of the leader, or an error if there is none.
func (s *Shard) AwaitLeadership(context.Context) (term uint64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.endTerm == nil {
		return 0, errNotLeader
	}
	return s.term, nil
}

// Leads reports whether the shard has a leader, in this term.
func (s *Shard) Leads(term uint64) bool {
	now, err := s.AwaitLeadership(context.Background())
	return err == nil && now == term
}

// LeadershipChanged returns a channel that is closed when the shard gets or loses a leader.
func (s *Shard) LeadershipChanged() <-chan struct{} { return s.leadershipChanged.Wait() }

// NotLeader returns the error of a shard without a leader.
func (s *Shard) NotLeader() error { return errNotLeader }

// Linearize returns an error if the shard has no leader. All data is always applied.
func (s *Shard) Linearize(ctx context.Context) error {
	_, err := s.AwaitLeadership(ctx)
	return err
}

// Latches returns the latches of a term. They are closed if the term is over.
func (s *Shard) Latches(term uint64) *latch.Table {
	s.mu.Lock()
	defer s.mu.Unlock()
	if term == s.term {
		return s.latches
	}
	closed := latch.New(nil)
	closed.Close()
	return closed
}

// Propose applies commands immediately, if the shard has a leader.
func (s *Shard) Propose(_ context.Context, g *logpb.Group, above uint64) ([]fsm.Outcome, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.endTerm == nil {
		return nil, errNotLeader
	}
	if s.loseNextOutcome {
		s.loseNextOutcome = false
		return nil, consensus.ErrOutcomeUnknown
	}
	return s.apply(g, above)
}

// ProposeToCompletion is the same as Propose, which never waits.
func (s *Shard) ProposeToCompletion(ctx context.Context, g *logpb.Group, above uint64) ([]fsm.Outcome, error) {
	return s.Propose(ctx, g, above)
}

// ProposeLazily is the same as Propose, because there are no other entries to wait for.
func (s *Shard) ProposeLazily(ctx context.Context, g *logpb.Group, above uint64, _ <-chan struct{}) ([]fsm.Outcome, error) {
	return s.Propose(ctx, g, above)
}

// ProposeStep is Propose, and then calls onQueued, because there is no queue.
func (s *Shard) ProposeStep(ctx context.Context, g *logpb.Group, above uint64, onQueued func()) ([]fsm.Outcome, error) {
	if onQueued != nil {
		defer onQueued()
	}
	return s.Propose(ctx, g, above)
}

// ProposeUnblocked is the same as Propose, because there are no client latches.
func (s *Shard) ProposeUnblocked(ctx context.Context, g *logpb.Group) ([]fsm.Outcome, error) {
	return s.Propose(ctx, g, 0 /* above */)
}

// EntryTime returns 0, because commands are applied immediately.
func (s *Shard) EntryTime() time.Duration { return 0 }

// HasConflict reports whether a prepared transaction conflicts with one of the accesses.
func (s *Shard) HasConflict(accesses ...conflict.Access) bool {
	return len(s.fsm.Intents().Conflicting(accesses, 0)) > 0
}

// HasClientLatch returns false, because there are no clients.
func (s *Shard) HasClientLatch(conflict.Access) bool { return false }

// ClientCommands implements leases.Replica.
func (s *Shard) ClientCommands() uint64 { return 0 }

// ProposeFirst waits until no prepared transaction conflicts with the accesses, and then proposes.
func (s *Shard) ProposeFirst(ctx context.Context, _ uint64, g *logpb.Group, accesses []conflict.Access) (*fsm.Outcome, error) {
	if err := s.fsm.Intents().AwaitConflicting(ctx, accesses, 0); err != nil {
		return nil, fmt.Errorf("%w: %w", latch.ErrLocked, err)
	}
	outcomes, err := s.Propose(ctx, g, 0)
	if err != nil {
		return nil, err
	}
	return &outcomes[0], nil
}

// Call sends a request to another shard, and retries until it responds. It returns an error if that shard does not own the
// slot.
func (s *Shard) Call(ctx context.Context, shard uint32, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
	for {
		reply, err := s.cluster.Shard(shard).Serve(ctx, req)
		if err == nil || errors.Is(err, slot.ErrWrongShard) {
			return reply, err
		}
		select {
		case <-time.After(retryPause):
		case <-ctx.Done():
			return nil, fmt.Errorf("call shard %d: %w: %w", shard, context.Cause(ctx), err)
		}
	}
}

// Notify sends a request to a shard once.
func (s *Shard) Notify(shard uint32, req *peerpb.ShardRequest) {
	_, _ = s.cluster.Shard(shard).Serve(context.Background(), req)
}
