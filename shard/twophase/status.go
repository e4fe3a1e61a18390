package twophase

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// State is the state of a transaction on one of its shards.
type State uint8

const (
	// Running means that this shard coordinates the transaction and has not decided it yet.
	Running State = iota + 1
	// Prepared means that this shard is waiting for another shard's decision.
	Prepared
	// Decided means that this shard has decided, but other shards have yet to execute their parts. It is also the state of a committed
	// part that waits for earlier writes of its keys.
	Decided
)

// statusKeys is the maximum number of keys in a Status.
const statusKeys = 8

// Status describes a cross-shard transaction as one of its shards sees it.
type Status struct {
	ID       fsm.TxnID
	State    State
	Others   []uint32      // other participating shards, as far as known here
	Revision uint64        // revision at which it was prepared or decided
	Age      time.Duration // about how long it has been in this state
	Keys     [][]byte      // first keys that it accesses here
	// IsCommittedIntent is set for a committed part that waits.
	IsCommittedIntent bool
}

// List returns the cross-shard transactions in which this shard takes part. It fails with a
// *consensus.NotLeaderError, shard.ErrStopping, or the context's cause.
func (t *Txns) List(ctx context.Context) ([]Status, error) {
	term, err := t.cfg.Replica.AwaitLeadership(ctx)
	if err != nil {
		return nil, err
	}

	var statuses []Status
	for _, a := range t.attempts.liveIn(term) {
		others := a.txn.others(t.cfg.Shard)
		slices.Sort(others)
		statuses = append(statuses, Status{
			ID:     a.id,
			State:  Running,
			Others: others,
			Age:    time.Since(a.since),
			Keys:   FirstKeys(a.txn.Parts[t.cfg.Shard]),
		})
	}
	return append(statuses, t.Pending()...), nil
}

// Pending returns the unfinished cross-shard transactions that are prepared or decided in this replica's applied state. It
// also works on followers.
func (t *Txns) Pending() (statuses []Status) {
	for _, p := range t.cfg.Replica.Intents().All() {
		status := Status{ID: p.ID, State: Prepared, Revision: p.Revision, Keys: firstKeys(p.Accesses)}
		if p.IsCommitted() {
			status.State = Decided
			status.Revision = p.CommitRevision
			status.IsCommittedIntent = true
		}
		status.Age = t.cfg.Clock.Since(status.Revision)
		statuses = append(statuses, status)
	}

	for _, d := range t.cfg.Replica.Intents().Decisions() {
		statuses = append(statuses, Status{
			ID:       fsm.TxnIDOf(d.Id),
			State:    Decided,
			Others:   d.Participants,
			Revision: d.Revision,
			Age:      t.cfg.Clock.Since(d.Revision),
		})
	}
	return statuses
}

// FirstKeys returns the first keys that a part of a transaction accesses.
func FirstKeys(op *logpb.Txn) [][]byte { return firstKeys(fsm.AccessesOf(op)) }

func firstKeys(accesses []conflict.Access) [][]byte {
	var keys [][]byte
	for i := range accesses {
		if len(keys) >= statusKeys || accesses[i].Kind != conflict.Keys {
			continue
		}
		sameKey := func(key []byte) bool { return bytes.Equal(key, accesses[i].Start) }
		if !slices.ContainsFunc(keys, sameKey) {
			// Copy the key, because it may share memory with a large request.
			keys = append(keys, bytes.Clone(accesses[i].Start))
		}
	}
	return keys
}

// Verdict is the outcome of a transaction. If none of Running, Committed and Unreachable is set, it was not executed and
// never will be.
type Verdict struct {
	ID          fsm.TxnID
	Running     bool
	Committed   bool   // it was executed
	Unreachable bool   // the deciding shard did not respond
	Revision    uint64 // revision at which it was executed
}

// ResolveNow queries the deciding shards for the outcome of transactions that are prepared here (all of them if ids is
// empty), and executes the verdicts. It fails with the same errors as List and Replica.Propose.
func (t *Txns) ResolveNow(ctx context.Context, ids []fsm.TxnID) ([]Verdict, error) {
	if _, err := t.cfg.Replica.AwaitLeadership(ctx); err != nil {
		return nil, err
	}

	var results []Verdict
	byAnchor := make(map[uint32][]*logpb.TxnID)
	for _, p := range t.cfg.Replica.Intents().All() {
		switch {
		case len(ids) > 0 && !slices.Contains(ids, p.ID):
		case p.IsCommitted(): // its anchor may have forgotten it
			results = append(results, Verdict{ID: p.ID, Committed: true, Revision: p.CommitRevision})
		default:
			byAnchor[p.ID.AnchorShard] = append(byAnchor[p.ID.AnchorShard], p.ID.PB())
		}
	}

	var (
		wg         sync.WaitGroup
		mu         sync.Mutex // guards results and resolveErr
		resolveErr error      // why verdicts could not be executed here
	)
	for anchor, ids := range byAnchor {
		wg.Go(func() {
			verdicts, err := t.queryAnchor(ctx, anchor, ids, resolveNowTimeout)

			mu.Lock()
			defer mu.Unlock()
			if err != nil && verdicts != nil {
				resolveErr = err
				return
			}
			for i, id := range ids {
				if err != nil {
					results = append(results, Verdict{ID: fsm.TxnIDOf(id), Unreachable: true})
				} else {
					results = append(results, verdictOf(id, verdicts[i]))
				}
			}
		})
	}

	wg.Wait()
	return results, resolveErr
}

// resolveNowTimeout limits how long ResolveNow waits for other shards to respond. Its callers wait longer.
const resolveNowTimeout = 500 * time.Millisecond

func verdictOf(id *logpb.TxnID, v *peerpb.Verdict) Verdict {
	return Verdict{
		ID:        fsm.TxnIDOf(id),
		Running:   v.Running,
		Committed: v.Committed,
		Revision:  v.Revision,
	}
}
