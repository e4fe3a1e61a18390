package concurrency

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// A message moves to another key with each change of state, and only named jobs have an index that follows it.
// Cancel and Purge therefore find their messages in a snapshot, delete those keys, and look again for any that has moved.

// scanPageSize is the number of keys per read.
const scanPageSize = 4096

var (
	// ErrNoMessage means that a queue has no message with an ID. It may have been acknowledged, canceled or purged.
	ErrNoMessage = errors.New("no such message")
	// ErrInFlight means that a consumer has the message, and its visibility timeout has not expired.
	ErrInFlight = errors.New("message is in flight")
	// ErrChanged means that a message was not canceled, because it has changed after the revision of CancelUpTo.
	ErrChanged = errors.New("message has changed since the given revision")
)

// CancelOption is an option for canceling messages.
type CancelOption func(*cancelOptions)

type cancelOptions struct {
	running bool
	limit   revisionLimit
}

func newCancelOptions(opts []CancelOption) (o cancelOptions) {
	for _, opt := range opts {
		opt(&o)
	}
	return o
}

// CancelRunning also cancels a message that a consumer has. Its ack then fails with ErrNotTaken, and its next renewal aborts its handler.
func CancelRunning() CancelOption { return func(o *cancelOptions) { o.running = true } }

// CancelUpTo leaves the messages that have changed after a revision: those that were pushed, taken or requeued since, and running jobs
// that have got a next job. Take it from MessagePage or QueueStats. It is for Cancel and CancelMany; for a name, see
// JobCompare.WithModRevision.
func CancelUpTo(revision uint64) CancelOption {
	return func(o *cancelOptions) { o.limit.upTo = &revision }
}

// CancelResult is the result of CancelMany. IDs that it does not mention had no message.
type CancelResult struct {
	Canceled int
	InFlight []string // the IDs of the messages that consumers have, sorted
	Changed  []string // those that CancelUpTo has left, sorted
}

// Cancel deletes a message that no consumer has, so that it is not delivered again. id is the ID that its push returned, or its
// current ID from List. For a push ID, Cancel reads the keys of all messages in the queue.
//
// Errors: ErrNoMessage, ErrInFlight, ErrChanged, client.ErrInvalid, and any error from client.Txn.
func (q *Queue) Cancel(ctx context.Context, id string, opts ...CancelOption) error {
	res, err := q.CancelMany(ctx, []string{id}, opts...)
	switch {
	case err != nil || res.Canceled > 0:
		return err
	case len(res.InFlight) > 0:
		err = ErrInFlight
	case len(res.Changed) > 0:
		err = ErrChanged
	default:
		err = ErrNoMessage
	}
	return fmt.Errorf("cancel message %s in queue %q: %w", id, q.name, err)
}

// CancelMany is Cancel for any number of messages. It commits up to 256 at a time, and all push IDs share one scan of the queue, which
// is repeated only for messages that have moved meanwhile.
//
// It is not atomic. After an error, the result counts the messages that are known to be canceled. Errors: client.ErrInvalid, and any
// error from client.Txn.
func (q *Queue) CancelMany(ctx context.Context, ids []string, opts ...CancelOption) (res CancelResult, err error) {
	if err := q.check(); err != nil {
		return res, err
	}
	if err := q.checkScope(ctx); err != nil {
		return res, err
	}

	c := &cancellation{cancelOptions: newCancelOptions(opts), queue: q, ids: slices.Compact(slices.Sorted(slices.Values(ids)))}
	if err := c.limit.check(q); err != nil {
		return res, err
	}
	for _, id := range c.ids {
		switch keys := q.listedKeys(id); {
		case len(keys) > 0:
			c.located = append(c.located, cancelTarget{id: id, keys: keys})
		case queue.IsPushID(id):
			c.unlocated = append(c.unlocated, id)
		default:
			return res, q.invalidID(id, "the ID of a pushed or listed message")
		}
	}

	res.Canceled, res.InFlight, err = q.runBulk(ctx, c, len(c.ids))
	if err != nil {
		return res, fmt.Errorf("cancel messages in queue %q: %w", q.name, err)
	}
	res.Changed = slices.Sorted(slices.Values(c.changed))
	return res, nil
}

// listedKeys returns the keys that a message can have if id is its ID in a list.
func (q *Queue) listedKeys(id string) (keys []string) {
	for state := range queue.StateCount {
		if key, ok := q.prefix.KeyOf(state, id); ok {
			keys = append(keys, key)
		}
	}
	return keys
}

