package queues

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/store"
)

// maxCountedQueues limits the non-empty queues whose messages a shard counts separately. Each costs a few reads per scrape.
const maxCountedQueues = 1000

var byQueueAndState = &store.Grouping{
	Prefix:    []byte(queue.Root),
	MaxGroups: maxCountedQueues,
	Classify: func(key []byte) (string, int, bool) {
		prefix, state, ok := queue.StateOf(string(key))
		return string(prefix), int(state), ok
	},
}

// CountMessages continues to count the messages in a store, and reports whether some remain. Followers count too, so that a new
// leader needs no scan.
func CountMessages(ctx context.Context, st *store.Store) (counting bool) {
	complete, err := st.AdvanceTally(ctx, byQueueAndState)
	return err == nil && !complete // a store reports its own failure
}

// Stats describes a non-empty queue.
type Stats struct {
	Prefix       queue.Prefix
	Counts       queue.Counts
	WaitingSince time.Time // see queue.Prefix.WaitingSince
}

// ReadStats describes the queues in a store, or none while CountMessages has not finished. untracked counts the messages of the
// queues beyond maxCountedQueues. If a read fails, only the age of its queue is missing.
func ReadStats(ctx context.Context, st *store.Store) (stats []Stats, untracked queue.Counts) {
	tally, _ := st.Tally()
	for prefix, counts := range tally.Groups {
		s := Stats{Prefix: queue.Prefix(prefix), Counts: queue.Counts(counts)}
		s.WaitingSince, _ = s.Prefix.WaitingSince(snapshotReader(ctx, st), s.Counts)
		stats = append(stats, s)
	}
	return stats, queue.Counts(tally.Overflow)
}

// snapshotReader returns a reader that keeps to the revision of its first read.
func snapshotReader(ctx context.Context, st *store.Store) queue.Reader {
	var revision uint64
	return func(from, to string, limit int, withValues bool) (entries []queue.Entry, more bool, err error) {
		page := store.RangePage{More: true, Next: []byte(from)}
		for page.More && len(page.Versions) == 0 { // a page may only have skipped deleted keys
			page, err = st.Range(ctx, store.RangeOptions{Start: page.Next, End: []byte(to), Revision: revision, Limit: limit, KeysOnly: !withValues})
			if err != nil {
				return nil, false, err
			}
			revision = page.Revision
		}

		for _, v := range page.Versions {
			entries = append(entries, queue.Entry{Key: string(v.Key), Value: v.Value, ModRevision: v.ModRevision, Lease: v.Lease})
		}
		return entries, page.More, nil
	}
}
