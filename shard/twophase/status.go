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
	// Running: this shard decides, and has not done so yet.
	Running State = iota + 1
	// Prepared: another shard decides, and this one waits for the decision.
	Prepared
	// Decided: this shard has decided, and other shards still have to execute their parts.
	Decided
)

// statusKeys is the maximum number of keys in a Status.
const statusKeys = 8

// Status describes a transaction over several shards from the view of one of them.
type Status struct {
	ID       fsm.TxnID
	State    State
	Others   []uint32      // other participating shards, as far as known here
	Revision uint64        // revision at which it was prepared or decided
	Age      time.Duration // about how long it has been in this state
	Keys     [][]byte      // first keys that it accesses here
}

// List returns the transactions over several shards in which this shard takes part. It fails with a
// *consensus.NotLeaderError, shard.ErrStopping, or the context's cause.
func (t *Txns) List(ctx context.Context) ([]Status, error) {
	term, err := t.cfg.Replica.AwaitLeadership(ctx)
	if err != nil {
		return nil, err
	}
	var all []Status
	for _, at := range t.attempts.liveIn(term) {
		others := at.txn.others(t.cfg.Shard)
		slices.Sort(others)
		all = append(all, Status{ID: at.id, State: Running, Others: others, Age: time.Since(at.since), Keys: FirstKeys(at.txn.Parts[t.cfg.Shard])})
	}
	return append(all, t.Pending()...), nil
}

// Pending returns the transactions over several shards that are prepared or decided here and have not ended, as far as
// applied by this replica. The replica need not lead.
func (t *Txns) Pending() (all []Status) {
	for _, p := range t.cfg.Replica.Intents().All() {
		all = append(all, Status{ID: p.ID, State: Prepared, Revision: p.Revision, Age: t.cfg.Clock.Since(p.Revision), Keys: firstKeys(p.Accesses)})
	}
	for _, d := range t.cfg.Replica.Intents().Decisions() {
		all = append(all, Status{ID: fsm.TxnIDOf(d.Id), State: Decided, Others: d.Participants, Revision: d.Revision, Age: t.cfg.Clock.Since(d.Revision)})
	}
	return all
}

// FirstKeys returns the first keys that a part of a transaction accesses.
func FirstKeys(op *logpb.Txn) [][]byte { return firstKeys(fsm.AccessesOf(op)) }

func firstKeys(all []conflict.Access) [][]byte {
	var keys [][]byte
	for i := range all {
		known := func(key []byte) bool { return bytes.Equal(key, all[i].Start) }
		if len(keys) < statusKeys && all[i].Kind == conflict.Keys && !slices.ContainsFunc(keys, known) {
			keys = append(keys, bytes.Clone(all[i].Start)) // the access may share memory with a large request
		}
	}
	return keys
}

// Verdict is the outcome of a transaction. If it is not running, committed or silent, it was not executed and never
// will be.
type Verdict struct {
	ID          fsm.TxnID
	Running     bool
	Committed   bool   // it was executed
	Unreachable bool   // the deciding shard does not answer
	Revision    uint64 // revision at which it was executed
}

// ResolveNow asks the deciding shards for the outcome of transactions that are prepared here (no ids: all of them), and
// executes the answers. It fails with the same errors as List and Replica.Propose.
func (t *Txns) ResolveNow(ctx context.Context, ids []fsm.TxnID) ([]Verdict, error) {
	if _, err := t.cfg.Replica.AwaitLeadership(ctx); err != nil {
		return nil, err
	}
	asked := make(map[uint32][]*logpb.TxnID)
	for _, p := range t.cfg.Replica.Intents().All() {
		if len(ids) == 0 || slices.Contains(ids, p.ID) {
			asked[p.ID.AnchorShard] = append(asked[p.ID.AnchorShard], p.ID.PB())
		}
	}
	var (
		asking sync.WaitGroup
		mu     sync.Mutex // guards what follows
		all    []Verdict
		failed error // why verdicts could not be executed here
	)
	for anchor, ids := range asked {
		asking.Go(func() {
			verdicts, err := t.queryAnchor(ctx, anchor, ids, resolveNowTimeout)
			mu.Lock()
			defer mu.Unlock()
			if err != nil && verdicts != nil {
				failed = err
				return
			}
			for i, id := range ids {
				if err != nil {
					all = append(all, Verdict{ID: fsm.TxnIDOf(id), Unreachable: true})
				} else {
					all = append(all, verdictOf(id, verdicts[i]))
				}
			}
		})
	}
	asking.Wait()
	return all, failed
}

// resolveNowTimeout limits how long ResolveNow waits for the answers of other shards. Its callers wait longer.
const resolveNowTimeout = 500 * time.Millisecond

func verdictOf(id *logpb.TxnID, v *peerpb.Verdict) Verdict {
	return Verdict{ID: fsm.TxnIDOf(id), Running: v.Running, Committed: v.Committed, Revision: v.Revision}
}
