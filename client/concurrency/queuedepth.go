package concurrency

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// The leader of a queue's shard usually has its depth in memory. It does not just after a restart or a slot move, and for more than
// 1,000 queues. It then counts the keys of a short queue, and leaves a long one to the client.

// Depth is the number of messages in a queue, and whether it is paused.
type Depth struct {
	Waiting uint64
	Taken   uint64 // taken and not acknowledged; some of them may be free again
	Dead    uint64
	Delayed uint64 // pushed or requeued with a delay; some of them may be due
	Paused  bool
}

// QueueStatus says whether a queue is late, and why.
type QueueStatus string

// The statuses of a queue, which has the first that applies.
const (
	// QueuePaused means that it delivers nothing until Resume.
	QueuePaused = QueueStatus(queue.StatusPaused)
	// QueueNoWorker means that a message has been available for a minute, during which none was in flight.
	QueueNoWorker = QueueStatus(queue.StatusNoWorker)
	// QueueFailing means that its last three attempts have failed.
	QueueFailing = QueueStatus(queue.StatusFailing)
	// QueueBehind means that a message has been available for a minute, although its workers are running.
	QueueBehind = QueueStatus(queue.StatusBehind)
	// QueueOK means that it is not late.
	QueueOK = QueueStatus(queue.StatusOK)
)

// QueueHealth says why a queue is late.
type QueueHealth struct {
	// Status is empty if it is unknown, as while the leader of the queue's shard runs release 1.5.
	Status QueueStatus
	// These describe a recent failure of a job that will be retried, or in a failing queue, of a dead letter. FailedAt is on the
	// cluster's clock, and zero if there is no such failure.
	LastError, FailedBy string
	FailedAt            time.Time
}

// QueueStats has the same measurements as the metrics of a queue.
type QueueStats struct {
	Depth
	QueueHealth
	// WaitingSince is when the oldest available message began to wait, on the cluster's clock. It is zero if none is available.
	WaitingSince time.Time
	// Revision limits a bulk operation to the messages that the depth counts; see DeadSet and CancelUpTo.
	Revision uint64
}

// Depth returns a consistent count of the messages in the queue. It returns the same errors as client.RangePage.
func (q *Queue) Depth(ctx context.Context) (Depth, error) {
	stats, err := q.stats(ctx, nil /* resp */, true /* onlyDepth */)
	return stats.Depth, err
}

// Stats returns the depth of the queue, the age of its backlog, and why it is late. It returns the same errors as Depth.
func (q *Queue) Stats(ctx context.Context) (QueueStats, error) {
	return q.stats(ctx, nil /* resp */, false /* onlyDepth */)
}

// maxConcurrentStats bounds the queues that StatsOfQueues measures concurrently with requests of their own.
const maxConcurrentStats = 16

// StatsOfQueues returns the Stats of queues in the order of their names, usually with one request per shard. It returns the same errors
// as Queue.Stats.
//
// Experimental: intended for kvctl and the gateways. It may change in any release.
func StatsOfQueues(ctx context.Context, c *client.Client, names []string) ([]QueueStats, error) {
	ctx, memory := grant.NewScope(ctx)
	defer memory.DropAll()

	depths, err := c.Internal().QueueDepths(ctx, names)
	if err != nil {
		return nil, fmt.Errorf("depths of %d queues: %w", len(names), err)
	}

	stats := make([]QueueStats, len(names))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentStats)
	for i, name := range names {
		group.Go(func() (err error) {
			stats[i], err = NewQueue(c, name).stats(ctx, depths[name], false /* onlyDepth */)
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	return stats, nil
}

// stats requests the depth unless the caller already has the response.
func (q *Queue) stats(ctx context.Context, resp *kvdpb.QueueDepthResponse, onlyDepth bool) (stats QueueStats, err error) {
	if err := q.check(); err != nil {
		return stats, err
	}
	ctx, memory := grant.NewScope(ctx)
	defer memory.DropAll()

	if resp == nil {
		resp, err = q.client.Internal().QueueDepth(ctx, q.name)
	}
	if resp.GetCounted() && resp.Revision == 0 && !onlyDepth {
		resp, err = q.depthAfterRevision(ctx)
	}

	switch {
	case resp.GetCounted():
		stats.Depth = Depth{Waiting: resp.Waiting, Taken: resp.Taken, Dead: resp.Dead, Delayed: resp.Delayed, Paused: resp.Paused}
		stats.WaitingSince = timeOfMs(resp.WaitingSinceMs)
		stats.Revision = resp.Revision
	case err == nil:
		stats.Depth, stats.Revision, err = q.countKeys(ctx)
		if err == nil && !onlyDepth {
			stats.WaitingSince, err = q.readAge(ctx, stats.Depth)
		}
	}
	if err != nil {
		return QueueStats{}, fmt.Errorf("depth of queue %q: %w", q.name, err)
	}

	stats.QueueHealth = QueueHealth{
		Status:    QueueStatus(resp.GetStatus()),
		LastError: string(resp.GetLastError()),
		FailedBy:  string(resp.GetFailedBy()),
		FailedAt:  timeOfMs(resp.GetFailedAtMs()),
	}
	if stats.Status == "" && stats.Paused {
		stats.Status = QueuePaused
	}
	return stats, nil
}

// depthAfterRevision requests the depth from a leader that lacks level.FailureWorkers, and so reports no revision.
func (q *Queue) depthAfterRevision(ctx context.Context) (*kvdpb.QueueDepthResponse, error) {
	// In this order: a bulk operation up to the revision must not reach a message that the counts lack.
	page, err := q.client.RangePage(ctx, client.Prefix(string(q.prefix)), client.Limit(1), client.KeysOnly())
	if err != nil {
		return nil, err
	}
	resp, err := q.client.Internal().QueueDepth(ctx, q.name)
	if err != nil {
		return nil, err
	}
	resp.Revision = page.Revision
	return resp, nil
}

// timeOfMs converts a Unix time in which 0 means none.
func timeOfMs(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms)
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

// countKeys returns the depth, and the revision at which it has read it.
func (q *Queue) countKeys(ctx context.Context) (d Depth, rev uint64, err error) {
	// The revision must hold for the whole queue: a read of one part does not wait for a cross-shard commit to another.
	page, err := q.client.RangePage(ctx, client.Prefix(string(q.prefix)), client.Limit(1), client.KeysOnly())
	if err != nil || len(page.KVs) == 0 {
		return d, page.Revision, err
	}

	rev = page.Revision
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
			return d, rev, err
		}
	}
	next, _, err := q.count(ctx, queue.NextJobs, "" /* end */, rev)
	if err != nil {
		return d, rev, err
	}
	d.Delayed += next
	d.Paused, err = q.prefix.IsPaused(q.reader(ctx, client.AtRevision(rev)).Get)
	return d, rev, err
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
