package concurrency

import (
	"context"
	"errors"
	"fmt"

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
)

// Cancel deletes a message that no consumer has, so that it is not delivered again. id is the ID that its push returned, or its
// current ID from List. Cancel reads the keys of all messages in the queue.
//
// Errors: ErrNoMessage, ErrInFlight, client.ErrInvalid, and any error from client.Txn.
func (q *Queue) Cancel(ctx context.Context, id string) error {
	if err := q.check(); err != nil {
		return err
	}
	_, isTaken := q.prefix.KeyOf(queue.StateTaken, id)
	_, isDelayed := q.prefix.KeyOf(queue.StateDelayed, id)
	if !queue.IsPushID(id) && !isTaken && !isDelayed {
		return fmt.Errorf("queue %q: %w: %q is not the ID of a pushed or listed message", q.name, client.ErrInvalid, id)
	}

	for canceled := false; !canceled; {
		err := q.withSnapshot(ctx, func(read queue.Reader) (err error) {
			canceled, err = q.tryCancel(ctx, read, id)
			return err
		})
		if err != nil {
			return fmt.Errorf("cancel message %s in queue %q: %w", id, q.name, err)
		}
	}
	return nil
}

// tryCancel returns false if the message has changed since the snapshot.
func (q *Queue) tryCancel(ctx context.Context, read queue.Reader, id string) (canceled bool, err error) {
	m, err := q.findMessage(read, id)
	if err != nil {
		return false, err
	}

	records, err := q.nameKeys(q.getter(ctx), m.ID)
	if err != nil {
		return false, err
	}
	_, state, _ := queue.StateOf(m.Key)
	if state == queue.StateDead { // its name is free, so another job may get it
		records = []string{q.prefix.Key(queue.Reasons, m.ID)}
	}

	txn := client.Txn{If: []client.Compare{client.IfExists(m.Key)}, Then: []client.Op{client.OpDelete(m.Key).AlsoDeleting(records...)}}
	timer, isOwn := q.timerOf(&m)
	if isOwn {
		txn.Then = append(txn.Then, client.OpDelete(timer))
	}
	if state == queue.StateTaken {
		timers, _, err := read(timer, timer+"\x00", 1, false /* withValues */)
		if err != nil {
			return false, err
		}
		if len(timers) > 0 && timers[0].Lease != 0 {
			return false, ErrInFlight
		}

		// A late renewal can restart the timer.
		txn.If = append(txn.If, client.IfLease(timer, client.Equal, 0))
	}

	res, err := q.session.client.Txn(ctx, txn)
	return res.Succeeded, err
}

// findMessage returns the only message with a push ID, or with the position in a listed ID.
func (q *Queue) findMessage(read queue.Reader, id string) (queue.Message, error) {
	var found []queue.Message
	wantedPosition := queue.PositionOf(id)
	err := q.scanKeys(read, func(m queue.Message) bool {
		if position := queue.PositionOf(m.ID); position == wantedPosition || queue.PushID(position) == id {
			found = append(found, m)
		}
		return len(found) < 2
	})

	switch {
	case err != nil:
		return queue.Message{}, err
	case len(found) == 0:
		return queue.Message{}, ErrNoMessage
	case len(found) > 1: // stored messages may have only 32 random bits
		return queue.Message{}, fmt.Errorf("%w: several messages have this ID: use %s or %s instead", client.ErrInvalid, found[0].ID, found[1].ID)
	}
	return found[0], nil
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
