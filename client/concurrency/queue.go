package concurrency

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/proto/slot"
)

// A message changes state by moving to another key in a transaction (see Queue for the key layout). For a message at position
// P, and a consumer whose current lease is 7f:
//
//	event                   key         message ID
//	Push                    r/P         P
//	Pop                     p/7f/P.1    7f-P.1
//	lease 7f expires        unchanged, but the cluster deletes t/7f
//	Pop with lease 9c       p/9c/P.2    9c-P.2
//	Ack                     deleted
//
// The messages under p/7f/ form a bucket, and t/7f is its timer. Only the timer is attached to the lease, so an expiry deletes
// no message. A late Ack of 7f-P.1 finds no key, and fails with ErrNotTaken.
//
// queuefind.go searches for available messages, and queuetake.go takes and acknowledges them.

// Queue limits.
const (
	// MaxPriority is the highest priority of a message.
	MaxPriority = 9
	// MaxMessageSize is the maximum size of a message.
	MaxMessageSize = client.MaxValueSize - 16
	// MinVisibility is the shortest visibility timeout; see Visibility.
	MinVisibility = time.Second
	// DefaultVisibility is the visibility timeout of a queue without that option.
	DefaultVisibility = 30 * time.Second
	// maxBatchMessages and maxBatchBytes limit the number and the approximate total size of the messages in a transaction.
	maxBatchMessages = 256
	maxBatchBytes    = 2 << 20
	// rescanInterval is how often a queue is scanned from the beginning. Other searches start after the last taken message,
	// and so miss requeued messages and slow pushes.
	rescanInterval = time.Second
	// idleRescanInterval replaces rescanInterval while a watch covers all changes since the last scan. Such a watch misses
	// only in-flight messages that were restored from a backup.
	idleRescanInterval = 30 * time.Second
	// popWaitAfterCancel is how long a canceled Pop waits for a message that it may already have taken. Abandoning the message
	// would hide it until its visibility timeout.
	popWaitAfterCancel = time.Second
	// expiredScanSize is the page size, in messages and in leases, of a scan for expired messages.
	expiredScanSize = 256
)

var (
	// ErrQueueEmpty means that no message is available.
	ErrQueueEmpty = errors.New("queue is empty")
	// ErrNotTaken means that the message was already acknowledged or returned to the queue, or was redelivered after
	// its visibility timeout.
	ErrNotTaken = errors.New("message is not in flight")
)

// QueueOption is an option for queues.
type QueueOption func(*Queue)

// Visibility sets the visibility timeout: how long a delivered message is hidden from other consumers. A message that
// is not acknowledged in time is redelivered. The timeout must be at least a second. It can run up to 25% longer, or
// 75% longer after a slow request.
func Visibility(d time.Duration) QueueOption { return func(q *Queue) { q.visibility = d } }

// MaxAttempts sets how many times a message is delivered without an Ack before it becomes a dead letter. By default
// there is no limit.
func MaxAttempts(n int) QueueOption { return func(q *Queue) { q.maxAttempts = n } }

// Queue delivers messages at least once, by priority and then in push order. If one Push begins after another has
// returned, its message comes later. But for a second after a message was pushed or requeued, later ones may overtake
// it.
//
// A consumer acknowledges a message with Ack, or requeues it with Nack. Otherwise the message is delivered again after
// the visibility timeout, which the cluster measures. Renew gives a slow consumer more time. Do does all of this for a
// function.
//
// A queue is a group of keys on one shard:
//
//	queue/{NAME}/r/P...  waiting messages, by priority and order
//	queue/{NAME}/t/L     exists while the lease L does
//	queue/{NAME}/p/L/P.. messages that were taken with lease L, with the attempt; for a renewed
//	                     message, L is a hash of its id instead, and for a delayed one, ff... and the due time
//	queue/{NAME}/d/P...  dead letters
//
// So the messages below p/L are free again when t/L is gone. The queue skips keys of any other form. They can belong to
// another queue, because names are not escaped: the keys of the queue "jobs}/p/9x" begin like the keys of "jobs".
//
// The queues "x" and "{x}" are the same: a name that has a {tag} is used as it is. A Queue is safe for concurrent use,
// and simultaneous calls share transactions.
type Queue struct {
	session     *Session
	name        string
	prefix      string
	visibility  time.Duration
	maxAttempts int
	backoff     backoff.Policy

	pushBatcher      batcher[*pushRequest]
	popBatcher       batcher[*popRequest]
	ackOrNackBatcher batcher[*ackOrNackRequest]

	mu        sync.Mutex      // guards the fields below
	bucket    bucket          // receives newly taken messages
	cursors   map[byte]string // next search position by priority; only requeued messages may precede it
	lastScan  time.Time       // when the whole queue was last searched
	lastEmpty emptySearch
}

