package concurrency

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// FoundMessage is a message and its state.
type FoundMessage struct {
	ListedMessage
	State MessageState
	// NextRevision is when a job was last put to follow this taken one, or 0 if there is none. GetJob returns that job.
	NextRevision uint64
}

// Find returns a message in any state, as of one point in time. id is the ID that its push returned, or any ID under which it was
// listed. Unless the message has a name or still has that ID, Find reads the keys of all messages in the queue.
//
// Errors: ErrNoMessage, client.ErrInvalid, and any error from client.Range.
func (q *Queue) Find(ctx context.Context, id string) (found FoundMessage, err error) {
	if err := q.check(); err != nil {
		return found, err
	}
	if len(q.listedKeys(id)) == 0 && !queue.IsPushID(id) {
		return found, q.invalidID(id, "the ID of a pushed or listed message")
	}

	err = q.withSnapshot(ctx, func(read queue.Reader) error {
		m, err := q.lookUpMessage(read, id)
		if err != nil {
			return err
		}
		found, err = q.describeMessage(read, &m)
		return err
	})
	if err != nil {
		return FoundMessage{}, fmt.Errorf("find message %s in queue %q: %w", id, q.name, err)
	}
	return found, nil
}

// lookUpMessage tries the keys that an ID names, then the one to which the message's name leads, and then scans.
func (q *Queue) lookUpMessage(read queue.Reader, id string) (queue.Message, error) {
	m, err := q.firstMessageAt(read, q.listedKeys(id)...)
	if !errors.Is(err, ErrNoMessage) {
		return m, err
	}

	pushID := id
	if position := queue.PositionOf(id); queue.IsPosition(position) {
		pushID = queue.PushID(position)
	}
	m, err = q.followName(read, pushID)
	if !errors.Is(err, ErrNoMessage) {
		return m, err
	}

	m, err = q.findMessage(read, pushID)
	if err != nil {
		return m, err
	}
	return q.firstMessageAt(read, m.Key)
}

// firstMessageAt returns the message under the first of the keys that has one. Errors: ErrNoMessage.
func (q *Queue) firstMessageAt(read queue.Reader, keys ...string) (queue.Message, error) {
	for _, key := range keys {
		e, err := read.Get(key)
		if err != nil {
			return queue.Message{}, err
		}
		if e.Key == "" {
			continue
		}
		if m, ok := q.prefix.Parse(e); ok {
			return m, nil
		}
	}
	return queue.Message{}, ErrNoMessage
}

// followName returns the message with a push ID if it still owns its name. Errors: ErrNoMessage.
func (q *Queue) followName(read queue.Reader, pushID string) (queue.Message, error) {
	nameKey := q.prefix.Key(queue.Names, pushID)
	name, err := read.Get(nameKey)
	if err != nil {
		return queue.Message{}, err
	}
	location, err := read.Get(q.prefix.LocationKey(string(name.Value)))
	if err != nil {
		return queue.Message{}, err
	}
	owner, ok := q.prefix.ParseLocation(location.Value)
	if !ok || q.prefix.NameKey(owner.ID) != nameKey {
		return queue.Message{}, ErrNoMessage
	}
	return q.firstMessageAt(read, owner.Key)
}

func (q *Queue) describeMessage(read queue.Reader, m *queue.Message) (found FoundMessage, err error) {
	get := func(key string) (e queue.Entry) {
		if key != "" && err == nil {
			e, err = read.Get(key)
		}
		return e
	}

	_, state, _ := queue.StateOf(m.Key)
	name, reason, worker := q.detailKeys(m.ID, state)
	found.State = MessageState(state.String())
	found.Message = newMessage(m.ID, m.Attempts, m.Payload)
	found.Since = revision.Time(m.ModRevision)
	found.Due = m.Due()
	found.Name = string(get(name).Value)
	failure := queue.DecodeFailure(get(reason).Value)
	found.Reason = failure.Reason
	found.FailedBy = failure.Worker
	if state != queue.StateTaken {
		return found, err
	}

	timer := get(worker)
	found.Worker = string(timer.Value)
	found.Expired = timer.Lease == 0
	if found.Name != "" {
		description, _ := q.prefix.NextKeys(found.Name)
		found.NextRevision = get(description).ModRevision
	}
	return found, err
}
