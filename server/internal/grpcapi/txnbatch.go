package grpcapi

import (
	"slices"
	"sync"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/twophase"
)

// txnBatch has transactions of one message that span the same two shards.
type txnBatch struct {
	participant uint32
	txns        []*txn // parallel to writeGroup.writeIndexes
	sizeBytes   int    // at most maxGroupBytes, unless there is only one transaction
}

// addToTxnBatch adds the transaction at an index of the message to a batch for its participant.
func (m *message) addToTxnBatch(batches []writeGroup, index int, t *txn) []writeGroup {
	i := slices.IndexFunc(batches, func(g writeGroup) bool {
		return g.batch.participant == t.roundParticipant && g.batch.sizeBytes+t.sizeBytes <= maxGroupBytes
	})
	if i < 0 {
		i = len(batches)
		batches = append(batches, writeGroup{logGroup: m.attempt.newGroup(), batch: &txnBatch{participant: t.roundParticipant}})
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

	var readers sync.WaitGroup
	for k, res := range r.Txns().ExecuteBatch(m.ctx, g.batch.participant, txns) {
		t, result := g.batch.txns[k], new(kvdpb.WriteResult)
		results[g.writeIndexes[k]] = result
		switch {
		case res.Err != nil:
			result.Error = m.apiErrorOf(res.Err, r.ID())
		case !t.req.Brief && (anyHasResult(t.req.Then) || anyHasResult(t.req.Otherwise)):
			// Reading the results may take a request to the participant.
			readers.Go(func() { m.fillTxnResult(m.ctx, r, t, res.Outcome, result, m.responseLimit) })
		default:
			m.fillTxnResult(m.ctx, r, t, res.Outcome, result, m.responseLimit)
		}
	}
	readers.Wait()
}
