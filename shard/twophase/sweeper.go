package twophase

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// The sweep is a participant's fallback for messages that never arrive from an anchor, the shard that decides a
// transaction. It cleans up two things:
//
//   - A prepared part keeps its keys locked until it is resolved. If that takes too long, the sweep queries the anchor, and
//     commits, aborts or keeps waiting, as the anchor says. A timeout alone never aborts a part.
//   - A participant remembers attempts that have ended, so that a delayed prepare cannot lock keys again. For example, with
//     a floor of 5 it rejects attempts 1 to 4 outright, but has to remember that 7 has ended. Once the sweep learns that the
//     floor is 8, it can forget 7.

const (
	// sweepInterval is how often a leader checks for overdue parts, while any are prepared.
	sweepInterval = 100 * time.Millisecond
	// overdueAfter is how long a shard's part of a transaction must have been prepared before the shard queries the anchor,
	// the shard that decides the transaction, for the decision.
	overdueAfter = 200 * time.Millisecond
	// The floor of an anchor is the lowest id of its attempts that may still be live. Other shards reject all attempts below
	// it, and so need not remember which of them have ended. If an anchor sends no new floor for queryFloorAfter, it is
	// queried for one.
	queryFloorAfter = time.Second
	// inquireTimeout limits how long an anchor may take to respond.
	inquireTimeout = time.Second
)

// sweepState records when the leader first saw the transactions of other shards.
type sweepState struct {
	preparedSince    map[fsm.TxnID]time.Time
	finishedByAnchor map[uint32]finishedSince
}

// finishedSince holds an anchor's finished attempts, and when they last changed or the anchor was last queried.
type finishedSince struct {
	fsm.FinishedAttempts
	updatedAt time.Time
}

func newSweepState() *sweepState {
	return &sweepState{
		preparedSince:    make(map[fsm.TxnID]time.Time),
		finishedByAnchor: make(map[uint32]finishedSince),
	}
}

// overdue returns the parts that have been prepared for at least overdueAfter, by anchor. The map also has each anchor
// that must be queried for its floor, with an empty list if none of its parts is overdue.
func (s *sweepState) overdue(intents []fsm.IntentInfo, ended map[uint32]fsm.FinishedAttempts) map[uint32][]*logpb.TxnID {
	now := time.Now()
	byAnchor := make(map[uint32][]*logpb.TxnID)
	prepared := make(map[fsm.TxnID]bool, len(intents))
	for _, p := range intents {
		prepared[p.ID] = true
		since, ok := s.preparedSince[p.ID]
		if !ok {
			s.preparedSince[p.ID] = now
			since = now
		}
		if now.Sub(since) >= overdueAfter && !p.IsCommitted() {
			byAnchor[p.ID.AnchorShard] = append(byAnchor[p.ID.AnchorShard], p.ID.PB())
		}
	}
	maps.DeleteFunc(s.preparedSince, func(id fsm.TxnID, _ time.Time) bool { return !prepared[id] })

	for anchor, finished := range ended {
		since := s.finishedByAnchor[anchor]
		if since.FinishedAttempts != finished {
			since = finishedSince{finished, now}
		}
		if now.Sub(since.updatedAt) >= queryFloorAfter {
			since.updatedAt = now // retry after queryFloorAfter
			if _, ok := byAnchor[anchor]; !ok {
				byAnchor[anchor] = nil
			}
		}
		s.finishedByAnchor[anchor] = since
	}
	return byAnchor
}

// sweep queries anchors about overdue parts until ctx is done, because the leader that should have sent the decision may
// have failed.
func (t *Txns) sweep(ctx context.Context) {
	state := newSweepState()
	for _, p := range t.cfg.Replica.Intents().All() {
		// Parts prepared under an earlier leader are overdue immediately.
		state.preparedSince[p.ID] = time.Time{}
	}

	var queries inquiries
	defer queries.running.Wait()
	for {
		if notify.Pause(ctx, sweepInterval) != nil {
			return
		}

		intents := t.cfg.Replica.Intents().All()
		ended := t.cfg.Replica.Intents().FinishedByAnchor()
		overdue := state.overdue(intents, ended)
		if len(intents)+len(ended) > 0 {
			t.queryAnchors(ctx, &queries, overdue)
			continue
		}

		select {
		case <-t.partPrepared:
			state = newSweepState()
		case <-ctx.Done():
			return
		}
	}
}

// inquiries are the sweep's running queries, at most one per anchor.
type inquiries struct {
	running sync.WaitGroup
	anchors sync.Map // their shard IDs
}

// queryAnchors starts to query anchors about their attempts. It does not wait, because an anchor that is down must not delay the
// next query to another.
func (t *Txns) queryAnchors(ctx context.Context, queries *inquiries, idsByAnchor map[uint32][]*logpb.TxnID) {
	for anchor, ids := range idsByAnchor {
		if _, busy := queries.anchors.LoadOrStore(anchor, true); busy {
			continue
		}
		queries.running.Go(func() {
			defer queries.anchors.Delete(anchor)
			if _, err := t.queryAnchor(ctx, anchor, ids, inquireTimeout); err != nil {
				t.cfg.Logger.Debug("transaction coordinator is unreachable", "anchor", anchor, "transactions", len(ids), "error", err)
			}
		})
	}
}

// queryAnchor queries an anchor and executes its verdicts. If it returns both verdicts and an error, executing them failed.
// The timeout only covers the request: execution needs a log entry, and on slow disks a retry would just add another.
func (t *Txns) queryAnchor(
	ctx context.Context, anchor uint32, ids []*logpb.TxnID, timeout time.Duration,
) ([]*peerpb.Verdict, error) {
	callCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	reply, err := t.cfg.Replica.Call(callCtx, anchor, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_Inquire{Inquire: &peerpb.InquireRequest{Ids: ids}}})
	if err != nil {
		return nil, err
	}
	resp := reply.GetInquire()
	verdicts := resp.GetVerdicts()
	if len(verdicts) != len(ids) {
		return nil, ErrUnexpectedResponse
	}

	// An anchor that a recovery has dropped from the map cannot report that recovery.
	generation := max(resp.GetGeneration(), t.cfg.Generation())
	var resolves []*logpb.Resolve
	for i, v := range verdicts {
		if !v.Running {
			t.metrics.countInquired(v.Committed)
			resolves = append(resolves, &logpb.Resolve{
				Id:         ids[i],
				Committed:  v.Committed,
				Otherwise:  v.Otherwise,
				Revision:   v.Revision,
				Generation: generation,
			})
		}
	}

	last, ok := t.cfg.Replica.Intents().FinishedByAnchor()[anchor]
	floorAdvanced := ok && (resp.Term > last.Term || resp.Floor > last.Floor)
	if floorAdvanced || len(resolves) > 0 {
		resolves = append(resolves, floorUpdate(anchor, resp.Term, resp.Floor))
	}
	return verdicts, t.resolve(ctx, &peerpb.ResolveRequest{Resolves: resolves})
}

// floorUpdate returns the command that raises an anchor's floor without resolving an intent. It is a Resolve, because
// every release applies that, and has no sequence number: attempts are numbered from 1. It must not name an attempt below
// the floor, which may be committed and still be prepared here.
func floorUpdate(anchor uint32, term, floor uint64) *logpb.Resolve {
	return &logpb.Resolve{Id: fsm.TxnID{AnchorShard: anchor, Term: term}.PB(), Floor: floor}
}
