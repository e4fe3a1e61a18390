package client

import (
	"bytes"
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A latch lasts latchTimeFactor times as long as the previous attempt took, at least minLatchTime, so that others can
// finish first, and at most maxLatchTime.
const (
	minLatchTime    = 500 * time.Millisecond
	maxLatchTime    = 2 * time.Second
	latchTimeFactor = 4
	// releaseTimeout bounds the release of a latch. If that fails, the latch expires.
	releaseTimeout = 100 * time.Millisecond
)

// keyLatch keeps others away from the keys of a transaction, or of a read of several shards, during an attempt. So one
// that is overtaken again and again gets its turn before younger ones.
type keyLatch struct {
	id             uint64 // 0: there is no latch
	shards         []*cluster.Shard
	latestRevision uint64 // no write so far is above it
}

// latchKeys latches the keys that an attempt has read and would write. It latches one shard after another in the
// order of their ids, like all latches. So latches can wait for each other without a deadlock. Transactions without a
// latch do not wait for an older one, but fail with errKeysLocked. If latchKeys fails, it returns no latch. since is the
// highest revision that the client had seen before the first attempt. took is how long the last attempt lasted.
func (c *Client) latchKeys(ctx context.Context, keys []span, since uint64, took time.Duration) keyLatch {
	t := c.cluster.RoutingTable()
	if t == nil || ctx.Err() != nil {
		return keyLatch{}
	}
	reqs := latchRequests(t, keys)
	h := keyLatch{id: rand.Uint64() | 1}
	milli := uint32(min(max(latchTimeFactor*took, minLatchTime), maxLatchTime).Milliseconds())
	for _, sh := range slices.SortedFunc(maps.Keys(reqs), byID) {
		req := reqs[sh]
		req.Hold, req.Exclusive, req.Patient, req.Since, req.ForMs = h.id, true, true, since, milli
		h.shards = append(h.shards, sh) // the shard may have latched the keys even if its answer is lost
		locked := false
		err := c.cluster.AskLeader(ctx, sh, func(ctx context.Context, at cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
			req.Header = at.Header
			resp, err := at.KV.Hold(ctx, req)
			if detail, _ := cluster.NodeErrorFromStatus(err); detail.GetReason() == kvdpb.Reason_REASON_LOCKED {
				locked = true // a retry would not help
				return nil, nil
			}
			h.latestRevision = max(h.latestRevision, resp.GetPresent())
			return resp.GetHeader(), err
		})
		if err != nil || locked {
			h.release(ctx, c)
			return keyLatch{}
		}
	}
	return h
}

// releaseUnusedShards releases the latch on shards where the transaction has executed nothing. The transaction has released
// it on the others.
func (h *keyLatch) releaseUnusedShards(ctx context.Context, c *Client, keys []span) {
	t := c.cluster.RoutingTable()
	if h.id == 0 || t == nil {
		return
	}
	parts := latchRequests(t, keys)
	left := keyLatch{id: h.id, shards: slices.DeleteFunc(slices.Clone(h.shards), func(sh *cluster.Shard) bool { return parts[sh] != nil })}
	left.release(ctx, c)
}

// release releases the latch.
func (h *keyLatch) release(ctx context.Context, c *Client) {
	if h.id == 0 || len(h.shards) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()
	_ = forEachShard(h.shards, func(sh *cluster.Shard, _ func() bool) error { // if this fails, the latch expires
		return c.cluster.AskLeader(ctx, sh, func(ctx context.Context, at cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
			resp, err := at.KV.Hold(ctx, &kvdpb.HoldRequest{Header: at.Header, Hold: h.id})
			return resp.GetHeader(), err
		})
	})
}

// latchRequests returns the keys to latch in each shard.
func latchRequests(t *cluster.RoutingTable, keys []span) map[*cluster.Shard]*kvdpb.HoldRequest {
	reqs := make(map[*cluster.Shard]*kvdpb.HoldRequest)
	for _, sp := range keys {
		shards := t.ShardsWithSlots
		if sp.oneSlot && t.ShardBySlot[sp.slot] != nil {
			shards = []*cluster.Shard{t.ShardBySlot[sp.slot]}
		}
		for _, sh := range shards {
			req := reqs[sh]
			if req == nil {
				req = &kvdpb.HoldRequest{}
				reqs[sh] = req
			}
			if bytes.Equal(sp.end, keyAfter(sp.start)) {
				req.Keys = append(req.Keys, sp.start)
			} else {
				req.Ranges = append(req.Ranges, &kvdpb.KeyRange{Start: sp.start, End: sp.end})
			}
		}
	}
	return reqs
}

// spans returns the keys that the attempt has read or would write.
func (tx *Tx) spans() []span {
	var all []span
	for key := range tx.readKeys {
		all = append(all, keySpan([]byte(key)))
	}
	for key := range tx.writes {
		if _, ok := tx.readKeys[key]; !ok {
			all = append(all, keySpan([]byte(key)))
		}
	}
	for _, r := range tx.readRanges {
		if !r.span.empty() {
			all = append(all, r.span)
		}
	}
	return all
}

// spans returns the keys that the transaction reads or writes in either branch.
func (t *Txn) spans() []span {
	var all []span
	for _, cmp := range t.If {
		all = append(all, cmp.span)
	}
	for _, op := range slices.Concat(t.Then, t.Else) {
		all = append(all, op.span)
	}
	return slices.DeleteFunc(all, span.empty)
}
