package client

import (
	"context"
	"sync"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// Transactions share the keys on their anchor, but lock those on other shards for a whole commit. So the anchor has to be the shard
// of the hot counter. If a transaction has several counters, the client picks the one for which it has recently queued most often.
//
// The anchor also records the outcome, so all runs of an idempotent request must pick the same. They agree by means of their
// shared sequence: write n always goes to the first counter. A run that prefers another one sends a redirect as write n, instead
// of the transaction. Whichever arrives first is the outcome for all runs. After a redirect, the transaction is write n+1.

// contentionHalfLife is the number of waits after which the earlier ones count half. It also bounds counterContention.waits.
const contentionHalfLife = 64

// counterContention counts, by slot, how often transactions have queued for their counters.
type counterContention struct {
	mu    sync.Mutex
	waits map[uint16]int
	total int
}

func (h *counterContention) add(counterSlot uint16) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.total%contentionHalfLife == 0 {
		halved := make(map[uint16]int)
		for s, n := range h.waits {
			if n > 1 {
				halved[s] = n / 2
			}
		}
		h.waits = halved
	}
	h.total++
	h.waits[counterSlot]++
}

// hottest returns the index of the increment with the most waits, or of the first among equals.
func (h *counterContention) hottest(increments []*kvdpb.PutOp) (index int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	most := 0
	for i, put := range increments {
		if n := h.waits[slot.Of(put.Key)]; n > most {
			index, most = i, n
		}
	}
	return index
}

// sendCounterTxn is sendTxn for a transaction with increments, one of which it makes the anchor.
func (c *Client) sendCounterTxn(
	ctx context.Context, t *Txn, req *kvdpb.TxnRequest, operation cluster.Operation, increments []*kvdpb.PutOp,
) (*kvdpb.TxnResponse, error) {
	sequence := cluster.SharedSequenceOf(ctx)
	for {
		req.Anchor, req.Redirect = c.chooseAnchor(sequence, increments)
		operation.Key = increments[0].Key
		if req.Anchor != 0 && !req.Redirect {
			operation.Key = increments[req.Anchor-1].Key
		}
		operation.Slot = slot.Of(operation.Key)

		resp, err := c.sendTxn(ctx, t, req, operation)
		switch {
		case err != nil:
			return nil, nameCounter(err, t.increments())
		case resp.Redirect == 0:
			c.noteContention(resp.ContendedShard, increments)
			return resp, nil
		case sequence == nil || int64(resp.Redirect) > int64(len(increments)):
			return nil, &explainedError{Kind: ErrInternal, Message: "the transaction was redirected to an anchor that it cannot use"}
		}
		sequence.SetAnchor(resp.Redirect)
	}
}

// chooseAnchor returns the fields Anchor and Redirect of a TxnRequest. sequence is nil unless the request is idempotent.
func (c *Client) chooseAnchor(sequence *cluster.SharedSequence, increments []*kvdpb.PutOp) (anchor uint32, redirect bool) {
	if sequence != nil && sequence.Anchor() != 0 {
		return sequence.Anchor(), false
	}

	hottest := c.contention.hottest(increments)
	if c.shardOfKey(increments[hottest].Key) == c.shardOfKey(increments[0].Key) {
		return 0, false
	}
	return uint32(hottest + 1), sequence != nil
}

// noteContention records that a transaction has queued on a shard, which is nil if it has not.
func (c *Client) noteContention(shard *uint32, increments []*kvdpb.PutOp) {
	for _, put := range increments {
		if shard != nil && c.shardOfKey(put.Key) == *shard {
			c.contention.add(slot.Of(put.Key))
		}
	}
}

// shardOfKey returns the owner of a key according to the cached map, or cluster.UnknownShard.
func (c *Client) shardOfKey(key []byte) uint32 {
	if table := c.cluster.RoutingTable(); table != nil {
		if owner := table.Owner(slot.Of(key)); owner != nil {
			return owner.ID
		}
	}
	return cluster.UnknownShard
}
