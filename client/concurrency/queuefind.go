package concurrency

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
)

// A consumer finds available messages in two places (see queue.go for the key layout):
//
//   - Waiting messages are under r/. findWaiting reads each priority from its cursor, which is normally the key that this Queue
//     took last. A Nack or a slow push can insert a message before a cursor, so the cursors are reset by each scan, and
//     before the queue is reported as empty.
//   - Taken messages are under p/BUCKET/, and become available again when the timer key t/BUCKET expires. findExpired reads
//     both ranges in one transaction and compares them: given p/7f/..., p/9c/... and only t/9c, bucket 7f has ended.
//
// A search that includes findExpired is called a scan. It runs at most once per rescanInterval, unless forceScan requests it.
//
// A search reserves nothing. The transaction that takes the candidates checks that they are still available (see takeTxn).
// Every range may also contain unrelated keys, such as those of a queue with a longer name, which the search skips.

// candidate is a message that can be taken.
type candidate struct {
	kv              client.KeyValue
	message         Message
	expiredBucket   string // expired bucket that holds the message; empty for a waiting message
	followsOtherKey bool   // there is an unrelated key before this one
}

// emptySearch is a search that found no message.
type emptySearch struct {
	revision uint64 // revision of the search's first read
	scanned  bool   // the search also looked for expired buckets
}

// findMessages returns up to limit messages that can be taken: first those whose visibility timeout has expired, then
// waiting ones. rev is the revision at which the waiting messages were read.
func (q *Queue) findMessages(ctx context.Context, limit int) (found []candidate, rev uint64, err error) {
	search := emptySearch{scanned: q.beginScanIfDue()}
	if search.scanned {
		found, search.revision, err = q.findExpired(ctx, limit)
		if err != nil || len(found) == limit {
			q.forceScan() // there may be more expired messages
			return found, 0, err
		}
	}

	waiting, rev, err := q.findWaiting(ctx, limit-len(found))
	if err == nil && len(found)+len(waiting) == 0 {
		// Requeued messages and slow pushes may lie before the cursors.
		if hadCursors := q.resetCursors(); hadCursors {
			waiting, rev, err = q.findWaiting(ctx, limit)
		}
	}

	if err == nil && len(found)+len(waiting) == 0 {
		if !search.scanned {
			search.revision = rev
		}
		q.mu.Lock()
		q.lastEmpty = search
		q.mu.Unlock()
	}
	return append(found, waiting...), rev, err
}

// findWaiting returns up to limit waiting messages after the cursors, and the revision at which it read them.
func (q *Queue) findWaiting(ctx context.Context, limit int) (found []candidate, rev uint64, err error) {
	retry := true
	for retry && len(found) == 0 {
		res, err := q.readTxn(ctx, client.Txn{Then: q.waitingRanges(limit)})
		if err != nil {
			return nil, 0, err
		}

		rev, retry = res.Revision, false
		for i, r := range res.Results {
			messages := q.parseMessages(r.KVs)
			onlyUnrelatedKeys := len(messages) == 0 && len(r.KVs) > 0
			if onlyUnrelatedKeys && r.More {
				retry = true
				q.mu.Lock()
				q.cursors[byte(MaxPriority-i)] = q.keyAfter(r.KVs[len(r.KVs)-1].Key)
				q.mu.Unlock()
			}
			found = append(found, messages[:min(len(messages), limit-len(found))]...)
			if r.More {
				break // lower priorities must not overtake the rest of this one
			}
		}
	}
	return found, rev, nil
}

// waitingRanges returns one range read per priority, highest first. Each starts at the priority's cursor, if it has one.
func (q *Queue) waitingRanges(limit int) []client.Op {
	ops := make([]client.Op, MaxPriority+1)
	for i := range ops {
		p := byte(MaxPriority - i)
		from, to := priorityRange(p)
		from = q.prefix + waitingPart + from
		q.mu.Lock()
		if cursor := q.cursors[p]; cursor != "" {
			from = cursor
		}
		q.mu.Unlock()
		ops[i] = client.OpRange(client.From(from), client.To(q.prefix+waitingPart+to), client.Limit(limit))
	}
	return ops
}

// readTxn runs a read-only transaction. It fails if a concurrent compaction has lost a result, which would look empty.
func (q *Queue) readTxn(ctx context.Context, txn client.Txn) (client.TxnResult, error) {
	res, err := q.session.client.Txn(ctx, txn)
	if slices.ContainsFunc(res.Results, func(r client.OpResult) bool { return r.Err != nil }) {
		return res, fmt.Errorf("%w: a compaction interrupted the read", client.ErrUnavailable)
	}
	return res, err
}

// parseMessages returns the messages among consecutive keys.
func (q *Queue) parseMessages(kvs []client.KeyValue) (found []candidate) {
	afterOtherKey := false
	for _, kv := range kvs {
		m, ok := q.parseMessage(kv)
		if ok {
			found = append(found, candidate{kv: kv, message: m, followsOtherKey: afterOtherKey})
		}
		afterOtherKey = !ok
	}
	return found
}

// readMessages returns up to limit messages under a prefix, or all of them if limit is 0.
func (q *Queue) readMessages(ctx context.Context, prefix string, limit int) (found []candidate, err error) {
	from := prefix
	more := true
	for more {
		var kvs []client.KeyValue
		want := max(limit-len(found), 0)
		for kv, err := range q.session.client.Range(ctx, client.Prefix(prefix), client.From(from), client.Limit(want)) {
			if err != nil {
				return nil, err
			}
			kvs = append(kvs, kv)
			from = q.keyAfter(kv.Key)
		}
		found = append(found, q.parseMessages(kvs)...)
		more = len(kvs) == want && len(found) < limit // some keys were not messages
	}
	return found, nil
}

