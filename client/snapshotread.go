package client

import (
	"context"
	"errors"
	"iter"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// Reading all shards at one revision gives a consistent snapshot, but not necessarily a current one. If the client has seen
// revision 100, a shard may already have acknowledged another client's write at 105, which a linearizable read must return.
// readAtOneRevision therefore works in two phases (batchedread.go has the fast path, which combines them):
//
//  1. Read: all shards read at the same revision, initially the highest that the client has seen. From then on, none of them
//     writes at or below it.
//  2. Confirm: each shard reports whether the keys have versions above that revision. If none has, the snapshot was current
//     between the two phases. Otherwise the read is retried at the highest revision that the shards have reported.
//
// Frequent writes could fail every confirmation. So after attemptsBeforeDelay attempts, the client first takes a latch (see
// keyLatch), which makes the shards delay writes to the keys until the confirmation. The delay has a limit, which grows if an
// attempt takes longer, as over a slow network; otherwise such a read would never complete. The shards pause between such
// delays, so that writers get half of the time.

// attemptsBeforeDelay is the number of optimistic attempts at a cross-shard read before it takes a latch that delays
// writes. A read-only transaction gets one more, because its first attempt uses the revision of a single shard, which may
// be compacted or outdated on others.
const attemptsBeforeDelay = 2

// firstDelayLimit is the initial bound on how long shards delay writes. It grows if an attempt takes longer.
const firstDelayLimit = timing.FirstReadLatch

// multiShardRead is a cross-shard read that must observe a consistent snapshot.
type multiShardRead struct {
	// readAt starts reading the set at rev. It returns once all shards have responded, after which none of them writes at or
	// below rev. It narrows the set to what must be confirmed.
	readAt func(rev uint64, set *readSet) error
	// endRead discards a read started by readAt that could not be confirmed.
	endRead     func()
	readSet     readSet
	wholeSpan   span // the requested span; readSet may cover only the part that is returned
	skipConfirm bool
	contended   bool      // batched reads have used up the attempts without latches
	began       time.Time // when the batched reads began
}

// readSet describes what a cross-shard read covers: either a span or individual keys.
type readSet struct {
	groups       []slotGroup
	span         span
	keysByShard  map[*cluster.Shard][][]byte // keyed by the shards of the groups' routing table; nil for a span
	awaitsShards bool                        // the confirmation outlasts an outage
}

// isSpan reports whether the set covers a span rather than individual keys.
func (set *readSet) isSpan() bool { return set.keysByShard == nil }

// newKeyReadSet returns the read set of keys.
func newKeyReadSet(t *cluster.RoutingTable, keys iter.Seq[string]) (readSet, error) {
	set := readSet{keysByShard: make(map[*cluster.Shard][][]byte)}
	for key := range keys {
		sh := t.Owner(slot.Of([]byte(key)))
		if sh == nil {
			return set, errNoOwner
		}
		if set.keysByShard[sh] == nil {
			set.groups = append(set.groups, slotGroup{shard: sh, table: t})
		}
		set.keysByShard[sh] = append(set.keysByShard[sh], []byte(key))
	}
	return set, nil
}

// readSetsOf returns one read set for all keys, and one for each range that is not empty.
func (c *Client) readSetsOf(ctx context.Context, r *cluster.Retry, keys iter.Seq[string], ranges []span) ([]readSet, error) {
	t, err := c.cluster.WaitForTable(ctx, r.TimeLeft())
	if err != nil {
		return nil, err
	}
	keySet, err := newKeyReadSet(t, keys)
	if err != nil {
		return nil, err
	}

	sets := []readSet{keySet}
	for _, sp := range ranges {
		if sp.empty() {
			continue
		}
		groups, err := c.groupsFor(ctx, r, sp)
		if err != nil {
			return nil, err
		}
		sets = append(sets, readSet{groups: groups, span: sp})
	}
	return sets, nil
}

// regroupKeys assigns the keys of the set to their shards in t, if that table is newer. Gets find moved keys without updating
// the groups, so a latch would miss the new owner, and the old one would reject the confirmation.
func (set *readSet) regroupKeys(t *cluster.RoutingTable) {
	if len(set.keysByShard) == 0 || t == nil {
		return
	}
	if old := set.groups[0].table; t == old || t.ClusterEra != old.ClusterEra {
		return
	}

	var keys []string
	for _, shardKeys := range set.keysByShard {
		for _, key := range shardKeys {
			keys = append(keys, string(key))
		}
	}
	if next, err := newKeyReadSet(t, slices.Values(keys)); err == nil {
		*set = next
	}
}

// confirmRequest returns a request that confirms the set's keys in group g, or nil if g contains none of them.
func (set *readSet) confirmRequest(g slotGroup) *kvdpb.ConfirmRequest {
	switch {
	case set.isSpan():
		return &kvdpb.ConfirmRequest{Start: set.span.start, End: set.span.end, Slots: g.encodedSlots()}
	case !g.isSplit():
		return &kvdpb.ConfirmRequest{Keys: set.keysByShard[g.shard]}
	}

	var keys [][]byte
	for _, shardKeys := range set.keysByShard {
		for _, key := range shardKeys {
			if g.slots.Has(slot.Of(key)) {
				keys = append(keys, key)
			}
		}
	}
	if len(keys) == 0 {
		return nil
	}
	return &kvdpb.ConfirmRequest{Keys: keys}
}

// readAtOneRevision makes a cross-shard read observe a single point in time after the call, with the protocol at the top of
// this file.
func (c *Client) readAtOneRevision(ctx context.Context, deadline time.Time, rd multiShardRead) error {
	retry := c.cluster.NewRetryUntil(ctx, deadline)
	rev := max(c.cluster.Revision(), 1)
	since := rev
	delayLimit := firstDelayLimit
	var latch keyLatch
	defer func() { latch.release(ctx) }()

	attempt := 1
	if rd.contended {
		attempt += attemptsBeforeDelay
		delayLimit = grownDelayLimit(delayLimit, time.Since(rd.began))
	}
	for ; ; attempt++ {
		start := time.Now()
		// The returned part may shift before each latch, like the head of a queue, so fall back to the whole span.
		if attempt > 2*attemptsBeforeDelay {
			rd.readSet.span = rd.wholeSpan
		}
		if attempt > attemptsBeforeDelay {
			var err error
			latch, err = c.latchKeys(ctx, rd.readSet.latchRequests, latchOptions{since: since, duration: delayLimit})
			if err != nil {
				return err
			}
			rev = max(rev, latch.latestRevision)
		}

		err := rd.readAt(rev, &rd.readSet)
		if err == nil {
			rd.readSet.regroupKeys(c.cluster.RoutingTable())
		}
		switch {
		case err == nil && rd.skipConfirm && rev > 1:
			c.cluster.ObserveReadRevision(rev)
			return nil
		case errors.Is(err, ErrRevisionAhead): // the revision came from another node, and will arrive here soon
			latch.release(ctx)
			latch = keyLatch{}
			if err := backOffAfterError(ctx, retry, err); err != nil {
				return err
			}
			continue
		case err != nil && !errors.Is(err, ErrCompacted):
			// ErrCompacted is retried below: after a long idle period, every revision known to the client may be compacted.
			return err
		}

		hasResult := err == nil

		// Confirm that none of the keys has a newer version. Without a result, this only finds the next revision to try.
		groups := rd.readSet.groups
		changed, present, confirmErr := c.queryIfChanged(ctx, &rd.readSet, rev, latch.id)
		if confirmErr == nil {
			latch.releaseUnconfirmed(ctx, groups)
			latch = keyLatch{}
		}
		if hasResult && confirmErr == nil && !changed {
			c.cluster.ObserveReadRevision(rev)
			return nil
		}

		if hasResult {
			rd.endRead()
		}
		if confirmErr != nil {
			return confirmErr
		}

		delayLimit = grownDelayLimit(delayLimit, time.Since(start))
		if ctx.Err() != nil || retry.TimeLeft() <= 0 {
			retry.LastErr = &explainedError{
				Kind:    ErrUnavailable,
				Message: "the keys change too often to be read atomically: allow more time, or use Snapshot",
			}
			return retry.TimeoutError()
		}
		rev = max(rev, present)
	}
}

// grownDelayLimit returns the duration of the next latch, after an attempt that took the given time.
func grownDelayLimit(limit, took time.Duration) time.Duration {
	if took <= limit {
		return limit
	}
	return min(timing.LatchFactor*took, timing.MaxLatch)
}

// backOffAfterError records the error of an attempt and waits for the backoff. It fails if no time is left for another attempt.
func backOffAfterError(ctx context.Context, retry *cluster.Retry, err error) error {
	retry.LastErr = err
	pause := min(retry.NextPause(), retry.TimeLeft())
	if notify.Pause(ctx, pause) != nil || retry.TimeLeft() <= 0 {
		return retry.TimeoutError()
	}
	return nil
}

// releaseUnconfirmed releases the latch on shards that received no confirmation request because all their slots moved
// away. The leaders of the confirmed groups have already released it, and a latch on a former leader has no effect.
func (h *keyLatch) releaseUnconfirmed(ctx context.Context, confirmed []slotGroup) {
	h.releaseWhere(ctx, func(sh *cluster.Shard) bool {
		return !slices.ContainsFunc(confirmed, func(g slotGroup) bool { return g.shard.ID == sh.ID })
	})
}

// latchRequests is the set's latchPlan. Groups on the same shard share a request. They may know of moves that t lacks, and t
// may know of shards that have gained slots of a span since the last attempt.
func (set *readSet) latchRequests(t *cluster.RoutingTable) map[*cluster.Shard]*kvdpb.HoldRequest {
	set.regroupKeys(t)
	groups := slices.Clip(set.groups)
	if set.isSpan() && !set.span.oneSlot {
		for _, sh := range t.ShardsWithSlots {
			groups = append(groups, slotGroup{shard: sh, table: t})
		}
	}

	reqs := make(map[*cluster.Shard]*kvdpb.HoldRequest, len(groups))
	byShardID := make(map[uint32]*kvdpb.HoldRequest, len(groups))
	for _, g := range groups {
		req := byShardID[g.shard.ID]
		if req == nil {
			req = new(kvdpb.HoldRequest)
			byShardID[g.shard.ID] = req
			reqs[g.shard] = req
		}
		req.Keys = append(req.Keys, set.confirmRequest(g).GetKeys()...)
		if set.isSpan() {
			req.Ranges = []*kvdpb.KeyRange{{Start: set.span.start, End: set.span.end}}
		}
	}
	return reqs
}

// queryIfChanged checks with all shards concurrently whether any of the read keys has changed since rev. present is at
// least the revision of every write so far. If slots have moved, it follows them, and updates the groups of the set.
func (c *Client) queryIfChanged(
	ctx context.Context, set *readSet, rev, latchID uint64,
) (changed bool, present uint64, err error) {
	var (
		confirms  errgroup.Group
		confirm   func(slotGroup) error
		mu        sync.Mutex // guards changed, present and confirmed
		confirmed = make([]slotGroup, 0, len(set.groups))
	)

	confirm = func(g slotGroup) error {
		req := set.confirmRequest(g)
		if req == nil {
			return nil
		}
		req.Revision = rev
		req.Hold = latchID
		resp, rejection, err := c.confirmGroup(ctx, g, req, set.awaitsShards)
		if cluster.IsErrSlotsMoved(err) {
			replacements := c.splitGroup(g, rejection)
			if len(replacements) == 0 {
				return err
			}
			for _, next := range replacements {
				confirms.Go(func() error { return confirm(next) })
			}
			return nil
		}

		g.unownedSince = time.Time{}
		mu.Lock()
		defer mu.Unlock()
		changed = changed || resp.GetChanged()
		present = max(present, resp.GetPresent())
		confirmed = append(confirmed, g)
		return err
	}

	for _, g := range set.groups {
		confirms.Go(func() error { return confirm(g) })
	}
	err = confirms.Wait()
	set.groups = confirmed
	return changed, present, err
}

// confirmGroup sends a request to the leader of a group's shard. rejection is the node's error at the last attempt.
func (c *Client) confirmGroup(
	ctx context.Context, g slotGroup, req *kvdpb.ConfirmRequest, awaitsShard bool,
) (resp *kvdpb.ConfirmResponse, rejection *kvdpb.Error, err error) {
	if err := c.awaitGroup(ctx, g); err != nil {
		return nil, nil, err
	}

	query := c.cluster.QueryLeader
	if awaitsShard {
		query = c.cluster.AwaitLeader
	}
	err = query(ctx, g.shard, func(ctx context.Context, t cluster.ShardConn) (_ *kvdpb.ResponseHeader, err error) {
		req.Header = t.Header
		resp, err = t.KV.Confirm(ctx, req)
		if err != nil {
			rejection, _ = cluster.NodeErrorFromStatus(err)
		}
		return resp.GetHeader(), err
	})
	return resp, rejection, err
}
