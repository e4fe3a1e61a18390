package concurrency

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A consumer that keeps no state between its pops cannot give the shards turns. Taking from the first one to respond would starve those
// that are further away. So it queries all, and chooses at random among those that have a message.

// pollPatience is how long a choice waits for the other shards, once one has a message.
const pollPatience = 250 * time.Millisecond

// Find returns a source that probably has a message. It considers all pushes that have returned, unless their slots are moving. Each shard
// that has one is equally likely. Like any pop, it shows the status of the queues that they have a worker. Errors: ErrQueueEmpty, and any
// error from client.Get.
//
// Experimental: see [Source].
func (s *QueueSet) Find(ctx context.Context) (Source, error) {
	return s.queue.chooseSource(ctx, kvdpb.QueueAwaitRequest_MODE_CHECK)
}

// Wait is like Find, but blocks until there is a source, and outlasts outages. It has one wait open at each shard. Errors: ctx.Err(), and
// those for which Work would stop.
//
// Experimental: see [Source].
func (s *QueueSet) Wait(ctx context.Context) (Source, error) {
	return s.queue.chooseSource(ctx, kvdpb.QueueAwaitRequest_MODE_POLL)
}

// awaitShard sends one wait or query for a set. See client.Internal.AwaitMessage for shard.
func (q *Queue) awaitShard(ctx context.Context, shard uint32, mode kvdpb.QueueAwaitRequest_Mode) (_ Source, found bool, _ error) {
	resp, err := q.client.Internal().AwaitMessage(ctx, shard, &kvdpb.QueueAwaitRequest{Set: q.set, MaxInFlight: uint32(q.maxInFlight), Mode: mode})
	if err != nil {
		return 0, false, fmt.Errorf("wait for the queues under %q: %w", q.name, err)
	}
	return Source(resp.GetSlot()), resp != nil && resp.Slot != nil, nil
}

func (q *Queue) chooseSource(ctx context.Context, mode kvdpb.QueueAwaitRequest_Mode) (Source, error) {
	if err := q.check(); err != nil {
		return 0, err
	}
	for {
		shards, changed, err := q.client.Internal().QueueShards(ctx, q.set)
		if err != nil {
			return 0, fmt.Errorf("wait for the queues under %q: %w", q.name, err)
		}
		rand.Shuffle(len(shards), func(i, j int) { shards[i], shards[j] = shards[j], shards[i] })
		if source, found, err := q.firstSource(ctx, shards, changed, mode); found || err != nil {
			return source, err
		}
	}
}

// shardReport is a shard's response to chooseSource.
type shardReport struct {
	index  int
	source Source
	found  bool
	err    error
}

// firstSource returns the first of the shards that has a message. It returns neither a source nor an error if the map changes first.
func (q *Queue) firstSource(
	ctx context.Context, shards []uint32, changed <-chan struct{}, mode kvdpb.QueueAwaitRequest_Mode,
) (_ Source, found bool, _ error) {
	var requests sync.WaitGroup
	defer requests.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	waits := mode == kvdpb.QueueAwaitRequest_MODE_POLL
	reports := make(chan shardReport, 2*len(shards))
	for i, shard := range shards {
		requests.Go(func() {
			r := shardReport{index: i}
			r.source, r.found, r.err = q.awaitShard(ctx, shard, mode)
			reports <- r
			for waits && !r.found && r.err == nil {
				r.source, r.found, r.err = q.awaitShard(ctx, shard, kvdpb.QueueAwaitRequest_MODE_UNSPECIFIED)
				if r.found || r.err != nil {
					reports <- r
				}
			}
		})
	}

	best := shardReport{index: len(shards)}
	hasResponded := make([]bool, len(shards))
	var patience <-chan time.Time
	for slices.Contains(hasResponded[:best.index], false) || (waits && !best.found) {
		select {
		case r := <-reports:
			hasResponded[r.index] = true
			if r.err != nil && !best.found {
				return 0, false, r.err
			}
			if r.found && !best.found {
				patience = time.After(pollPatience)
				changed = nil
			}
			if r.found && r.index < best.index {
				best = r
			}
		case <-patience:
			return best.source, true, nil
		case <-changed:
			return 0, false, nil
		case <-ctx.Done():
			if best.found {
				return best.source, true, nil
			}
			return 0, false, context.Cause(ctx)
		}
	}
	if !best.found {
		return 0, false, ErrQueueEmpty
	}
	return best.source, true, nil
}
