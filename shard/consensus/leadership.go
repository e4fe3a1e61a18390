package consensus

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/fsm"
)

// Leadership represents a period in which this replica serves as the group's leader. It begins once an entry of its own
// term is applied, which implies that everything acknowledged by earlier leaders is applied too.
type Leadership struct {
	group  *Group
	engine *engine
	term   uint64
	began  time.Time // monotonic
}

// Term returns the Raft term.
func (l *Leadership) Term() uint64 { return l.term }

// Began returns when the replica began to serve.
func (l *Leadership) Began() time.Time { return l.began }

// Leads reports whether Raft still leads in this term. It costs two atomic reads.
func (l *Leadership) Leads() bool { return l.engine.leads(l.term) }

// lastLedAt returns the latest time at which the replica certainly led in this term.
func (l *Leadership) lastLedAt() time.Time {
	return l.engine.peers.LastLedAt(l.term, l.engine.voters())
}

// LastLedAt returns the latest time at which this replica is known to have led, in any term. Its log contains everything
// that was acknowledged by then. ok is false if it has not led since it was opened.
func (g *Group) LastLedAt() (ledAt time.Time, ok bool) {
	if l := g.leadership.Load(); l != nil {
		return l.lastLedAt(), true
	}
	if led := g.lastLed.Load(); led != nil {
		return *led, true
	}
	return time.Time{}, false
}

// Done returns a channel that is closed when the leadership may be over. Then check Leads, and call Done again if it
// continues.
func (l *Leadership) Done() <-chan struct{} {
	// Subscribe before checking, so that no change is missed.
	changed := l.group.leadershipSignal.Wait()
	if l.group.leadership.Load() != l {
		return closedChannel
	}
	return changed
}

var closedChannel = func() <-chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

// AwaitLeadership waits until this replica leads and is ready to serve. It fails immediately if Raft does not consider
// this replica the leader; see NotLeader.
func (g *Group) AwaitLeadership(ctx context.Context) (*Leadership, error) {
	for {
		changed := g.leadershipSignal.Wait()
		if l := g.leadership.Load(); l != nil && l.Leads() {
			return l, nil
		}
		if !g.Leading() {
			return nil, g.NotLeader()
		}

		select {
		case <-changed:
		case <-time.After(g.cfg.Timing.Heartbeat / 10): // Raft may lose the leadership before the replica is ready
		case <-ctx.Done():
			return nil, fmt.Errorf("shard %d: leader is not ready: %w", g.cfg.Shard, context.Cause(ctx))
		}
	}
}

// Leading reports whether Raft considers this replica the leader. It may not be ready to serve yet.
func (g *Group) Leading() bool { return g.engine.Load().raft.State() == raft.Leader }

// LeadershipChanged returns a channel that is closed when a leadership begins or may have ended.
func (g *Group) LeadershipChanged() <-chan struct{} { return g.leadershipSignal.Wait() }

// WakeLeadershipWaiters wakes all goroutines that wait for the end of the leadership, so that they check whether it has
// ended.
func (g *Group) WakeLeadershipWaiters() { g.leadershipSignal.Notify() }

// Entry is a log entry that was passed to Raft.
type Entry struct {
	leadership *Leadership
	future     raft.ApplyFuture
}

// Propose passes an entry to Raft. Entries are appended and completed in call order. Raft does not check the
// term: if leadership was lost and regained, the entry gets into a later term, which the state machine has to detect.
func (l *Leadership) Propose(data []byte) Entry {
	future := l.engine.raft.Apply(data, l.group.cfg.Timing.Election)
	return Entry{leadership: l, future: future}
}

// Wait returns the result of the state machine. After ErrNotAppended, of which ErrTransferring is one case, nothing was
// appended, and the entry can be proposed again. After ErrOutcomeUnknown the entry may be in a log, and may still be
// applied.
func (e Entry) Wait(ctx context.Context) (*fsm.Result, error) {
	err := e.leadership.engine.await(ctx, e.future)
	switch {
	case err == nil:
		return e.future.Response().(*fsm.Result), nil
	case errors.Is(err, raft.ErrLeadershipTransferInProgress):
		e.leadership.group.onRejectedEntry()
		return nil, ErrTransferring
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrEnqueueTimeout):
		return nil, fmt.Errorf("%w: %w", ErrNotAppended, err)
	default:
		return nil, fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	}
}

// Prove returns nil once the store has everything that any node acknowledged before the call. This is the strict form
// of ReadIndex (Ongaro's thesis, 6.4): only voters' acknowledgements count, and only for messages sent after the call.
//
// It fails with ErrNoQuorum, the context's cause, or the error that Group.NotLeader returns.
func (l *Leadership) Prove(ctx context.Context) error {
	g := l.group
	e := l.engine

	// Read the commit index first: everything that was acknowledged before the call is at or below it, and the proof then
	// shows that no other leader can have acknowledged more.
	commit := e.raft.CommitIndex()
	if err := e.peers.Confirm(ctx, l.term, e.voters()); err != nil {
		if ctx.Err() != nil || !l.Leads() {
			return g.proofError(ctx, l.Leads(), err)
		}
		// Committing an entry also proves leadership, at a higher cost.
		if err := e.await(ctx, e.raft.Barrier(g.cfg.Timing.Election)); err != nil {
			return g.proofError(ctx, l.Leads(), err)
		}
	}
	if !l.Leads() {
		return g.NotLeader()
	}

	index, err := g.cfg.Log.LastCommandIndex(commit)
	if err != nil {
		return fmt.Errorf("find the last command: %w", err)
	}
	if err := g.cfg.Store.WaitApplied(ctx, index); err != nil {
		return g.proofError(ctx, l.Leads(), err)
	}
	return nil
}

// proofError returns why leadership could not be proved. leads is whether Raft still leads.
func (g *Group) proofError(ctx context.Context, leads bool, err error) error {
	switch {
	case !leads, errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return g.NotLeader()
	case errors.Is(context.Cause(ctx), ErrNoQuorum), errors.Is(err, raft.ErrEnqueueTimeout):
		err = ErrNoQuorum
	}
	return fmt.Errorf("confirm leadership of shard %d: %w", g.cfg.Shard, err)
}
