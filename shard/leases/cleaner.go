package leases

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
)

const (
	// One request cleans up at most maxCleanSlots slots in a shard, by deleting at most maxCleanKeys keys. More
	// would delay the shard's writers for too long.
	maxCleanSlots = 64
	maxCleanKeys  = 250
	// cleanPause is the backoff after a failed request to a shard.
	cleanPause = 50 * time.Millisecond
	// maxForgetsPerCommand limits how many leases one command removes.
	maxForgetsPerCommand = 250
)

// cleaner deletes the keys that are attached to ended leases, on all shards, and then forgets the leases. It sends
// requests to all shards in parallel, so that an unavailable one does not delay the others.
type cleaner struct {
	replica Replica
	logger  *slog.Logger
	maxKeys int           // that one request deletes
	wake    chan struct{} // signalled when a lease has ended, or when requests to a shard are finished

	mu sync.Mutex // guards the fields below
	// deleted remembers deleted attachments until their lease is forgotten, so that a shard does not receive the same request
	// again while other shards are unavailable.
	deleted    map[attachment]bool
	busyShards map[uint32]bool // shards with requests in flight
}

// run deletes keys and forgets leases until ctx is done.
func (c *cleaner) run(ctx context.Context) {
	c.deleted = make(map[attachment]bool)
	c.busyShards = make(map[uint32]bool)
	var wg sync.WaitGroup
	defer wg.Wait()

	for {
		select {
		case <-c.wake:
		case <-ctx.Done():
			return
		}

		ending := c.replica.Leases().Ending()
		for shard, slots := range c.nextRequests(ending) {
			wg.Go(func() { c.cleanShard(ctx, shard, slots) })
		}
		if err := c.forgetLeases(ctx, ending); err != nil {
			_ = notify.Pause(ctx, cleanPause)
			notify.Wake(c.wake)
		}
	}
}

// nextRequests returns the attachments that remain to be deleted, grouped by shard. It skips busy shards, and marks the
// returned shards as busy.
func (c *cleaner) nextRequests(ending []lock.LeaseInfo) map[uint32][]*logpb.LeaseSlot {
	c.mu.Lock()
	defer c.mu.Unlock()

	shards := make(map[uint32][]*logpb.LeaseSlot)
	for _, info := range ending {
		for _, s := range info.Slots {
			shard := c.replica.ShardOf(s)
			if !c.busyShards[shard] && !c.deleted[attachment{info.ID, s}] {
				shards[shard] = append(shards[shard], &logpb.LeaseSlot{Lease: info.ID, Slot: s, Expired: info.Expired})
			}
		}
	}

	for shard := range shards {
		c.busyShards[shard] = true
	}
	return shards
}

// cleanShard deletes attachments and their keys on a shard, in batches.
func (c *cleaner) cleanShard(ctx context.Context, shard uint32, slots []*logpb.LeaseSlot) {
	for batch := range slices.Chunk(slots, maxCleanSlots) {
		began := time.Now()
		remaining, err := c.requestCleanup(ctx, shard, batch)
		if err != nil {
			c.logger.Debug("failed to delete attached keys; will retry", "on", shard, "slots", len(slots), "error", err)
			_ = notify.Pause(ctx, cleanPause)
			break
		}

		c.markDeleted(batch, remaining)
		wait := pauseForWriters(time.Since(began))
		if len(remaining) == len(batch) {
			wait = max(wait, cleanPause) // the slots may have moved, and this node needs time to get the newer map
		}
		_ = notify.Pause(ctx, wait)
	}

	c.mu.Lock()
	delete(c.busyShards, shard)
	c.mu.Unlock()
	notify.Wake(c.wake)
}

// requestCleanup sends one request to a shard and returns the attachments that are not deleted yet. It has no timeout,
// because on a shard with slow disks every retry would time out as well.
func (c *cleaner) requestCleanup(ctx context.Context, shard uint32, batch []*logpb.LeaseSlot) (left []*logpb.LeaseSlot, err error) {
	reply, err := c.replica.Call(ctx, shard, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_LeaseDrop{
		LeaseDrop: &logpb.LeaseDrop{Slots: batch, Limit: uint32(c.maxKeys)},
	}})
	return reply.GetLeaseDrop().GetRemaining(), err
}

// markDeleted marks the attachments in batch as deleted, except for those in remaining.
func (c *cleaner) markDeleted(batch, remaining []*logpb.LeaseSlot) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range batch {
		c.deleted[attachment{s.Lease, s.Slot}] = true
	}
	for _, s := range remaining {
		delete(c.deleted, attachment{s.Lease, s.Slot})
	}
}

// forgetLeases removes the ended leases whose attachments are all deleted.
func (c *cleaner) forgetLeases(ctx context.Context, ending []lock.LeaseInfo) error {
	var finished []uint64
	c.mu.Lock()
	for _, info := range ending {
		stillAttached := func(s uint32) bool { return !c.deleted[attachment{info.ID, s}] }
		if !slices.ContainsFunc(info.Slots, stillAttached) {
			finished = append(finished, info.ID)
		}
	}
	c.mu.Unlock()

	for batch := range slices.Chunk(finished, maxForgetsPerCommand) {
		forget := &logpb.LeaseForget{Leases: batch}
		cmd := leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Forget{Forget: forget}})
		if _, err := c.replica.Propose(ctx, cmd, 0 /* above */); err != nil {
			return err
		}
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.deleted, func(s attachment, _ bool) bool {
		_, exists := c.replica.Leases().Get(s.lease)
		return !exists
	})
	return nil
}
