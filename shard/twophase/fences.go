package twophase

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/latch"
)

// Writes on one shard can be fenced by locks on others. Many of them share one attempt, whose other parts have only the fences:
//
//  1. Those shards prepare their parts. Until the intents are resolved, the locks can neither be released nor expire.
//  2. This shard executes the writes as ordinary commands, each with its own outcome. They are valid only in the attempt's term.
//  3. The attempt ends as aborted. Its parts write nothing, so no decision has to be stored.
//
// After a failover, the next leader reports the attempt as aborted too. By then it has applied the writes that the term has committed,
// and any other is rejected for its term.

// FencedGroup is a group of puts and deletes, with the fences that it has on other shards.
type FencedGroup struct {
	*logpb.Group
	Remote map[uint32][]*logpb.Fence
}

// fencedWrites are the writes of such an attempt.
type fencedWrites struct {
	groups  []FencedGroup
	results []GroupResult
}

// GroupResult is the result of proposing a group. After consensus.ErrOutcomeUnknown its commands may have been executed. After all
// other errors they were not.
type GroupResult struct {
	Outcomes []fsm.Outcome
	Err      error
}

// ExecuteFenced executes groups while the other shards hold their locks. It never waits for a key or a lock: a write gets the
// outcome fsm.Blocked or the error ErrSendAlone instead.
func (t *Txns) ExecuteFenced(ctx context.Context, groups []FencedGroup) []GroupResult {
	if results, ok := t.recordedResults(groups); ok {
		return results
	}

	txn := t.newFencedTxn(groups)
	txn.Group = new(logpb.Group)
	txn.Impatient = true
	txn.SharesMessage = true
	out, err := t.Execute(ctx, txn)

	// A lock that is lost, or about to be released, must not fail the groups that do not need it.
	hasFailedFence := out != nil || errors.Is(err, ErrSendAlone)
	if hasFailedFence && len(groups) > 1 {
		return forEachGroup(groups, func(g FencedGroup) GroupResult { return t.ExecuteFenced(ctx, []FencedGroup{g})[0] })
	}
	return t.fencedResults(ctx, txn.fenced, out, err)
}

// ExecuteFencedInTurn is ExecuteFenced for a single put, delete or range delete, which waits for its turn.
func (t *Txns) ExecuteFencedInTurn(ctx context.Context, g FencedGroup) GroupResult {
	txn := t.newFencedTxn([]FencedGroup{g})
	txn.Group = g.Group
	txn.Seq = g.Commands[0].Seq
	txn.Parts[t.cfg.Shard].Then = []*logpb.Write{g.Commands[0].AsWrite()}
	out, err := t.Execute(ctx, txn)
	return t.fencedResults(ctx, txn.fenced, out, err)[0]
}

// recordedResults returns the results of earlier attempts, if these have executed all writes. Such a retry needs no other shard.
func (t *Txns) recordedResults(groups []FencedGroup) (results []GroupResult, ok bool) {
	for _, g := range groups {
		if t.cfg.Clock.Since(g.FirstRev) < timing.RetryLookup {
			return nil, false
		}
		var res GroupResult
		for _, c := range g.Commands {
			out, isRecorded := t.cfg.Replica.RecordedOutcome(g.ClientId, c.Seq)
			if !isRecorded {
				return nil, false
			}
			res.Outcomes = append(res.Outcomes, out)
		}
		results = append(results, res)
	}
	return results, true
}

// newFencedTxn returns a transaction with the fences of all groups, and an empty part on this shard.
func (t *Txns) newFencedTxn(groups []FencedGroup) *Txn {
	parts := map[uint32]*logpb.Txn{t.cfg.Shard: {}}
	added := make(map[*logpb.Fence]bool)
	for _, g := range groups {
		for shard, fences := range g.Remote {
			if parts[shard] == nil {
				parts[shard] = new(logpb.Txn)
			}
			for _, f := range fences {
				if !added[f] {
					added[f] = true
					parts[shard].Fences = append(parts[shard].Fences, f)
				}
			}
		}
	}
	return &Txn{Parts: parts, fenced: &fencedWrites{groups: groups}}
}

