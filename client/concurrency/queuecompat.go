package concurrency

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// Below feature level 6, the client finds the available messages, and moves them in a transaction if they are unchanged. Of the
// consumers that race for a message, all but one start over, so this does not scale to many.

const (
	// rescanInterval is how often a consumer scans for buckets that have ended.
	rescanInterval = time.Second
	// idleRescanInterval replaces rescanInterval while a watch covers all changes since the last scan. Such a watch misses
	// only in-flight messages that were restored from a backup.
	idleRescanInterval = 30 * time.Second
)

// compatConsumer takes messages with transactions.
type compatConsumer struct {
	*Queue

	mu              sync.Mutex // guards the fields below
	bucket          bucket     // receives newly taken messages
	lastScan        time.Time
	lastDueRevision uint64 // see dueRevision
	// emptyAt is a revision before the last search that found no message, and scannedAll whether that included a scan.
	emptyAt    uint64
	scannedAll bool
}

// bucket is a group of taken messages that share a lease. With a visibility timeout of 40 s, the lease lasts 50 s, and the bucket
// accepts messages for the first 10 s.
type bucket struct {
	name        string // the lease ID in hex
	lease       uint64
	usableUntil time.Time // messages taken before this Session.now time get a full visibility timeout
}

// take is Queue.take.
func (c *compatConsumer) take(ctx context.Context, count int) (deliveries, error) {
	found, err := c.find(ctx, count)
	if err != nil {
		return deliveries{}, err
	}
	b, err := c.currentBucket(ctx)
	if err != nil {
		return deliveries{}, err
	}

	timer := c.prefix.Key(queue.Timers, b.name)
	txn := client.Txn{If: []client.Compare{client.IfExists(timer)}, Else: []client.Op{client.OpGet(timer)}}
	var messages []Message
	for i := range found {
		moved, _ := c.prefix.Deliver(&found[i], b.name, c.maxAttempts)
		txn.If = append(txn.If, c.stillAvailable(&found[i])...)
		txn.Then = append(txn.Then, client.OpDelete(found[i].Key), client.OpPut(moved.Key, moved.Value))
		if m, _ := c.prefix.Parse(moved); m.Bucket() != "" {
			messages = append(messages, newMessage(m.ID, m.Attempts, m.Payload))
		}
	}

	res, err := c.session.client.Txn(ctx, txn)
	if err != nil {
		return deliveries{}, err
	}
	if !res.Succeeded {
		if res.Results[0].KV == nil {
			c.retire(b)
		}
		return deliveries{}, nil
	}
	return deliveries{messages: messages, usableUntil: c.extendBucket(ctx, b)}, nil
}

// stillAvailable returns the compares that hold while no other consumer has taken or renewed a message.
func (c *compatConsumer) stillAvailable(m *queue.Message) []client.Compare {
	compares := []client.Compare{client.IfModRevision(m.Key, client.Equal, m.ModRevision)}
	if bucket := m.Bucket(); bucket != "" {
		compares = append(compares, client.IfLease(c.prefix.Key(queue.Timers, bucket), client.Equal, 0))
	}
	return compares
}

// find returns up to count available messages, or ErrQueueEmpty.
func (c *compatConsumer) find(ctx context.Context, count int) ([]queue.Message, error) {
	c.mu.Lock()
	scan := time.Since(c.lastScan) >= rescanInterval
	if scan {
		c.lastScan = time.Now()
	}
	c.mu.Unlock()

	read := c.reader(ctx)
	if !scan {
		found, err := c.prefix.Available(read, nil /* buckets */, count)
		if len(found) > 0 || err != nil {
			return found, err
		}
	}

	// A wait begins at this revision, so an empty queue must be read after it.
	revision, err := c.currentRevision(ctx)
	var expired []string
	if scan && err == nil {
		expired, err = c.scan(ctx, revision)
	}
	if err != nil {
		return nil, err
	}
	found, err := c.prefix.Available(read, expired, count)
	if len(found) > 0 || err != nil {
		return found, err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.emptyAt = revision
	c.scannedAll = scan
	return nil, ErrQueueEmpty
}

// scan returns buckets whose visibility timeout has expired, and enqueues the first delayed messages that are due.
func (c *compatConsumer) scan(ctx context.Context, rev uint64) (expired []string, err error) {
	// This host's clock may be behind, and so may the revision of an idle shard. After a restore, that revision is ahead.
	now := time.Now()
	if atLeast := revision.Time(rev).Add(-revision.SuccessorMargin); atLeast.After(now) {
		now = atLeast
	}
	ended, err := c.prefix.EndedBuckets(c.reader(ctx), now, queue.MaxBatch)
	if len(ended.Expired)+len(ended.Delayed) > 0 || err != nil {
		c.forceScan() // there may be more
	}
	if err != nil {
		return nil, err
	}

	due, err := c.restartTimers(ctx, ended.Delayed, now)
	if err != nil {
		return nil, err
	}
	return ended.Expired, c.enqueueDue(ctx, due, rev)
}

func (c *compatConsumer) forceScan() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lastScan = time.Time{}
}