// bucket is a group of taken messages that share a lease, and so their visibility timeout.
type bucket struct {
	id          string // the lease ID in hex, as it appears in keys
	lease       uint64
	usableUntil time.Time // messages taken before this Session.now time get a full visibility timeout
}

// PriorityQueue is a Queue whose Push takes a priority. Both types receive messages of all priorities.
type PriorityQueue struct{ *Queue }

// Queue returns the queue with the given name.
func (s *Session) Queue(name string, opts ...QueueOption) *Queue {
	q := &Queue{
		session:    s,
		name:       name,
		prefix:     QueuePrefix(name),
		visibility: DefaultVisibility,
		backoff:    backoff.Policy{Min: DefaultBackoff, Max: DefaultMaxBackoff},
		cursors:    make(map[byte]string),
	}
	for _, opt := range opts {
		opt(q)
	}

	q.pushBatcher = batcher[*pushRequest]{
		session:  s,
		lifetime: s.ctx,
		maxBatch: maxBatchMessages,
		execute:  q.pushAll,
	}
	q.popBatcher = batcher[*popRequest]{
		session:         s,
		lifetime:        s.ctx,
		maxBatch:        maxBatchMessages,
		waitAfterCancel: popWaitAfterCancel,
		execute:         q.popAll,
	}
	q.ackOrNackBatcher = batcher[*ackOrNackRequest]{
		session:  s,
		lifetime: s.background,
		maxBatch: maxBatchMessages,
		execute:  q.ackOrNackBatch,
	}
	return q
}

// PriorityQueue returns the queue with the given name, whose messages have priorities from 0 to MaxPriority.
func (s *Session) PriorityQueue(name string, opts ...QueueOption) PriorityQueue {
	return PriorityQueue{s.Queue(name, opts...)}
}

// Name returns the name of the queue.
func (q *Queue) Name() string { return q.name }

// QueuePrefix returns the prefix of a queue's keys, for roles that may use it.
func QueuePrefix(name string) string {
	if len(slot.Tag([]byte(name))) != len(name) { // the name has a {tag}
		return "queue/" + name + "/"
	}
	return "queue/{" + name + "}/"
}

// PushKeys returns the prefixes of the keys that Push writes, and of those that it reads, for roles that may only
// push.
func PushKeys(name string) (writes, reads string) {
	return QueuePrefix(name) + waitingPart, QueuePrefix(name) + leasePart
}

func (q *Queue) check() error {
	switch {
	case q.name == "":
		return fmt.Errorf("queue: %w: the name is empty", client.ErrInvalid)
	case q.visibility < MinVisibility:
		return fmt.Errorf("queue %q: %w: visibility timeout %v is below the minimum of %v",
			q.name, client.ErrInvalid, q.visibility, MinVisibility)
	case q.backoff.Min < 0 || q.backoff.Min > q.backoff.Max || q.backoff.Max > client.MaxLeaseTTL:
		return fmt.Errorf("queue %q: %w: backoff from %v to %v, must be a range within 0 to %v",
			q.name, client.ErrInvalid, q.backoff.Min, q.backoff.Max, client.MaxLeaseTTL)
	}
	return nil
}