// cancelTarget is an ID, and the keys at which its message is expected.
type cancelTarget struct {
	id          string
	keys        []string
	modRevision uint64 // only set by findMessages
}

// cancellation is the bulkOp of CancelMany.
type cancellation struct {
	cancelOptions
	queue *Queue
	ids   []string

	located   []cancelTarget
	unlocated []string // these need a scan
	inFlight  []string
	changed   []string
	last      cancelPlan
}

// cancelPlan is what a plan has found for the first located messages.
type cancelPlan struct {
	seen, deleted            int
	moved, inFlight, changed []string
}

func (c *cancellation) isDone() bool { return len(c.located)+len(c.unlocated) == 0 }

func (c *cancellation) plan(b jobBranch, limit int) (int, error) {
	q := c.queue
	if len(c.located) == 0 {
		err := q.withSnapshot(b.ctx, func(read queue.Reader) (err error) {
			c.located, err = q.findMessages(read, c.unlocated)
			return err
		})
		if err != nil {
			return 0, err
		}
		c.unlocated = nil
	}

	targets := c.located[:min(limit, len(c.located))]
	var keys, messageIDs []string
	for _, target := range targets {
		for _, key := range target.keys {
			m := q.messageAt(key)
			keys = append(keys, key)
			messageIDs = append(messageIDs, m.ID)
			if timer, isTaken := q.visibilityTimer(&m); isTaken {
				keys = append(keys, timer)
			}
		}
	}
	if err := b.fetch(keys...); err != nil {
		return 0, err
	}
	if err := q.fetchNames(b, messageIDs); err != nil {
		return 0, err
	}

	c.last = cancelPlan{seen: len(targets)}
	for _, target := range targets {
		if err := c.planOne(b, target); err != nil {
			return 0, err
		}
	}
	return c.last.deleted, nil
}

func (c *cancellation) planOne(b jobBranch, target cancelTarget) error {
	q := c.queue
	i := slices.IndexFunc(target.keys, func(key string) bool {
		_, isDeleted := b.writes[key] // under another of its IDs
		return b.entries[key].Key != "" && !isDeleted
	})
	if i < 0 {
		c.last.moved = append(c.last.moved, target.id)
		return nil
	}

	m := q.messageAt(target.keys[i])
	changed, err := c.hasChanged(b.get, &m)
	if err != nil {
		return err
	}
	if changed {
		c.last.changed = append(c.last.changed, target.id)
		return nil
	}

	if timer, isTaken := q.visibilityTimer(&m); isTaken && !c.running {
		if b.entries[timer].Lease != 0 {
			c.last.inFlight = append(c.last.inFlight, target.id)
			return nil
		}
		// This adds a guard, because a late renewal can restart the timer.
		if _, err := b.get(timer); err != nil {
			return err
		}
	}
	c.last.deleted++
	if err := q.deleteIn(b, &m); err != nil {
		return err
	}
	if _, isTaken := q.visibilityTimer(&m); isTaken && c.running && m.Name != "" {
		return q.deleteNext(b, m.Name)
	}
	return nil
}

// hasChanged reports whether canceling a message would delete a job that was written after the limit: that one, or its next job.
func (c *cancellation) hasChanged(get queue.Getter, m *queue.Message) (bool, error) {
	if c.limit.upTo == nil {
		return false, nil
	}
	q := c.queue
	stored, err := get(m.Key)
	changed := c.limit.excludes(stored.ModRevision)
	if _, isTaken := q.visibilityTimer(m); changed || !isTaken || !c.running || err != nil {
		return changed, err
	}

	name, err := q.prefix.NameOf(get, m.ID)
	if name == "" || err != nil {
		return false, err
	}
	key, _ := q.prefix.NextKeys(name)
	next, err := get(key)
	return c.limit.excludes(next.ModRevision), err
}

func (c *cancellation) advance() {
	c.located = c.located[c.last.seen:]
	c.unlocated = append(c.unlocated, c.last.moved...)
	c.inFlight = append(c.inFlight, c.last.inFlight...)
	c.changed = append(c.changed, c.last.changed...)
}

func (c *cancellation) skipped() []string { return slices.Sorted(slices.Values(c.inFlight)) }

