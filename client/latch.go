package client

import (
	"cmp"
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	// releaseTimeout bounds the release of a latch. If that fails, the latch expires.
	releaseTimeout = 100 * time.Millisecond
	// maxConcurrentLatchPasses limits the passes in which a latch is requested from several shards concurrently. After that,
	// the client acquires it shard by shard, which is slower but cannot starve.
	maxConcurrentLatchPasses = 4
)

// keyLatch excludes other clients from a set of keys for one attempt. Transactions and cross-shard reads are optimistic,
// so a stream of writers could starve them. After conflicts they take a latch, which gives them priority over newer
// requests.
//
// A latch (requested with the Hold RPC) exists only at the leader of each shard. It expires, and is lost with the leader, so
// correctness never depends on it: the attempt still validates its reads. The commit or confirmation that names the latch
// releases it on the shards that it reaches, and the client releases the rest.
type keyLatch struct {
	// id is 0 if there is no latch.
	id      uint64
	options latchOptions
	// requested records every replica that received a request, since a node may grant one whose response is lost.
	requested map[latchTarget]cluster.ShardConn
	// latestRevision is an upper bound on the revisions of all writes so far.
	latestRevision uint64
	// appliedRevision is the revision of the last applied write.
	appliedRevision uint64
	// firstGrant is when the first shard responded. The latch expires there first.
	firstGrant time.Time
	// outdated are the shards whose slots have changed since the routing table.
	outdated []*cluster.Shard
}

// granted reports whether the latch was obtained. It may have expired or been released since.
func (h *keyLatch) granted() bool { return h.id != 0 }

// latchTarget is a shard's replica on one node.
type latchTarget struct {
	shard *cluster.Shard
	node  *grpc.ClientConn
}

// latchOptions are the same for all shards of a latch.
type latchOptions struct {
	since     uint64        // highest revision that the client had seen before the first attempt
	duration  time.Duration // time until the latch expires
	exclusive bool          // the client is going to write, so the latch also excludes readers
	// forOtherProcess ends the wait with a DismissedError when the leader doubts that its waiters are alive.
	forOtherProcess bool
}

// latchPlan returns the keys to latch in each shard, according to a routing table.
type latchPlan func(*cluster.RoutingTable) map[*cluster.Shard]*kvdpb.HoldRequest

// planForSpans returns the plan that latches keys at their owners.
func planForSpans(keys []span) latchPlan {
	return func(t *cluster.RoutingTable) map[*cluster.Shard]*kvdpb.HoldRequest { return latchRequests(t, keys) }
}

// latchKeys latches the keys of a plan. If it fails, it releases what it has latched. If others hold the keys for too long,
// it returns neither a latch nor an error.
//
// Clients cannot deadlock, because they only wait for other client latches in a shard while they hold none in shards with
// higher ids. To save round trips, latchKeys waits only for the first shard, and tries the others concurrently. For example,
// with shards 1 to 5, of which 3 is busy:
//
//  1. Wait for shard 1.
//  2. Try 2 to 5 without waiting. Shard 3 rejects the request.
//  3. Keep 1 and 2, but release 4 and 5, because the holder of 3 may be waiting for them.
//  4. Start the next pass: wait for 3, then try 4 and 5.
//
// Slots may move during a wait, so each pass uses the newest routing table.
func (c *Client) latchKeys(ctx context.Context, requestsFor latchPlan, o latchOptions) (keyLatch, error) {
	latch := keyLatch{id: rand.Uint64() | 1, options: o, requested: make(map[latchTarget]cluster.ShardConn)}
	var highestHeld uint32
	wait := true
	for pass := 0; ; pass++ {
		t := c.cluster.RoutingTable()
		if t == nil {
			return latch, nil
		}
		reqs := requestsFor(t)
		latch.followHandovers(t, reqs)
		shards := slices.SortedFunc(maps.Keys(reqs), byID)
		shards = slices.DeleteFunc(shards, func(sh *cluster.Shard) bool { return sh.ID <= highestHeld })
		if len(shards) == 0 {
			return latch, nil
		}

		if wait {
			shards = shards[:1]
		}
		granted, err := latch.request(ctx, c, shards, reqs)
		if err != nil || (granted == 0 && len(shards) == 1) {
			latch.release(ctx)
			return keyLatch{}, err
		}

		if granted > 0 {
			highestHeld = shards[granted-1].ID
			latch.firstGrant = cmp.Or(latch.firstGrant, time.Now())
		}
		latch.releaseWhere(ctx, func(sh *cluster.Shard) bool { return sh.ID > highestHeld })
		wait = granted < len(shards) || pass >= 2*maxConcurrentLatchPasses
	}
}

