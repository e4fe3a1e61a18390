package concurrency

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// This file turns the operations on named jobs into reads and writes of the records that proto/queue/names.go describes.

// jobStore is an optimistic transaction: it sees its own writes, and commits only if nothing that it has read has changed.
type jobStore interface {
	Put(key string, value []byte, opts ...client.PutOption) error
	Delete(key string) error
	AssumeMissing(key string) error

	get(key string) (queue.Entry, error)
	// scan calls use with a snapshot of the whole queue, whose reads are not validated.
	scan(q *Queue, use func(queue.Reader) error) error
	// mayRead reports whether the user may read the whole queue.
	mayRead(q *Queue) (bool, error)
	// lacks reports whether a key of the queue is not stored, without reading its value. That read need not be validated.
	lacks(q *Queue, key string) (bool, error)
	// sequence returns the sequence number for a new job, given the session's next one.
	sequence(next uint64) uint64
}

// txStore is the jobStore of client.Transact.
type txStore struct{ *client.Tx }

func (s txStore) get(key string) (queue.Entry, error) { return entryOf(s.Get(key)) }

func (s txStore) scan(q *Queue, use func(queue.Reader) error) error {
	return q.withSnapshot(s.Context(), use)
}

func (s txStore) mayRead(q *Queue) (bool, error) {
	readable, err := q.session.client.Internal().ReadableIn(s.Tx)
	return err == nil && readable.IsGranted(string(q.prefix)), err
}

func (s txStore) lacks(q *Queue, key string) (bool, error) {
	if _, err := q.session.client.Internal().Prefetch(s.Tx, []string{key}, isRecord); err != nil {
		return false, err
	}
	e, err := q.jobsIn(s.Tx).get(key)
	return e.Key == "", err
}

func (txStore) sequence(next uint64) uint64 { return next }

// txJobStore is a txStore for a JobOp, which needs no payloads.
type txJobStore struct {
	txStore
	internal client.Internal
}

func (q *Queue) jobsIn(tx *client.Tx) txJobStore {
	return txJobStore{txStore: txStore{tx}, internal: q.session.client.Internal()}
}

func (s txJobStore) get(key string) (queue.Entry, error) {
	if isRecord(key) {
		return s.txStore.get(key)
	}
	e, err := entryOf(s.internal.Stat(s.Tx, key))
	return withoutPayload(e), err
}

// entryOf adapts the result of a get for a queue.Getter.
func entryOf(kv client.KeyValue, err error) (queue.Entry, error) {
	if errors.Is(err, client.ErrNotFound) {
		return queue.Entry{}, nil
	}
	return queue.Entry{Key: kv.Key, Value: kv.Value, ModRevision: kv.ModRevision, Lease: kv.Lease}, err
}

// apply adds the operation to a transaction.
func (op JobOp) apply(ctx context.Context, s jobStore) (res JobResult, err error) {
	if err := op.check(); err != nil {
		return res, err
	}
	q := op.queue
	if op.action == ackJob {
		return res, q.ackIn(s, op.id)
	}

	// An invalid message is an error in any state, and must not leave half of a replacement in the transaction.
	var push *pushRequest
	if op.action == pushJob || op.action == replaceJob {
		push, err = q.newPushRequest(op.value, op.opts)
		if err != nil {
			return res, err
		}
		push.sequence = queue.NamedSequence(s.sequence(push.sequence))
	}

	location, err := s.get(q.prefix.LocationKey(op.name))
	if err != nil {
		return res, err
	}
	if op.action == pushJob && location.Key != "" {
		if isMissing, err := q.lacksMessage(s, location); !isMissing || err != nil {
			return res, err
		}
	}

	job, err := q.findJob(s, op.name, location)
	if op.action == inspectJob {
		return JobResult{Found: job.state, PushID: q.pushIDOf(job, location)}, err
	}
	if op.action != pushJob {
		res.Found = job.state
	}
	isDuplicate := op.action == pushJob && job.state != JobNone
	if isDuplicate || job.state == JobTaken || err != nil {
		return res, err
	}

	for _, key := range job.keys {
		if err := s.Delete(key); err != nil {
			return res, err
		}
	}
	if push == nil {
		return res, nil
	}
	res.Pushed = true
	res.PushID = queue.PushID(push.position(0 /* revision */))
	return res, q.putJob(ctx, s, op.name, push)
}

