package web

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
)

// Sorting needs the depths of all queues, and a request for each of 10,000 would take seconds. A scan reads their keys instead. It
// measures a queue from those if one read has returned them all. Any other queue costs a request, and the scan skips its backlog.

const (
	// A read has keysPerScannedQueue keys for each queue that the previous one has found, so it is short among large queues.
	keysPerScannedQueue = 32
	maxScannedKeys      = 1024
)

// queueScan measures the queues that the caller may read.
type queueScan struct {
	client  *client.Client
	selects func(name string) bool
	visit   func(name string, stats concurrency.QueueStats) // its calls do not overlap

	readable *client.Readable
	requests *errgroup.Group // for the depths of large queues
	visiting sync.Mutex
	// open has the queues that were found, and whose keys may continue in the next read. Queues can be nested.
	open []queue.Prefix
}

// run visits each selected queue once, and returns the number of keys that it has read.
func (s *queueScan) run(ctx context.Context) (looked int, err error) {
	s.readable, err = s.client.Internal().Readable(ctx)
	if err != nil || !s.readable.Overlaps(queue.Root) {
		return 0, err
	}

	s.requests, ctx = errgroup.WithContext(ctx)
	s.requests.SetLimit(maxConcurrentCounts)
	looked, err = s.readAll(ctx)
	return looked, cmp.Or(s.requests.Wait(), err)
}

func (s *queueScan) readAll(ctx context.Context) (looked int, _ error) {
	for from, limit := queue.Root, keysPerScannedQueue; ; {
		keys, err := s.read(ctx, from, limit)
		if err != nil {
			return 0, err
		}
		looked += len(keys)
		if len(keys) < limit {
			s.measure(ctx, keys, "" /* last */)
			return looked, nil
		}

		last := keys[limit-1].Key
		found := s.measure(ctx, keys, last)
		from = last + "\x00"
		if prefix, part, _, ok := queue.Split(last); ok && strings.HasPrefix(keys[limit-keysPerScannedQueue].Key, prefix.Key(part, "")) {
			from = prefix.AfterOwnKeys(part)
		}
		limit = min(max(found, 1)*keysPerScannedQueue, maxScannedKeys)
	}
}

func (s *queueScan) read(ctx context.Context, from string, limit int) (keys []queue.Entry, _ error) {
	for kv, err := range s.readable.Range(ctx, client.Prefix(queue.Root), client.IncludeReserved(), client.From(from), client.KeysOnly(), client.Limit(limit)) {
		if err != nil {
			return nil, err
		}
		keys = append(keys, queue.Entry{Key: kv.Key, ModRevision: kv.ModRevision, Lease: kv.Lease, CreateRevision: kv.CreateRevision})
	}
	return keys, nil
}

// measure visits the queues that begin among the keys of a read. last is its last key if more may follow. It returns the number of these
// queues, and of the keys that belong to none.
func (s *queueScan) measure(ctx context.Context, keys []queue.Entry, last string) (found int) {
	byQueue := make(map[queue.Prefix][]queue.Entry)
	for _, e := range keys {
		prefix, _, _, ok := queue.Split(e.Key)
		if !ok {
			found++
		} else if !slices.Contains(s.open, prefix) {
			byQueue[prefix] = append(byQueue[prefix], e)
		}
	}

	s.open = slices.DeleteFunc(s.open, func(p queue.Prefix) bool { return !strings.HasPrefix(last, string(p)) })
	for prefix, own := range byQueue {
		isOpen := strings.HasPrefix(last, string(prefix))
		if isOpen {
			s.open = append(s.open, prefix)
		}
		// A producer may read only the queue's timers.
		name := prefix.Name()
		if !s.selects(name) || !s.readable.Covers(string(prefix)) {
			continue
		}

		if stats, ok := statsOfKeys(prefix, own); ok && !isOpen {
			s.report(name, stats)
			continue
		}
		s.requests.Go(func() error {
			stats, err := concurrency.NewQueue(s.client, name).Stats(ctx)
			if err == nil {
				s.report(name, stats)
			}
			return err
		})
	}
	return found + len(byQueue)
}

func (s *queueScan) report(name string, stats concurrency.QueueStats) {
	s.visiting.Lock()
	defer s.visiting.Unlock()
	s.visit(name, stats)
}

// statsOfKeys measures a queue from all its keys. ok is false if it has next jobs, whose age is in their values.
func statsOfKeys(prefix queue.Prefix, keys []queue.Entry) (stats concurrency.QueueStats, ok bool) {
	var counts queue.Counts
	for _, e := range keys {
		if strings.HasPrefix(e.Key, prefix.Key(queue.NextJobs, "")) {
			return stats, false
		}
		if _, state, ok := queue.StateOf(e.Key); ok {
			counts[state]++
		}
	}
	stats.Waiting = uint64(counts[queue.StateWaiting])
	stats.Delayed = uint64(counts[queue.StateDelayed])
	stats.Taken = uint64(counts[queue.StateTaken])
	stats.Dead = uint64(counts[queue.StateDead])

	indexOf := func(key string) int {
		i, _ := slices.BinarySearchFunc(keys, key, func(e queue.Entry, key string) int { return strings.Compare(e.Key, key) })
		return i
	}
	var read queue.Reader = func(from, to string, limit int, _ bool) ([]queue.Entry, bool, error) {
		start := indexOf(from)
		inRange := keys[start:max(start, indexOf(to))]
		return inRange[:min(limit, len(inRange))], len(inRange) > limit, nil
	}
	// These fail only if read does.
	stats.Paused, _ = prefix.IsPaused(read.Get)
	stats.WaitingSince, _ = prefix.WaitingSince(read, counts, time.Now())
	return stats, true
}
