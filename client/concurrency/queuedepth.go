package concurrency

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// The leader of a queue's shard usually has its depth in memory. It does not just after a restart or a slot move, and for more than
// 1,000 queues. The client then reads the keys.

// Depth is the number of messages in a queue, and whether it is paused.
type Depth struct {
	Waiting uint64
	Taken   uint64 // taken and not acknowledged; some of them may be free again
	Dead    uint64
	Delayed uint64 // pushed or requeued with a delay; some of them may be due
	Paused  bool
}

// QueueStats has the same measurements as the metrics of a queue.
type QueueStats struct {
	Depth
	// WaitingSince is when the oldest available message began to wait, on the cluster's clock. It is zero if none is available.
	WaitingSince time.Time
}

// Depth returns a consistent count of the messages in the queue. It returns the same errors as client.RangePage.
func (q *Queue) Depth(ctx context.Context) (Depth, error) {
	stats, err := q.stats(ctx, false /* needsAge */)
	return stats.Depth, err
}

// Stats returns the depth of the queue and the age of its backlog. It returns the same errors as Depth.
func (q *Queue) Stats(ctx context.Context) (QueueStats, error) {
	return q.stats(ctx, true /* needsAge */)
}

func (q *Queue) stats(ctx context.Context, needsAge bool) (stats QueueStats, _ error) {
	if err := q.check(); err != nil {
		return stats, err
	}
	resp, err := q.client.Internal().QueueDepth(ctx, q.name)
	if resp.GetCounted() {
		stats.Depth = Depth{Waiting: resp.Waiting, Taken: resp.Taken, Dead: resp.Dead, Delayed: resp.Delayed, Paused: resp.Paused}
		if resp.WaitingSinceMs != 0 {
			stats.WaitingSince = time.UnixMilli(resp.WaitingSinceMs)
		}
		return stats, nil
	}

	if err == nil {
		stats.Depth, err = q.countKeys(ctx)
	}
	if err == nil && needsAge {
		stats.WaitingSince, err = q.readAge(ctx, stats.Depth)
	}
	if err != nil {
		return QueueStats{}, fmt.Errorf("depth of queue %q: %w", q.name, err)
	}
	return stats, nil
}

func (q *Queue) readAge(ctx context.Context, d Depth) (waitingSince time.Time, err error) {
	counts := queue.Counts{queue.StateWaiting: int(d.Waiting), queue.StateDelayed: int(d.Delayed), queue.StateTaken: int(d.Taken)}
	err = q.withSnapshot(ctx, func(read queue.Reader) (err error) {
		waitingSince, err = q.prefix.WaitingSince(read, counts, q.wallClock())
		return err
	})
	return waitingSince, err
}

// maxKeysCountedLocally is the number of messages per part that countKeys counts by reading their keys. The cluster counts the
// rest, which is faster but includes keys of other queues.
const maxKeysCountedLocally = 1000

func (q *Queue) countKeys(ctx context.Context) (d Depth, err error) {
	// The revision must hold for the whole queue: a read of one part does not wait for a cross-shard commit to another.
	page, err := q.client.RangePage(ctx, client.Prefix(string(q.prefix)), client.Limit(1), client.KeysOnly())
	if err != nil || len(page.KVs) == 0 {
		return d, err
	}

	rev := page.Revision
	parts := []struct {
		name string
		end  string
		n    *uint64
	}{
		{queue.Waiting, "", &d.Waiting},
		{queue.Taken, q.prefix.Key(queue.Taken, queue.Delayed), &d.Taken},
		{queue.Taken + queue.Delayed, "", &d.Delayed},
		{queue.Dead, "", &d.Dead},
	}
	for _, part := range parts {
		*part.n, rev, err = q.count(ctx, part.name, part.end, rev)
		if err != nil {
			return d, err
		}
	}
	next, _, err := q.count(ctx, queue.NextJobs, "" /* end */, rev)
	if err != nil {
		return d, err
	}
	d.Delayed += next
	d.Paused, err = q.prefix.IsPaused(q.reader(ctx, client.AtRevision(rev)).Get)
	return d, err
}

// count counts the messages of a part, up to the key end if set, at rev (0 means the current revision). It also returns
// the revision that it read.
func (q *Queue) count(ctx context.Context, part, end string, rev uint64) (n, revision uint64, err error) {
	prefix := client.Prefix(q.prefix.Key(part, ""))
	from := q.prefix.Key(part, "")
	for n < maxKeysCountedLocally {
		opts := []client.RangeOption{
			prefix, client.From(from), client.To(end), client.Limit(maxKeysCountedLocally), client.KeysOnly(),
		}
		if rev != 0 {
			opts = append(opts, client.AtRevision(rev))
		}
		page, err := q.client.RangePage(ctx, opts...)
		if err != nil {
			return 0, 0, err
		}

		rev = page.Revision
		for _, kv := range page.KVs {
			if owner, _, ok := queue.CountedStateOf(kv.Key); ok && owner == q.prefix {
				n++
			}
			from = q.prefix.After(kv.Key)
		}
		if page.NextToken == "" {
			return n, rev, nil
		}
	}

	rest, err := q.client.Count(ctx, prefix, client.From(from), client.To(end), client.AtRevision(rev))
	return n + rest.Count, rev, err
}
