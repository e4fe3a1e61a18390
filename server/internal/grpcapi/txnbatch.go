package grpcapi

import (
	"slices"
	"sync"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/twophase"
)

// txnBatch holds transactions of one message that span the same shards.
type txnBatch struct {
	key       twophase.BatchKey
	txns      []*txn // parallel to writeGroup.writeIndexes
	sizeBytes int    // at most maxGroupBytes, unless there is only one transaction
}

// addToTxnBatch adds t, the message's write at index, to a batch for its shards.
func addToTxnBatch(batches []writeGroup, index int, t *txn, a attempt, hasOwnAttempt bool) []writeGroup {
	i := slices.IndexFunc(batches, func(g writeGroup) bool {
		return !hasOwnAttempt && !g.isClosed() && g.batch.key.Equal(t.batchKey) && g.batch.sizeBytes+t.sizeBytes <= maxGroupBytes
	})
	if i < 0 {
		i = len(batches)
		batches = append(batches, writeGroup{
			logGroup:      a.newGroup(),
			batch:         &txnBatch{key: t.batchKey},
			hasOwnAttempt: hasOwnAttempt,
		})
	}

	g := &batches[i]
	g.writeIndexes = append(g.writeIndexes, index)
	g.batch.txns = append(g.batch.txns, t)
	g.batch.sizeBytes += t.sizeBytes
	return batches
}

// executeTxnBatch executes the transactions of a batch, and sets their results.
func (m *message) executeTxnBatch(g writeGroup, ops []*kvdpb.WriteOp, results []*kvdpb.WriteResult) {
	r := m.replica
	txns := make([]*twophase.Txn, len(g.writeIndexes))
	for k, i := range g.writeIndexes {
		txns[k] = g.batch.txns[k].forCoordinator(r.ID(), g.logGroup, ops[i].Seq)
	}

	var waiting sync.WaitGroup
	outcomes := r.Txns().ExecuteBatch(m.ctx, g.batch.key, txns)
	for k, res := range outcomes {
		t := g.batch.txns[k]
		result := new(kvdpb.WriteResult)
		results[g.writeIndexes[k]] = result
		switch {
		case res.Err != nil:
			result.Error = m.apiErrorOf(res.Err, r.ID())
		case t.mayReturnResults():
			// Reading the results may take a request to the participant.
			waiting.Go(func() { m.fillTxnResult(m.ctx, r, t, res.Outcome, result, m.responseLimit) })
		default:
			m.fillTxnResult(m.ctx, r, t, res.Outcome, result, m.responseLimit)
		}
	}
	waiting.Wait()
}

// mayReturnResults reports whether the response to a transaction may include results of its operations.
func (t *txn) mayReturnResults() bool {
	if t.omitsResults() {
		return false
	}
	return len(t.increments) > 1 || anyHasResult(t.req.Then) || anyHasResult(t.req.Otherwise)
}