// restartTimers sets a new timer for each delayed bucket that has ended before its due time, and returns the other messages.
func (c *compatConsumer) restartTimers(ctx context.Context, ended []string, now time.Time) (due []queue.Message, err error) {
	messages, err := c.prefix.InBuckets(c.reader(ctx), ended)
	if err != nil {
		return nil, err
	}
	for _, m := range messages {
		left, early := m.EndedEarly(now)
		if !early {
			due = append(due, m)
			continue
		}

		key := c.prefix.Key(queue.Timers, m.Bucket())
		err := c.withTimer(ctx, min(left, client.MaxLeaseTTL), func(timer client.PutOption) error {
			_, err := c.session.client.Txn(ctx, client.Txn{
				If:   []client.Compare{client.IfLease(key, client.Equal, 0)},
				Then: []client.Op{client.OpPut(key, nil /* value */, timer)},
			})
			return err
		})

		// A full queue must remain consumable. The message stays hidden, and a later scan tries again.
		if err != nil && !errors.Is(err, client.ErrQuota) {
			return nil, err
		}
	}
	return due, nil
}

// dueRevision returns increasing revisions from rev on. A message keeps its sequence number, so only these can order a batch.
func (c *compatConsumer) dueRevision(rev uint64) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lastDueRevision = max(c.lastDueRevision+1, rev)
	return c.lastDueRevision
}

// enqueueDue moves delayed messages behind those that were pushed up to a revision.
func (c *compatConsumer) enqueueDue(ctx context.Context, due []queue.Message, rev uint64) error {
	if len(due) == 0 {
		return nil
	}

	var txn client.Txn
	for i := range due {
		m := &due[i]
		position := queue.WithRevision(queue.PositionOf(m.ID), c.dueRevision(rev))
		txn.If = append(txn.If, c.stillAvailable(m)...)
		txn.Then = append(txn.Then,
			client.OpDelete(m.Key),
			client.OpDelete(c.prefix.Key(queue.Timers, m.Bucket())), // it may exist without a lease
			client.OpPut(c.prefix.Key(queue.Waiting, position), m.Value))
	}
	_, err := c.session.client.Txn(ctx, txn) // a failed compare means that another consumer was first
	return err
}

// currentBucket returns a bucket for messages that are taken now.
func (c *compatConsumer) currentBucket(ctx context.Context) (bucket, error) {
	c.mu.Lock()
	b := c.bucket
	c.mu.Unlock()
	now := c.session.now()
	if b.name != "" && now.Before(b.usableUntil) {
		return b, nil
	}

	lease, err := c.session.client.Grant(ctx, c.visibility+c.slack(), client.ForLock(string(c.prefix)))
	if err != nil {
		return b, err
	}
	b = bucket{name: strconv.FormatUint(lease, 16), lease: lease, usableUntil: now.Add(c.slack())}
	if _, err := c.session.client.Put(ctx, c.prefix.Key(queue.Timers, b.name), nil, client.WithLease(lease)); err != nil {
		return b, err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.bucket = b
	return b, nil
}

// extendBucket renews the lease of a bucket whose slack is used up, and returns until when it is usable. If that fails or is too
// slow, Queue.ensureHidden renews each message, which costs more.
func (c *compatConsumer) extendBucket(ctx context.Context, b bucket) (usableUntil time.Time) {
	if !c.session.pollExpired(b.usableUntil) {
		return b.usableUntil
	}
	c.retire(b) // its messages now stay hidden for longer
	requestedAt := c.session.now()
	if _, err := c.session.client.KeepAlive(ctx, b.lease); err != nil {
		return b.usableUntil
	}
	return requestedAt.Add(c.slack())
}

// retire makes the next take use a new bucket.
func (c *compatConsumer) retire(b bucket) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.bucket.name == b.name {
		c.bucket = bucket{}
	}
}

// wait is Queue.Wait. It watches the waiting messages and the timers.
func (c *compatConsumer) wait(ctx context.Context) error {
	c.mu.Lock()
	since, timeout := c.emptyAt, rescanInterval
	if c.scannedAll {
		timeout = idleRescanInterval
	}
	c.mu.Unlock()
	watchCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	waiting, timers := c.prefix.Key(queue.Waiting, ""), c.prefix.Key(queue.Timers, "")
	updates := c.session.client.Watch(watchCtx, client.Prefix(string(c.prefix)), client.From(waiting), client.FromRevision(since+1))
	for update, err := range updates {
		if err != nil && watchCtx.Err() == nil {
			return err
		}
		for _, event := range update.Events {
			if strings.HasPrefix(event.KV.Key, timers) && (event.Deleted || event.KV.Lease == 0) {
				c.forceScan()
				return nil
			}
			if strings.HasPrefix(event.KV.Key, waiting) && !event.Deleted {
				return nil
			}
		}
	}
	return ctx.Err()
}
