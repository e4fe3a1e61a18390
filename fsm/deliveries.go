package fsm

import (
	"bytes"
	"slices"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// Consumers end their deliveries with ordinary transactions, so only the writes tell what has become of one. Each of them deletes the
// taken message. Unless that is an ack, the next message that the command puts is the same one, and its attempts show the outcome.

// DeliveryResult is how a delivery has ended.
type DeliveryResult int

// The results of a delivery.
const (
	// DeliveryDone is an ack, or a deletion of the job by an operator.
	DeliveryDone DeliveryResult = iota
	// DeliveryReturned is a release, or the timeout of a first attempt, which one crash inflicts on all jobs of a worker.
	DeliveryReturned
	// DeliveryFailed is a failure, or the timeout of a later attempt.
	DeliveryFailed
	// DeliveryDied is a failure or a timeout that has made a dead letter.
	DeliveryDied
)

// DeliveryEnd is the end of a delivery.
type DeliveryEnd struct {
	Prefix   queue.Prefix
	ID       string
	Revision uint64
	Result   DeliveryResult
	// Placeholder is the ID under which a release has stored the message as an expired delivery. No consumer has that, so its end is
	// no failure.
	Placeholder string
}

// noteDeletedDelivery records the deletion of a key for Config.OnDeliveriesEnded, if it is a taken message.
func (r *applier) noteDeletedDelivery(revision uint64, key []byte) {
	if !queue.MayBeTaken(key) {
		return
	}
	taken := string(key)
	if prefix, state, ok := queue.StateOf(taken); ok && state == queue.StateTaken {
		id, _ := prefix.IDOf(taken)
		r.deliveryEnds = append(r.deliveryEnds, DeliveryEnd{Prefix: prefix, ID: id, Revision: revision})
	}
}

// noteReturnedDelivery corrects the result of the last delivery if a put stores its message again.
func (r *applier) noteReturnedDelivery(revision uint64, key, value []byte) {
	if len(r.deliveryEnds) == 0 {
		return
	}
	end := &r.deliveryEnds[len(r.deliveryEnds)-1]
	if end.Revision != revision || end.Result != DeliveryDone || !bytes.HasPrefix(key, []byte(end.Prefix)) {
		return
	}
	prefix, state, ok := queue.StateOf(string(key))
	if !ok || prefix != end.Prefix {
		return
	}
	m, ok := prefix.Parse(queue.Entry{Key: string(key), Value: value})
	if !ok || queue.PushID(queue.PositionOf(m.ID)) != queue.PushID(queue.PositionOf(end.ID)) {
		return
	}

	attempt := queue.AttemptOf(end.ID)
	isRequeued := state != queue.StateTaken && m.Attempts == attempt
	isRedelivered := state == queue.StateTaken && m.Attempts > attempt
	switch {
	case state == queue.StateDead:
		end.Result = DeliveryDied
	case isRequeued, isRedelivered && attempt > 1:
		end.Result = DeliveryFailed
	case state == queue.StateTaken && m.Attempts < attempt:
		end.Result = DeliveryReturned
		end.Placeholder = m.ID
	default:
		end.Result = DeliveryReturned
	}
}

// IsSettle reports whether a transaction begins with the guard of a delivery, and writes only to queues.
func IsSettle(txn *logpb.Txn) bool {
	if len(txn.Compares) == 0 || !txn.Compares[0].Guard {
		return false
	}
	_, state, _ := queue.StateOf(string(txn.Compares[0].Key))
	return state == queue.StateTaken && !slices.ContainsFunc(txn.Then, func(w *logpb.Write) bool {
		key, _, _ := w.Span()
		return !bytes.HasPrefix(key, []byte(queue.Root))
	})
}
