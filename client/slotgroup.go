package client

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// slotGroup is the share of a read or watch that one shard is expected to serve. Keys are hashed to slots, which can move
// between shards. Each slot is in exactly one group of the operation, so no key is missed or returned twice.
//
// A group begins as all slots of a shard in the cluster map. If the shard's slots have changed, it rejects the request and
// reports those that it owns. The client then splits the group. For example, if slot 12 is moving from shard 1 to shard 2:
//
//	before:  {shard 1: 10 11 12}                {shard 2: 20 21}
//	after:   {shard 1: 10 11}  {shard 2: 12}    {shard 2: 20 21}
//
// If shard 2 does not own slot 12 yet, it rejects the new group too, which is then retried with a backoff. So the client
// neither repeats the work of other groups, nor waits for a new map, which only the meta shard can write.
type slotGroup struct {
	shard *cluster.Shard
	table *cluster.RoutingTable // source of shard; nil for a single-slot group, which is never split
	slots *slot.Set             // nil means all of the shard's slots in table
	// unownedSince is when a shard first reported that it does not own the slots. It is zero if the last shard to respond
	// owned them.
	unownedSince time.Time
}

// isSplit reports whether the group results from a split, and so lists its slots explicitly.
func (g slotGroup) isSplit() bool { return g.slots != nil }

// groupsFor returns a group for each shard that has keys of the span, for the next attempt at an operation.
func (c *Client) groupsFor(ctx context.Context, r *cluster.Retry, s span) ([]slotGroup, error) {
	t, err := c.tableFor(ctx, r)
	if err != nil {
		return nil, err
	}

	shards := shardsOfSpan(t, r, s)
	if s.oneSlot {
		t = nil
	}
	groups := make([]slotGroup, len(shards))
	for i, sh := range shards {
		groups[i] = slotGroup{shard: sh, table: t}
	}
	return groups, nil
}

// encodedSlots returns the Slots field for the group's requests.
func (g slotGroup) encodedSlots() []byte {
	if !g.isSplit() {
		return nil
	}
	return g.slots[:]
}

// splitGroup returns the replacements for a group that its shard has rejected. It returns nil if the operation must
// restart with a newer map, for example because the rejection names no slots.
func (c *Client) splitGroup(g slotGroup, rejection *kvdpb.Error) []slotGroup {
	owned, err := slot.ParseSet(rejection.GetOwnedSlots())
	if err != nil || g.table == nil {
		return nil
	}
	t := c.cluster.RoutingTable()
	if t == nil || t.ClusterEra != g.table.ClusterEra {
		return nil
	}

	unownedSince := g.unownedSince
	if unownedSince.IsZero() {
		unownedSince = time.Now()
	}

	// Partition the slots by the shard to try next, keeping slots that stayed apart from those that left.
	type destination struct {
		shard uint32
		owns  bool
	}
	var groups []slotGroup
	slotsByDestination := make(map[destination]*slot.Set)
	for s := range g.allSlots().All() {
		next := slotGroup{shard: g.shard, table: g.table}
		if !owned.Has(s) {
			next.unownedSince = unownedSince
			if sh := t.NextOwner(s, g.shard.ID); sh != nil {
				next.shard = sh
			}
		}

		to := destination{next.shard.ID, owned.Has(s)}
		if slotsByDestination[to] == nil {
			next.shard = next.shard.ForExplicitSlots()
			next.slots = new(slot.Set)
			slotsByDestination[to] = next.slots
			groups = append(groups, next)
		}
		slotsByDestination[to].Add(s)
	}
	return groups
}

// allSlots returns the slots of the group. They must not be modified.
func (g slotGroup) allSlots() *slot.Set {
	if !g.isSplit() {
		return g.table.SlotsByShard[g.shard]
	}
	return g.slots
}

// backoff returns how long to wait before the group's first request.
func (g slotGroup) backoff() time.Duration {
	if g.unownedSince.IsZero() {
		return 0
	}
	return cluster.UnownedSlotPause(g.unownedSince)
}

// errSlotsUnowned is the last error of a read that has run out of time while it followed moving slots.
var errSlotsUnowned = &explainedError{
	Kind:    ErrUnavailable,
	Message: "some slots are moving between shards and have no owner yet: try again",
}

// awaitGroup waits for the backoff of a group. It fails at the deadline of ctx, or if there is none, once the slots have had no
// owner for Config.Timeout.
func (c *Client) awaitGroup(ctx context.Context, g slotGroup) error {
	if g.unownedSince.IsZero() {
		return nil
	}

	deadline, ok := ctx.Deadline()
	if !ok {
		deadline = g.unownedSince.Add(c.cfg.Timeout)
	}
	if notify.Pause(ctx, g.backoff()) == nil && time.Now().Before(deadline) {
		return nil
	}

	r := c.cluster.NewRetry(ctx)
	r.LastErr = errSlotsUnowned
	return r.TimeoutError()
}