// resetCursors makes the next search start at the beginning. It returns false if it would do so anyway.
func (q *Queue) resetCursors() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	hadCursors := len(q.cursors) > 0
	clear(q.cursors)
	return hadCursors
}

// beginScanIfDue reports whether to search the whole queue now. If so, it resets the cursors.
func (q *Queue) beginScanIfDue() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	now := time.Now()
	if !q.lastScan.IsZero() && now.Sub(q.lastScan) < rescanInterval {
		return false
	}
	q.lastScan = now
	clear(q.cursors)
	return true
}

// forceScan makes the next search cover the whole queue.
func (q *Queue) forceScan() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.lastScan = time.Time{}
}

// advanceCursors makes the next search start after the messages that were taken.
func (q *Queue) advanceCursors(taken []candidate) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, c := range taken {
		if c.expiredBucket == "" {
			q.cursors[byte(c.message.Priority)] = c.kv.Key
		}
	}
}

// findExpired returns up to limit messages from buckets whose lease has expired, and the revision of its first read. It
// also enqueues the first delayed messages that are due.
func (q *Queue) findExpired(ctx context.Context, limit int) (found []candidate, revision uint64, err error) {
	from := ""
	more := true
	for more {
		page, err := q.endedBuckets(ctx, from)
		if err != nil {
			return nil, 0, err
		}
		if from == "" {
			revision = page.revision
		}

		firstDelayed, _ := slices.BinarySearch(page.ended, delayedBuckets)
		due, err := q.restartTimers(ctx, page.ended[firstDelayed:])
		if err != nil {
			return nil, 0, err
		}
		if err := q.enqueueDue(ctx, due, page.revision); err != nil {
			return nil, 0, err
		}
		for _, lease := range page.ended[:firstDelayed] {
			expired, err := q.readMessages(ctx, q.prefix+takenPart+lease+"/", limit-len(found))
			if err != nil {
				return nil, 0, err
			}
			for _, c := range expired {
				c.expiredBucket = lease
				found = append(found, c)
			}
			if len(found) == limit {
				return found, revision, nil
			}
		}

		// Delayed buckets are sorted by due time, so one full page of them is enough, unless its timers are all overdue:
		// their producer's clock is behind, or they have restarted.
		isOverdue := len(page.ended) == 0 && page.next < delayedBucketPrefix(time.Now())
		more = page.more && (from < delayedBuckets || isOverdue)
		from = page.next
	}
	return found, revision, nil
}

// bucketPage is one page of a scan for expired buckets.
type bucketPage struct {
	ended    []string
	revision uint64
	more     bool
	next     string // where the next page starts
}

// endedBuckets returns, in order, the non-empty buckets whose lease has expired, starting at bucket from.
func (q *Queue) endedBuckets(ctx context.Context, from string) (bucketPage, error) {
	scan := func(part string) client.Op {
		first := q.prefix + part
		return client.OpRange(client.Prefix(first), client.From(first+from), client.Limit(expiredScanSize), client.KeysOnly())
	}
	res, err := q.readTxn(ctx, client.Txn{Then: []client.Op{scan(takenPart), scan(leasePart)}})
	if err != nil {
		return bucketPage{}, err
	}

	messages, timers := res.Results[0], res.Results[1]
	lives := make(map[string]bool)
	last := ""
	for _, kv := range timers.KVs {
		last = strings.TrimPrefix(kv.Key, q.prefix+leasePart)
		lives[last] = kv.Lease != 0 // a restore may bring keys back without their leases
	}

	page := bucketPage{revision: res.Revision, more: messages.More}
	before := ""
	for _, kv := range messages.KVs {
		if _, _, ok := q.parseKey(kv.Key); !ok {
			page.next = strings.TrimPrefix(q.keyAfter(kv.Key), q.prefix+takenPart)
			continue
		}
		lease, _, _ := strings.Cut(strings.TrimPrefix(kv.Key, q.prefix+takenPart), "/")
		page.next = lease + "0" // "0" follows "/", so this skips the rest of the bucket
		switch {
		case timers.More && lease > last: // the next call finds out whether its lease still exists
			page.next = lease
			page.more = true
			return page, nil
		case lease != before && !lives[lease]:
			page.ended = append(page.ended, lease)
		}
		before = lease
	}
	return page, nil
}

// TakenAt returns the message that a pop delivered at a revision. Errors: ErrQueueEmpty if there is none, and any error from
// client.Range.
//
// Experimental: see [client.IdempotentRequest].
func (q *Queue) TakenAt(ctx context.Context, revision uint64) (Message, error) {
	cl := q.session.client
	taken := q.prefix + takenPart
	keys := cl.Range(ctx, client.Prefix(taken), client.To(taken+delayedBuckets), client.AtRevision(revision), client.KeysOnly())
	for kv, err := range keys {
		if err != nil {
			return Message{}, err
		}
		if kv.ModRevision != revision {
			continue
		}

		kv, err = cl.Get(ctx, kv.Key, client.AtRevision(revision))
		if err != nil {
			return Message{}, err
		}
		if m, ok := q.parseMessage(kv); ok {
			return m, nil
		}
	}
	return Message{}, ErrQueueEmpty
}