// Message is a message that was taken from a queue.
type Message struct {
	// ID identifies the delivery, for Ack, Nack and Renew. The next delivery has another one. The ID of a dead letter
	// is for RetryDead and DropDead.
	ID       string
	Value    []byte
	Priority int
	Attempts int // number of deliveries, including this one
}

// Parts of a queue's keys, after the prefix.
const (
	waitingPart = "r/"
	leasePart   = "t/"
	takenPart   = "p/"
	deadPart    = "d/"
)

// priorityDigit encodes a priority for use in keys, so that the highest sorts first.
func priorityDigit(priority byte) string { return strconv.Itoa(MaxPriority - int(priority)) }

// priorityRange returns the range of a priority's messages. A revision follows the priority, and begins with 0 or 1
// until 2089, so there are hardly any unrelated keys in the range.
func priorityRange(priority byte) (from, to string) {
	return priorityDigit(priority) + "0", priorityDigit(priority) + "2"
}

// messageFormat is the first byte of a value. The number of attempts and the message follow.
const messageFormat = 1

func encodeMessage(attempts int, value []byte) []byte {
	b := make([]byte, 0, 1+binary.MaxVarintLen32+len(value))
	b = append(b, messageFormat)
	b = binary.AppendUvarint(b, uint64(attempts))
	return append(b, value...)
}

func decodeMessage(data []byte) (attempts int, value []byte, err error) {
	if len(data) < 2 || data[0] != messageFormat {
		return 0, nil, errors.New("not a queue message")
	}
	n, size := binary.Uvarint(data[1:])
	if size <= 0 || n > 1<<31 {
		return 0, nil, errors.New("not a queue message")
	}
	return int(n), data[1+size:], nil
}

// finishAll completes all requests of a batch with err.
func finishAll[T any](batch []*batchedRequest[T], err error) {
	for _, r := range batch {
		r.done <- err
	}
}

// Depth is the number of messages in a queue.
type Depth struct {
	Waiting uint64
	Taken   uint64 // taken and not acknowledged; some of them may be free again
	Dead    uint64
	Delayed uint64 // pushed or requeued with a delay; some of them may be due
}

// maxKeysCountedLocally is the number of messages per part that Depth counts by reading their keys. The cluster counts the
// rest, which is faster but includes keys of other queues.
const maxKeysCountedLocally = 1000

// Depth returns a consistent count of the messages in the queue. It returns the same errors as client.RangePage.
func (q *Queue) Depth(ctx context.Context) (d Depth, err error) {
	if err := q.check(); err != nil {
		return d, err
	}

	// The revision must hold for the whole queue: a read of one part does not wait for a cross-shard commit to another.
	page, err := q.session.client.RangePage(ctx, client.Prefix(q.prefix), client.Limit(1), client.KeysOnly())
	if err != nil {
		return d, fmt.Errorf("depth of queue %q: %w", q.name, err)
	}

	rev := page.Revision
	parts := []struct {
		name string
		end  string
		n    *uint64
	}{
		{waitingPart, "", &d.Waiting},
		{takenPart, q.prefix + takenPart + delayedBuckets, &d.Taken},
		{takenPart + delayedBuckets, "", &d.Delayed},
		{deadPart, "", &d.Dead},
	}
	for _, part := range parts {
		*part.n, rev, err = q.count(ctx, part.name, part.end, rev)
		if err != nil {
			return Depth{}, fmt.Errorf("depth of queue %q: %w", q.name, err)
		}
	}
	return d, nil
}

// count counts the messages of a part, up to the key end if set, at rev (0 means the current revision). It also returns
// the revision that it read.
func (q *Queue) count(ctx context.Context, part, end string, rev uint64) (n, revision uint64, err error) {
	prefix := client.Prefix(q.prefix + part)
	from := q.prefix + part
	for n < maxKeysCountedLocally {
		opts := []client.RangeOption{
			prefix, client.From(from), client.To(end), client.Limit(maxKeysCountedLocally), client.KeysOnly(),
		}
		if rev != 0 {
			opts = append(opts, client.AtRevision(rev))
		}
		page, err := q.session.client.RangePage(ctx, opts...)
		if err != nil {
			return 0, 0, err
		}

		rev = page.Revision
		for _, kv := range page.KVs {
			if _, _, ok := q.parseKey(kv.Key); ok {
				n++
			}
			from = q.keyAfter(kv.Key)
		}
		if page.NextToken == "" {
			return n, rev, nil
		}
	}

	rest, err := q.session.client.Count(ctx, prefix, client.From(from), client.To(end), client.AtRevision(rev))
	return n + rest.Count, rev, err
}