// lacksMessage reports whether the key in a location record is known to be missing. Unlike findJob, it reads no value, and needs no
// more permissions than a push.
func (q *Queue) lacksMessage(s jobStore, location queue.Entry) (bool, error) {
	if isOwnWrite := location.ModRevision == 0; isOwnWrite {
		return false, nil
	}
	if granted, err := s.mayRead(q); !granted {
		return false, err
	}
	m, ok := q.prefix.ParseLocation(location.Value)
	if !ok {
		return true, nil
	}
	return s.lacks(q, m.Key)
}

// putJob writes a job under a name that is free.
func (q *Queue) putJob(ctx context.Context, s jobStore, name string, req *pushRequest) error {
	writes, err := q.pushPuts(ctx, req)
	if err != nil {
		return err
	}

	// If another job has the same push ID, the transaction runs again with a new one.
	nameKey := q.prefix.NameKey(req.position(0 /* revision */))
	if err := s.AssumeMissing(nameKey); err != nil {
		return err
	}
	records := puts{
		{key: q.prefix.LocationKey(name), value: q.prefix.Location(writes[0].key)},
		{key: nameKey, value: []byte(name)},
	}
	return append(writes, records...).addTo(s)
}

// foundJob is the state of a name, with the keys that a cancel deletes.
type foundJob struct {
	state JobState
	keys  []string
}

// findJob follows the location record of a name to its message. It also finds records that have outlived their message.
func (q *Queue) findJob(s jobStore, name string, location queue.Entry) (foundJob, error) {
	job := foundJob{state: JobNone}
	if location.Key == "" {
		return job, nil
	}
	job.keys = []string{location.Key}
	m, ok := q.prefix.ParseLocation(location.Value)
	if !ok {
		return job, nil
	}
	if stored, err := q.prefix.NameOf(s.get, m.ID); stored != name || err != nil {
		return job, err
	}
	job.keys = append(job.keys, q.prefix.NameKey(m.ID))

	m, exists, err := q.locate(s, m)
	_, state, _ := queue.StateOf(m.Key)
	switch {
	case errors.Is(err, ErrNoMessage):
		return job, nil
	case err != nil:
		return job, err
	case !exists: // it has just moved again without an update of its record
		return foundJob{state: JobTaken}, nil
	case state == queue.StateDead:
		return job, nil
	}

	timerKey, isOwn := q.timerOf(&m)
	if state == queue.StateTaken {
		if timer, err := s.get(timerKey); timer.Lease != 0 || err != nil {
			return foundJob{state: JobTaken}, err
		}
	}
	if isOwn {
		job.keys = append(job.keys, timerKey)
	}
	return foundJob{state: JobPending, keys: append(job.keys, m.Key)}, nil
}

// pushIDOf returns the push ID of a job that findJob has returned, or "" if the name is free.
func (q *Queue) pushIDOf(job foundJob, location queue.Entry) string {
	m, ok := q.prefix.ParseLocation(location.Value)
	if !ok || job.state == JobNone {
		return ""
	}
	return queue.PushID(queue.PositionOf(m.ID))
}

// locate returns the current key of a message, and whether the transaction sees that key. Only if the stored record is outdated
// does that take a scan. Errors: ErrNoMessage.
func (q *Queue) locate(s jobStore, recorded queue.Message) (m queue.Message, exists bool, err error) {
	if e, err := s.get(recorded.Key); e.Key != "" || err != nil {
		return recorded, true, err
	}

	err = s.scan(q, func(read queue.Reader) (err error) {
		m, err = q.findMessage(read, queue.PushID(queue.PositionOf(recorded.ID)))
		return err
	})
	if err != nil {
		return m, false, err
	}
	e, err := s.get(m.Key)
	return m, e.Key != "", err
}

// nameKeys returns the records of a message's name. They are its own for as long as it exists, so a transaction may delete them
// on that condition.
func (q *Queue) nameKeys(get queue.Getter, id string) (keys []string, err error) {
	name, err := q.prefix.NameOf(get, id)
	for _, e := range q.prefix.NameUpdates(&queue.Message{ID: id, Name: name}, "" /* movedTo */) {
		keys = append(keys, e.Key)
	}
	return keys, err
}

// getter reads outside a transaction.
func (q *Queue) getter(ctx context.Context) queue.Getter {
	return func(key string) (queue.Entry, error) { return entryOf(q.session.client.Get(ctx, key)) }
}
