package concurrency

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
)

// candidate is a message that can be taken.
type candidate struct {
	kv              client.KeyValue
	message         Message
	expiredBucket   string // bucket in which the message was taken before, and whose lease has ended; empty: the message waits
	followsOtherKey bool   // there is an unrelated key before this one
}

// emptySearch is a search that found no message.
type emptySearch struct {
	revision uint64 // revision of the search's first read
	scanned  bool   // it also looked for ended buckets
}

// findMessages returns messages that can be taken, at most the given number: first those whose visibility timeout has
// passed, then waiting ones, as of a revision.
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
	if err == nil && len(found)+len(waiting) == 0 && q.resetCursors() {
		waiting, rev, err = q.findWaiting(ctx, limit) // messages may have been given back, or their push took long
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

// findWaiting returns the first waiting messages after those that were taken before, as of a revision.
func (q *Queue) findWaiting(ctx context.Context, limit int) (found []candidate, rev uint64, err error) {
	for retry := true; retry && len(found) == 0; {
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

		res, err := q.session.client.Txn(ctx, client.Txn{Then: ops})
		if err != nil {
			return nil, 0, err
		}

		rev, retry = res.Revision, false
		for i, r := range res.Results {
			messages := q.parseMessages(r.KVs)
			if len(messages) == 0 && len(r.KVs) > 0 && r.More { // none of the keys is a message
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

// parseMessages returns the messages among consecutive keys.
func (q *Queue) parseMessages(kvs []client.KeyValue) (found []candidate) {
	apart := false
	for _, kv := range kvs {
		m, ok := q.parseMessage(kv)
		if ok {
			found = append(found, candidate{kv: kv, message: m, followsOtherKey: apart})
		}
		apart = !ok
	}
	return found
}

// readMessages returns the messages below a prefix, at most the given number, or with 0 all of them.
func (q *Queue) readMessages(ctx context.Context, prefix string, limit int) (found []candidate, err error) {
	for from, more := prefix, true; more; {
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
		more = len(kvs) == want && len(found) < limit // some keys were no messages
	}
	return found, nil
}

// resetCursors makes the next search start at the beginning. It returns false if it would do so anyway.
func (q *Queue) resetCursors() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	behind := len(q.cursors) > 0
	clear(q.cursors)
	return behind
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

// findExpired returns messages that were taken in buckets whose lease has ended, at most the given number, and the
// revision of its first read. It also enqueues the first delayed messages that are due.
func (q *Queue) findExpired(ctx context.Context, limit int) (found []candidate, revision uint64, err error) {
	for from, more := "", true; more; {
		page, err := q.endedBuckets(ctx, from)
		if err != nil {
			return nil, 0, err
		}
		if from == "" {
			revision = page.revision
		}

		firstDelayed, _ := slices.BinarySearch(page.ended, delayedBuckets)
		if err := q.enqueueDue(ctx, page.ended[firstDelayed:], page.revision); err != nil {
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

// bucketPage is a part of a scan for ended buckets.
type bucketPage struct {
	ended    []string
	revision uint64
	more     bool
	next     string // where the next page starts
}

// endedBuckets returns buckets that have messages, but whose lease has ended, in order, starting at the bucket from.
func (q *Queue) endedBuckets(ctx context.Context, from string) (bucketPage, error) {
	scan := func(part string) client.Op {
		first := q.prefix + part
		return client.OpRange(client.Prefix(first), client.From(first+from), client.Limit(expiredScanSize), client.KeysOnly())
	}
	res, err := q.session.client.Txn(ctx, client.Txn{Then: []client.Op{scan(takenPart), scan(leasePart)}})
	if err != nil {
		return bucketPage{}, err
	}
	messages, alive := res.Results[0], res.Results[1]
	lives, last := make(map[string]bool), ""
	for _, kv := range alive.KVs {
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
		case alive.More && lease > last: // the next call finds out whether its lease still exists
			page.next, page.more = lease, true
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
	cl, taken := q.session.client, q.prefix+takenPart
	for kv, err := range cl.Range(ctx, client.Prefix(taken), client.To(taken+delayedBuckets), client.AtRevision(revision), client.KeysOnly()) {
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