// followHandovers adds the shards that may just have taken over some of the keys. The routing table shows that only several round
// trips later, and meanwhile their writers would make the attempt fail.
func (h *keyLatch) followHandovers(t *cluster.RoutingTable, reqs map[*cluster.Shard]*kvdpb.HoldRequest) {
	for _, source := range h.outdated {
		for _, destination := range t.Destinations(source) {
			if req := reqs[source]; req != nil && reqs[destination] == nil {
				reqs[destination] = &kvdpb.HoldRequest{Keys: req.Keys, Ranges: req.Ranges}
			}
		}
	}
}

// request requests the latch from the shards concurrently. It returns the index of the first shard that rejected it, or
// len(shards) if none did. Only a request to a single shard waits for other clients' latches.
func (h *keyLatch) request(
	ctx context.Context, c *Client, shards []*cluster.Shard, reqs map[*cluster.Shard]*kvdpb.HoldRequest,
) (granted int, err error) {
	if invariant.Enabled {
		for target := range h.requested {
			invariant.Check(target.shard.ID < shards[0].ID, "R9: a client holds latches only on shards below those that it requests")
		}
	}

	var mu sync.Mutex // guards h, granted and dismissed
	granted = len(shards)
	dismissed := false
	var requests errgroup.Group
	for i, sh := range shards {
		req := reqs[sh]
		req.Hold = h.id
		req.Exclusive = h.options.exclusive
		req.Since = h.options.since
		req.ForMs = uint32(h.options.duration.Milliseconds())
		req.Patient = len(shards) == 1
		requests.Go(func() error {
			return c.cluster.QueueAtLeader(ctx, sh, func(ctx context.Context, leader cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
				req.Header = leader.Header
				resp, err := leader.KV.Hold(ctx, req)
				for isDismissal(err) && !h.options.forOtherProcess {
					resp, err = leader.KV.Hold(ctx, req)
				}

				mu.Lock()
				defer mu.Unlock()
				h.requested[latchTarget{sh, leader.Conn}] = leader
				if detail, _ := cluster.NodeErrorFromStatus(err); detail.GetReason() == kvdpb.Reason_REASON_LOCKED {
					granted = min(granted, i) // a retry would keep the other shards latched
					dismissed = dismissed || detail.Dismissed
					return nil, nil
				}
				h.latestRevision = max(h.latestRevision, resp.GetPresent())
				h.appliedRevision = max(h.appliedRevision, resp.GetApplied())
				if resp.GetLayout() > sh.LayoutRevision && !slices.Contains(h.outdated, sh) {
					h.outdated = append(h.outdated, sh)
				}
				return resp.GetHeader(), err
			})
		})
	}

	err = requests.Wait()
	if dismissed {
		return granted, &DismissedError{Since: h.options.since}
	}
	return granted, err
}

// isDismissal reports whether the leader has ended a wait for a latch, to find out whether its client is still there.
func isDismissal(err error) bool {
	detail, _ := cluster.NodeErrorFromStatus(err)
	return detail.GetDismissed()
}

// latchForTxn latches the keys that an attempt at a transaction has read and would write. If it fails, it returns no latch.
func (c *Client) latchForTxn(ctx context.Context, keys []span, writes bool, since uint64, duration time.Duration) keyLatch {
	if ctx.Err() != nil {
		return keyLatch{}
	}
	// If the error persists, the next attempt at the transaction reports it.
	opts := latchOptions{since: since, duration: duration, exclusive: writes}
	latch, _ := c.latchKeys(ctx, planForSpans(keys), opts)
	return latch
}