// parseMessage decodes a key and its value. It returns false if the key is not a message of this queue.
func (q *Queue) parseMessage(kv client.KeyValue) (Message, bool) {
	id, position, ok := q.parseKey(kv.Key)
	if !ok {
		return Message{}, false
	}
	attempts, value, err := decodeMessage(kv.Value)
	if err != nil {
		return Message{}, false
	}
	return Message{
		ID:       id,
		Value:    value,
		Attempts: attempts,
		Priority: MaxPriority - int(position[0]-'0'),
	}, true
}

// parseKey returns the ID and the queue position of the message stored under key. It returns false if the key is not a
// message of this queue.
func (q *Queue) parseKey(key string) (id, position string, ok bool) {
	id = key[len(q.prefix+waitingPart):] // the names of all parts have the same length
	if !strings.HasPrefix(key, q.prefix+takenPart) {
		return id, id, isQueuePosition(id)
	}
	lease, delivery, _ := strings.Cut(id, "/")
	position, attempt, _ := strings.Cut(delivery, ".")
	ok = isHex(lease) && isQueuePosition(position) && isHex(attempt)
	return lease + "-" + delivery, position, ok
}

// keyAfter returns the key at which a search resumes after key. A key that is not a message may belong to another queue of
// any size, so the search skips all keys that share its prefix up to the next '/'.
func (q *Queue) keyAfter(key string) string {
	if _, _, ok := q.parseKey(key); !ok {
		start := len(q.prefix + waitingPart)
		lease, _, hasSlash := strings.Cut(key[start:], "/")
		inBucket := hasSlash && isHex(lease) && strings.HasPrefix(key, q.prefix+takenPart)
		if inBucket {
			start += len(lease) + 1
		}
		if size := strings.IndexByte(key[start:], '/'); size >= 0 {
			return key[:start+size] + "0" // "0" follows "/"
		}
	}
	return key + "\x00"
}

// positionLength is the length of a message's position in the queue: its priority, a revision, and a sequence number
// that each session starts at random.
const positionLength = 1 + 14 + 12

// isQueuePosition reports whether s has the form of a position. The ids of dead letters are their positions.
func isQueuePosition(s string) bool { return len(s) == positionLength && isHex(s) && s[0] <= '9' }

func isHex(s string) bool { return s != "" && strings.Trim(s, "0123456789abcdef") == "" }

// positionFromID returns the position in the queue from a message's id. After a delivery, the id also has the lease before the
// position, and the attempt after it.
func positionFromID(id string) string {
	position, _, _ := strings.Cut(id[strings.IndexByte(id, '-')+1:], ".")
	return position
}

// Waiting returns up to limit waiting messages, in order. It returns the same errors as client.Range.
func (q *Queue) Waiting(ctx context.Context, limit int) ([]Message, error) {
	return q.list(ctx, waitingPart, limit)
}

// WaitingMessages returns all waiting messages in order. It returns the same errors as client.Range.
func (q *Queue) WaitingMessages(ctx context.Context) iter.Seq2[Message, error] {
	return q.messages(ctx, waitingPart)
}

func (q *Queue) list(ctx context.Context, part string, limit int) ([]Message, error) {
	if err := q.check(); err != nil {
		return nil, err
	}
	found, err := q.readMessages(ctx, q.prefix+part, limit)
	if err != nil {
		return nil, fmt.Errorf("queue %q: %w", q.name, err)
	}

	messages := make([]Message, len(found))
	for i, c := range found {
		messages[i] = c.message
	}
	return messages, nil
}
