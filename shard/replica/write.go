package replica

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/latch"
	"github.com/kvd-io/kvd/store"
)

// Two things can block a write. A latch is a lock on keys in the leader's memory; a client may hold one (see ClientLatch).
// An intent is the replicated lock of a prepared cross-shard transaction. Most writes meet neither, so they are optimistic:
//
//  1. The write checks for client latches, and is proposed without a latch of its own.
//  2. If the state machine finds a conflicting intent, the outcome is fsm.Blocked, and the write has no effect.
//  3. ProposeInTurn then acquires a latch, which holds back new transactions, waits for the intents, and proposes again.

// Propose executes a group of commands, together and in order, as a part of one log entry. All writes of clients use it
// or ProposeInTurn. This replica must lead the shard.
//
// It returns an outcome for each command. The outcome is fsm.Blocked if a transaction or a client latch excludes the
// command; then the command was not executed.
//
// After consensus.ErrOutcomeUnknown the commands may have been executed, or may still be executed. After all other
// errors (*NotLeaderError, ErrOverloaded, ErrStopping, the context's cause) they were not and will not be. The group must
// not be modified any more, even after the return.
func (r *Replica) Propose(ctx context.Context, g *logpb.Group) ([]fsm.Outcome, error) {
	r.load.countCommands(g.Commands)
	recorded, err := r.recordedOutcomes(ctx, g)
	if err != nil {
		return nil, err
	}

	l := r.Leadership()
	if l == nil {
		// Latches belong to a leadership, so there are none to check. The proposer rejects the group unless Raft already
		// leads. A latch that begins later treats it like any other queued write; see LatchKeys.
		return r.proposer.propose(ctx, g)
	}
	return r.proposeUnblocked(ctx, l, g, recorded)
}

// proposeUnblocked is Propose for a leader.
func (r *Replica) proposeUnblocked(ctx context.Context, l *Leadership, g *logpb.Group, recorded map[int]fsm.Outcome) ([]fsm.Outcome, error) {
	for {
		outcomes, err := r.tryProposeUnblocked(ctx, l, g, recorded)
		if !errors.Is(err, errLatched) {
			return outcomes, err
		}
	}
}

// tryProposeUnblocked fails with errLatched if a latch begins before the commands are queued.
func (r *Replica) tryProposeUnblocked(ctx context.Context, l *Leadership, g *logpb.Group, recorded map[int]fsm.Outcome) ([]fsm.Outcome, error) {
	latched := l.Latches.HasClientLatches()
	if !latched && len(recorded) == 0 {
		return r.proposeUnlessLatched(ctx, l, g, 0 /* ownLatch */)
	}

	// Propose only the commands that have no recorded outcome and no conflicting client latch.
	outcomes := make([]fsm.Outcome, len(g.Commands))
	unblocked := g.WithCommands(nil)
	var positions []int // index in g of each unblocked command
	for i, c := range g.Commands {
		if out, ok := recorded[i]; ok {
			outcomes[i] = out
			continue
		}
		if latched && l.Latches.ConflictsWithClientLatch(0 /* except */, fsm.AppendAccesses(nil, c)...) {
			outcomes[i].Code = fsm.Blocked
			continue
		}
		unblocked.Commands = append(unblocked.Commands, c)
		positions = append(positions, i)
	}
	if len(positions) == 0 {
		return outcomes, nil
	}

	executed, err := r.proposeUnlessLatched(ctx, l, unblocked, 0 /* ownLatch */)
	if err != nil {
		return nil, err
	}
	for k, i := range positions {
		outcomes[i] = executed[k]
	}
	return outcomes, nil
}

// errLatched means that a client latch has kept a group out of the queue.
var errLatched = errors.New("a client latch blocks the write")

// proposeUnlessLatched proposes a group, or fails with errLatched. The queue checks for latches as it adds the group, so a latch
// either blocks the group or finds it there; see awaitQueuedWrites.
func (r *Replica) proposeUnlessLatched(ctx context.Context, l *Leadership, g *logpb.Group, ownLatch uint64) ([]fsm.Outcome, error) {
	prop := newProposal(ctx, g)
	prop.latches = l.Latches
	prop.ownLatch = ownLatch
	// Other shards keep their locks only until the outcome is known.
	prop.uncancellable = g.Fences.GetHeldInTerm() != 0
	return r.proposer.queueAndWait(ctx, prop)
}

// ProposeInTurn is Propose for a single command, but waits while a transaction or a client latch blocks the command.
// ownLatch is the number of the client's own latch, which does not block it. It fails with the same errors as Propose, or
// with latch.ErrLocked if it has waited too long.
func (r *Replica) ProposeInTurn(ctx context.Context, g *logpb.Group, ownLatch uint64) (*fsm.Outcome, error) {
	r.load.countCommands(g.Commands)
	recorded, err := r.recordedOutcomes(ctx, g)
	if err != nil {
		return nil, err
	}

	l, err := r.awaitLeadership(ctx)
	if err != nil {
		return nil, err
	}
	if out, ok := recorded[0]; ok {
		return &out, nil
	}

	latched := false
	if l.Latches.HasClientLatches() {
		accesses, err := r.accessesOf(ctx, g.Commands[0])
		if err != nil {
			return nil, err
		}
		latched = l.Latches.ConflictsWithClientLatch(ownLatch, accesses...)
	}
	if !latched {
		outcomes, err := r.proposeUnlessLatched(ctx, l, g, ownLatch)
		if err != nil && !errors.Is(err, errLatched) {
			return nil, err
		}
		if err == nil && outcomes[0].Code != fsm.Blocked {
			return &outcomes[0], nil
		}
	}

	age := r.ageOf(g)
	for {
		l, err = r.awaitLeadership(ctx)
		if err != nil {
			return nil, err
		}
		accesses, err := r.accessesOf(ctx, g.Commands[0])
		if err != nil {
			return nil, err
		}
		out, err := r.proposeWithLatch(ctx, l, g, latch.Request{Age: age, Accesses: accesses, OwnClientLatch: ownLatch})
		if err != nil || out.Code != fsm.Blocked {
			return out, err
		}
	}
}