// releaseUnusedShards releases the latch on shards where the transaction has executed nothing. The transaction has released
// it on the others.
func (h *keyLatch) releaseUnusedShards(ctx context.Context, c *Client, keys []span) {
	t := c.cluster.RoutingTable()
	if !h.granted() || t == nil {
		return
	}
	parts := latchRequests(t, keys)
	maps.DeleteFunc(h.requested, func(target latchTarget, _ cluster.ShardConn) bool { return parts[target.shard] != nil })
	h.release(ctx)
}

// release releases the latch on every node that it was requested from.
func (h *keyLatch) release(ctx context.Context) {
	h.releaseWhere(ctx, func(*cluster.Shard) bool { return true })
}

// releaseWhere releases the latch on the selected shards. It does not look for the current leaders, because on a slow network
// there is no time for a second request. For the same reason it sends all requests concurrently.
func (h *keyLatch) releaseWhere(ctx context.Context, selected func(*cluster.Shard) bool) {
	if len(h.requested) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()

	var releases sync.WaitGroup
	for target, leader := range h.requested {
		if !selected(target.shard) {
			continue
		}
		delete(h.requested, target)
		releases.Go(func() {
			// Errors are ignored because the latch expires anyway.
			_, _ = leader.KV.Hold(ctx, &kvdpb.HoldRequest{Header: leader.Header, Hold: h.id})
		})
	}
	releases.Wait()
}

// latchRequests returns the keys to latch in each shard.
func latchRequests(t *cluster.RoutingTable, keys []span) map[*cluster.Shard]*kvdpb.HoldRequest {
	reqs := make(map[*cluster.Shard]*kvdpb.HoldRequest)
	for _, sp := range keys {
		shards := t.ShardsWithSlots
		if sp.oneSlot && t.Owner(sp.slot) != nil {
			shards = []*cluster.Shard{t.Owner(sp.slot)}
		}

		for _, sh := range shards {
			req := reqs[sh]
			if req == nil {
				req = &kvdpb.HoldRequest{}
				reqs[sh] = req
			}
			if sp.isKey() {
				req.Keys = append(req.Keys, sp.start)
			} else {
				req.Ranges = append(req.Ranges, &kvdpb.KeyRange{Start: sp.start, End: sp.end})
			}
		}
	}
	return reqs
}

// spans returns the keys that the attempt has read or would write. It omits counters that are only incremented: a latch would
// keep all other transactions from sharing them. But a commit gives up its latch to queue for a counter, so it could lose forever.
// The counters are therefore included once that may have happened.
func (tx *Tx) spans() []span {
	var spans []span
	for key := range tx.readKeys {
		spans = append(spans, keySpan([]byte(key)))
	}
	for key, op := range tx.writes {
		isShared := op.isIncrement() && !tx.lostUnderLatch
		if _, ok := tx.readKeys[key]; !ok && !isShared {
			spans = append(spans, keySpan([]byte(key)))
		}
	}
	for _, r := range tx.readRanges {
		if !r.span.empty() {
			spans = append(spans, r.span)
		}
	}
	return spans
}

// spans returns the keys that the transaction reads or writes in either branch. Like Tx.spans, it omits increments.
func (t *Txn) spans() []span {
	var spans []span
	for _, compare := range t.If {
		spans = append(spans, compare.span)
	}
	for _, op := range slices.Concat(t.Then, t.Else) {
		if !op.isIncrement() {
			spans = append(spans, op.span)
		}
	}
	return slices.DeleteFunc(spans, span.empty)
}

// mayWrite reports whether either branch of the transaction writes.
func (t *Txn) mayWrite() bool {
	isWrite := func(op Op) bool { return op.isWrite }
	return slices.ContainsFunc(t.Then, isWrite) || slices.ContainsFunc(t.Else, isWrite)
}
