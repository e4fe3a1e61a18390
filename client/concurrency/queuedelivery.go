package concurrency

import (
	"fmt"
	"hash/fnv"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// A taken message stays hidden while the timer of its bucket exists. Normally that timer is its own, and a renewal restarts it. In
// stored data and in queuedrain.go, many messages share a bucket, so restarting its timer would keep all of them hidden. The first
// renewal therefore moves the message to a dedicated bucket. For the message ID 7f-P.1, whose hash is H:
//
//	before: p/7f/P.1, with the shared timer t/7f
//	after:  p/H/P.1, with the timer t/H
//
// Both keys can be derived from the ID, so it remains valid.

func (q *Queue) checkID(id string) error {
	lease, delivery, ok := strings.Cut(id, "-")
	hasBothParts := ok && lease != "" && delivery != ""
	if !hasBothParts || strings.Contains(id, "/") {
		return fmt.Errorf("queue %q: %w: %q is not the ID of a popped message", q.name, client.ErrInvalid, id)
	}
	if _, isRevoked := q.shared.revoked.Load(id); isRevoked {
		return q.notTaken(id)
	}
	return q.check()
}

// takenKeys returns the two possible keys of a taken message: in the bucket in which it was taken, and in its own
// after a renewal.
func (q *Queue) takenKeys(id string) [2]string {
	_, delivery, _ := strings.Cut(id, "-")
	return [2]string{q.prefix.TakenKey(id), q.prefix.Key(queue.Taken, renewedBucket(id)+"/"+delivery)}
}

func renewedBucket(id string) string {
	h := fnv.New64a()
	_, _ = h.Write([]byte(id)) // it never fails
	return strconv.FormatUint(h.Sum64(), 16)
}

// timerAt returns the timer of a taken message that is under one of its takenKeys. isOwn is false if others may share it.
func (q *Queue) timerAt(id, key string) (timer string, isOwn bool) {
	if key == q.prefix.TakenKey(id) {
		return q.prefix.OwnTimer(id)
	}
	return q.prefix.Key(queue.Timers, renewedBucket(id)), true
}

// getTaken reads a taken message in a transaction.
func (q *Queue) getTaken(s jobStore, id string) (queue.Message, error) {
	for _, key := range q.takenKeys(id) {
		e, err := s.get(key)
		if err != nil {
			return queue.Message{}, err
		}
		if m, ok := q.prefix.Parse(queue.Entry{Key: q.prefix.TakenKey(id), Value: e.Value}); ok {
			m.Key = key
			return m, nil
		}
	}
	return queue.Message{}, q.notTaken(id)
}

func (q *Queue) notTaken(id string) error {
	return fmt.Errorf("queue %q: message %q: %w", q.name, id, ErrNotTaken)
}

// keysOfDelivery returns the keys that are deleted when a delivery ends: first the message, then its timer unless that is shared.
func (q *Queue) keysOfDelivery(m *queue.Message) []string {
	if timer, isOwn := q.timerAt(m.ID, m.Key); isOwn {
		return []string{m.Key, timer}
	}
	return []string{m.Key}
}

// deleteTaken deletes a taken message with its timer and its records.
func (q *Queue) deleteTaken(s jobStore, m *queue.Message) error {
	records, err := q.nameKeys(s.get, m.ID)
	if err != nil {
		return err
	}
	for _, key := range append(q.keysOfDelivery(m), records...) {
		if err := s.Delete(key); err != nil {
			return err
		}
	}
	return nil
}