// accessesOf returns the accesses to latch for a command. For a take, these cover only the messages that it would get now. A latch on
// its whole queue would wait for every transaction that pushes, even a stuck one, and all later pushes would wait for that latch.
func (r *Replica) accessesOf(ctx context.Context, c *logpb.Command) ([]conflict.Access, error) {
	if take := c.GetTake(); take != nil {
		return r.queues.TakeAccesses(ctx, take)
	}
	return fsm.AppendAccesses(nil, c), nil
}

// ageOf returns the place of a write among the waiters. A client's write keeps it when it is resent.
func (r *Replica) ageOf(g *logpb.Group) fsm.Age {
	if g.ClientId == 0 {
		return fsm.Age{Revision: r.cfg.Clock.Now()}
	}
	return fsm.Age{Revision: g.FirstRev, ClientID: g.ClientId, Seq: g.Commands[0].Seq}
}

// proposeWithLatch waits for the latch that req describes, and for the prepared transactions that conflict with it. Then it
// proposes the command.
func (r *Replica) proposeWithLatch(ctx context.Context, l *Leadership, g *logpb.Group, req latch.Request) (*fsm.Outcome, error) {
	req.ID = l.Latches.NewWriteID()
	req.Waits = true
	if err := r.acquireLatch(ctx, l, req); err != nil {
		return nil, err
	}
	release := func() { l.Latches.Release(req.ID) }
	defer release()

	if err := r.AwaitIntents(ctx, req.Accesses, 0 /* upTo */); err != nil {
		return nil, err
	}

	// The next client latch waits for the queued commands that name its keys. Any other, such as a take, keeps its latch.
	prop := newProposal(ctx, g)
	if c := g.Commands[0]; c.GetPut() != nil || c.GetDelete() != nil || c.GetTxn() != nil {
		prop.onQueued = release
	}
	outcomes, err := r.proposer.queueAndWait(ctx, prop)
	if err != nil {
		return nil, err
	}
	return &outcomes[0], nil
}

// CloseForRestore makes the shard give up its slots, by an entry whose revisions are higher than above. The outcome is
// fsm.ShardNotEmpty if the shard has data. CloseForRestore, OpenAfterRestore and Import fail with the same errors as
// Propose.
func (r *Replica) CloseForRestore(ctx context.Context, above uint64) (*fsm.Outcome, error) {
	// Imported versions can be older than the history of deleted keys, so the entry must drop all of it. Compaction only
	// drops whole segments.
	if state := r.store.State(); state.Slots != nil && state.Slots.Len() > 0 {
		above = max(above, store.NextSegmentStart(state.Revision))
	}
	return r.proposeSlotStep(ctx, &logpb.SlotStep{Kind: logpb.SlotStep_KIND_CLOSE, Slots: new(slot.Set)[:]}, above)
}

// OpenAfterRestore gives the shard its slots in this node's cluster map. The caller must ensure that the map is current.
func (r *Replica) OpenAfterRestore(ctx context.Context) (*fsm.Outcome, error) {
	m, _ := r.cfg.ClusterMap.Get()
	return r.proposeSlotStep(ctx, &logpb.SlotStep{
		Kind:   logpb.SlotStep_KIND_OPEN,
		Slots:  m.SlotsOf(r.id)[:],
		Layout: m.LayoutRevision(r.id),
	}, m.LayoutRevision(r.id))
}

func (r *Replica) proposeSlotStep(ctx context.Context, step *logpb.SlotStep, above uint64) (*fsm.Outcome, error) {
	return r.proposeOne(ctx, &logpb.Command{Op: &logpb.Command_SlotStep{SlotStep: step}}, above)
}

// Import writes versions into a closed shard.
func (r *Replica) Import(ctx context.Context, versions []*logpb.Version) (*fsm.Outcome, error) {
	op := &logpb.Import{Versions: versions}
	return r.proposeOne(ctx, &logpb.Command{Op: &logpb.Command_Import{Import: op}}, 0 /* above */)
}

// proposeOne proposes a single command at a revision greater than above. The command is not deduplicated, so it must be
// safe to execute twice.
func (r *Replica) proposeOne(ctx context.Context, c *logpb.Command, above uint64) (*fsm.Outcome, error) {
	outcomes, err := view{r}.Propose(ctx, &logpb.Group{Commands: []*logpb.Command{c}}, above)
	if err != nil {
		return nil, err
	}
	return &outcomes[0], nil
}