func (c *cancellation) changedAt(ctx context.Context, revision uint64) (int, error) {
	before, err := c.queue.findMessages(c.queue.reader(ctx, client.AtRevision(revision-1)), c.ids)
	if err != nil {
		return 0, err
	}
	keys := make(map[string]bool)
	for _, target := range before {
		keys[target.keys[0]] = true
	}
	after, err := c.queue.client.Internal().GetEach(ctx, slices.Collect(maps.Keys(keys)), revision, isRecord)
	return len(keys) - len(after), err
}

// leftAt returns the messages that were in flight, and sets those that had changed.
func (c *cancellation) leftAt(ctx context.Context, revision uint64) (ids []string, _ error) {
	left, err := c.queue.findMessages(c.queue.reader(ctx, client.AtRevision(revision)), c.ids)
	c.changed = nil
	for _, target := range left {
		// If running jobs are canceled too, only the limit can have left one.
		if c.limit.excludes(target.modRevision) || (c.running && c.limit.upTo != nil) {
			c.changed = append(c.changed, target.id)
		} else {
			ids = append(ids, target.id)
		}
	}
	slices.Sort(ids)
	return ids, err
}

// messageAt returns the message with a key, which must be that of a message.
func (q *Queue) messageAt(key string) queue.Message {
	id, _ := q.prefix.IDOf(key)
	return queue.Message{Entry: queue.Entry{Key: key}, ID: id}
}

// visibilityTimer returns the timer of a message, if it is taken.
func (q *Queue) visibilityTimer(m *queue.Message) (key string, isTaken bool) {
	_, state, _ := queue.StateOf(m.Key)
	key, _ = q.timerOf(m)
	return key, state == queue.StateTaken
}

// findMessages scans for the messages with some push IDs, or with the positions in listed IDs. It omits the IDs that have none. The
// last keys come first, because consumers take from the front.
func (q *Queue) findMessages(read queue.Reader, ids []string) (found []cancelTarget, _ error) {
	wanted := make(map[string][]string)
	for _, id := range ids {
		wanted[queue.PositionOf(id)] = append(wanted[queue.PositionOf(id)], id)
	}

	var ambiguous error
	firstMatch := make(map[string]string)
	err := q.scanKeys(read, func(m queue.Message) bool {
		position := queue.PositionOf(m.ID)
		for _, lookup := range slices.Compact([]string{position, queue.PushID(position)}) {
			for _, id := range wanted[lookup] {
				if other, ok := firstMatch[id]; ok {
					ambiguous = ambiguousID(id, other, m.ID)
				}
				firstMatch[id] = m.ID
				found = append(found, cancelTarget{id: id, keys: []string{m.Key}, modRevision: m.ModRevision})
			}
		}
		return ambiguous == nil
	})
	slices.Reverse(found)
	return found, cmp.Or(err, ambiguous)
}

// ambiguousID returns the error for a push ID that two messages have. A stored message's ID may have only 32 random bits.
func ambiguousID(id, first, second string) error {
	return fmt.Errorf("%w: several messages have the ID %s: use %s or %s instead", client.ErrInvalid, id, first, second)
}

// findMessage is findMessages for one ID. Errors: ErrNoMessage.
func (q *Queue) findMessage(read queue.Reader, id string) (queue.Message, error) {
	found, err := q.findMessages(read, []string{id})
	if len(found) == 0 || err != nil {
		return queue.Message{}, cmp.Or(err, ErrNoMessage)
	}
	return q.messageAt(found[0].keys[0]), nil
}

// scanKeys calls visit with each message, without its value, until it returns false.
func (q *Queue) scanKeys(read queue.Reader, visit func(queue.Message) bool) error {
	more := true
	for _, part := range []string{queue.Waiting, queue.Taken, queue.Dead} {
		from, to := q.prefix.Range(part)
		err := q.prefix.Scan(read, from, to, scanPageSize, false /* withValues */, func(m queue.Message) bool {
			more = visit(m)
			return more
		})
		if err != nil || !more {
			return err
		}
	}
	return nil
}

// timerOf returns the timer of a taken or delayed message. isOwn is false if it has none, or if others may share it.
func (q *Queue) timerOf(m *queue.Message) (key string, isOwn bool) {
	key, isOwn = q.prefix.OwnTimer(m.ID)
	return key, isOwn || queue.IsDelayed(m.Bucket())
}