// fencedResults returns the result of each group, given that of Execute.
func (t *Txns) fencedResults(ctx context.Context, w *fencedWrites, out *fsm.Outcome, err error) []GroupResult {
	if err == nil && out == nil {
		return w.results
	}
	return forEachGroup(w.groups, func(g FencedGroup) (res GroupResult) {
		switch {
		case err != nil:
			res.Err = err
		case out.Code == fsm.Fenced:
			// An earlier attempt may have executed some of the writes. The state machine tells them from the others.
			lost := g.WithCommands(g.Commands)
			lost.Fences = &logpb.GroupFences{Lost: true}
			res.Outcomes, res.Err = t.cfg.Replica.ProposeStep(ctx, lost, 0 /* above */, nil /* onQueued */)
		default:
			res.Outcomes = slices.Repeat([]fsm.Outcome{*out}, len(g.Commands))
		}
		return res
	})
}

// writeFenced takes the place of decide and ends the attempt. If it has set the results of txn.fenced, it returns neither an
// outcome nor an error.
func (t *Txns) writeFenced(ctx context.Context, latches *latch.Table, txn *Txn, id fsm.TxnID, prepared *prepareResults) (*fsm.Outcome, error) {
	out, err := &fsm.Outcome{Code: prepared.code}, prepared.err
	if err == nil {
		out.Code = fsm.OK
		err = t.proposeFenced(ctx, latches, txn, id)
	} else if prepared.code != 0 {
		err = nil
	}
	t.metrics.countAttempt(out, err)
	if errors.Is(err, consensus.ErrOutcomeUnknown) {
		// The writes may still commit, so the attempt stays live until the term is over (invariant 11).
		return nil, err
	}

	t.attempts.end(id)
	t.resolver.enqueue(txn.others(t.cfg.Shard), newResolution(id.PB(), nil /* out */, txn))
	if prepared.code != 0 {
		return out, nil
	}
	return nil, err
}

// proposeFenced proposes the writes of an attempt whose parts are all prepared.
func (t *Txns) proposeFenced(ctx context.Context, latches *latch.Table, txn *Txn, id fsm.TxnID) error {
	w := txn.fenced
	hasLatch := !txn.SharesMessage
	t.cfg.OnStep(StepDecide)
	w.results = forEachGroup(w.groups, func(g FencedGroup) (res GroupResult) {
		held := g.WithCommands(g.Commands)
		held.Fences = &logpb.GroupFences{Local: g.Fences.GetLocal(), HeldInTerm: id.Term}
		if hasLatch {
			res.Outcomes, res.Err = t.cfg.Replica.ProposeStep(ctx, held, 0 /* above */, func() { txn.releaseAnchor(latches, id) })
		} else {
			res.Outcomes, res.Err = t.cfg.Replica.ProposeUnblocked(ctx, held)
		}
		return res
	})

	for i, res := range w.results {
		switch {
		case errors.Is(res.Err, consensus.ErrOutcomeUnknown):
			return res.Err
		case slices.ContainsFunc(res.Outcomes, func(out fsm.Outcome) bool { return out.Code == fsm.AttemptEnded }):
			w.results[i] = GroupResult{Err: t.cfg.Replica.NotLeader()}
		case hasLatch && res.Err == nil:
			_, err := decisionResult(&res.Outcomes[0])
			return err
		}
	}
	return nil
}

// forEachGroup calls execute for all groups concurrently.
func forEachGroup(groups []FencedGroup, execute func(FencedGroup) GroupResult) []GroupResult {
	results := make([]GroupResult, len(groups))
	var wg sync.WaitGroup
	for i := 1; i < len(groups); i++ {
		wg.Go(func() { results[i] = execute(groups[i]) })
	}
	results[0] = execute(groups[0])
	wg.Wait()
	return results
}
