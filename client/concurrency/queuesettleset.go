package concurrency

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// The outcomes of a QueueSet are settled with one transaction per shard, whatever their queues are. A shard that is unavailable thus
// fails only its own. The map only guides this: if it is outdated, a transaction is cross-shard.

// settleDeliveries settles distinct deliveries, and sets the error of each that stays unsettled.
func (q *Queue) settleDeliveries(ctx context.Context, all []*delivery) {
	// A delivery belongs to its consumer, whether or not that still holds a lock.
	ctx = client.Unfenced(ctx)
	if q.set == nil {
		settleOrSplit(ctx, all)
		return
	}

	var settles sync.WaitGroup
	for _, part := range groupBy(all, func(d *delivery) uint32 { return q.shardOf(d.Queue) }) {
		settles.Go(func() { settleOrSplit(ctx, part) })
	}
	settles.Wait()
}

// shardOf returns the shard that probably has a queue of the set. For a single queue, it returns 0.
func (q *Queue) shardOf(name string) uint32 {
	if q.set == nil {
		return 0
	}
	slotID, _ := queue.PrefixOf(name).Slot()
	return q.client.Internal().ShardOfSlot(slotID)
}

func groupBy[T any](items []T, shardOf func(T) uint32) map[uint32][]T {
	groups := make(map[uint32][]T)
	for _, item := range items {
		shard := shardOf(item)
		groups[shard] = append(groups[shard], item)
	}
	return groups
}

// settleOrSplit bisects the queues after a rejection, so that the quota or the permission of one changes nothing for the others.
func settleOrSplit(ctx context.Context, all []*delivery) {
	err := settleAll(ctx, all)
	if err == nil {
		return
	}
	rest := slices.DeleteFunc(slices.Clone(all), func(d *delivery) bool { return d.state != unsettled })
	if !isRejection(err) || !spansQueues(all) {
		for _, d := range rest {
			d.err = err
		}
		return
	}

	slices.SortStableFunc(rest, func(a, b *delivery) int { return cmp.Compare(a.queue.prefix, b.queue.prefix) })
	var starts []int // of the queues
	for i, d := range rest {
		if i == 0 || d.queue.prefix != rest[i-1].queue.prefix {
			starts = append(starts, i)
		}
	}
	middle := starts[len(starts)/2]

	var half sync.WaitGroup
	half.Go(func() { settleOrSplit(ctx, rest[:middle]) })
	settleOrSplit(ctx, rest[middle:])
	half.Wait()
}

func spansQueues(deliveries []*delivery) bool {
	return slices.ContainsFunc(deliveries, func(d *delivery) bool { return d.queue.prefix != deliveries[0].queue.prefix })
}
