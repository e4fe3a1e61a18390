package fsm

import (
	"errors"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
)

// A take from many queues is one command, so it has one revision and one dedupe record. No queue can make it fail or wait: one that
// is locked or corrupt, or whose slot has left, delivers nothing.

// hasValidCounts reports whether a take requests 1 to queue.MaxBatch messages. One with parts may have none, to record an empty outcome.
func hasValidCounts(op *logpb.Take) bool {
	if !op.HasParts() {
		return op.Count > 0 && op.Count <= queue.MaxBatch
	}

	total := uint64(0)
	seen := make(map[string]bool, len(op.Parts))
	for _, part := range op.Parts {
		if part.Count == 0 || seen[string(part.Prefix)] {
			return false
		}
		seen[string(part.Prefix)] = true
		total += uint64(part.Count)
	}
	return total <= queue.MaxBatch
}

// takeParts executes a Take command with parts, until it has moved queue.MaxBatchBytes or filled its MaxBytes.
func (r *applier) takeParts(op *logpb.Take, o *Outcome) error {
	var used takeSize
	for _, part := range op.Parts {
		take := op.ForPart(part)
		found, err := r.messagesOfPart(take)
		if err != nil {
			return err
		}

		fitting := used.add(take, found)
		if fitting == 0 && len(found) > 0 {
			if used.messages > 0 {
				break
			}
			o.Code = ExceedsMaxBytes
			o.NeededBytes = uint32(deliveryBytes(take, &found[0]))
			return nil
		}

		txn, delivered := takeTxn(take, found[:fitting])
		if !validWrites(txn.Then) {
			o.RangeCounts = append(o.RangeCounts, 0)
			continue
		}
		if err := r.writeTake(take, found[:fitting], txn, delivered); err != nil {
			return err
		}
		o.DeletedCount += delivered
		o.RangeCounts = append(o.RangeCounts, uint64(fitting))
		for _, w := range txn.Then {
			if put := w.GetPut(); put.GetTtl() != nil {
				o.Token += queue.ChecksumOf(string(put.Key))
			}
		}
	}
	r.markTakeExecuted(o)
	return nil
}

// takeSize is what the parts of a take have moved.
type takeSize struct{ messages, valueBytes, deliveryBytes int }

// add adds the first messages of a part, as far as they fit, and returns their number.
func (s *takeSize) add(take *logpb.Take, found []queue.Message) int {
	for i := range found {
		next := takeSize{
			messages:      s.messages + 1,
			valueBytes:    s.valueBytes + len(found[i].Value),
			deliveryBytes: s.deliveryBytes + deliveryBytes(take, &found[i]),
		}
		isFull := s.messages > 0 && next.valueBytes > queue.MaxBatchBytes
		exceedsGrant := take.MaxBytes > 0 && next.deliveryBytes > int(take.MaxBytes)
		if isFull || exceedsGrant {
			return i
		}
		*s = next
	}
	return len(found)
}

func (r *applier) messagesOfPart(take *logpb.Take) ([]queue.Message, error) {
	if s, oneSlot := slot.OfPrefix(take.Prefix); !oneSlot || !r.fsm.slots.Has(s) {
		return nil, nil
	}
	found, err := MessagesToTake(r.queueReader(), take)
	if errors.Is(err, errTooManyKeys) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return UnblockedMessages(take, found, r.fsm.intents.conflicts), nil
}

// UnblockedMessages returns the first of the messages that a part has found, as far as no prepared transaction uses them or pushes
// ahead of them. Such a push may have been acknowledged before theirs began.
func UnblockedMessages(take *logpb.Take, found []queue.Message, hasConflict func(...conflict.Access) bool) []queue.Message {
	prefix := queue.Prefix(take.Prefix)
	if len(found) == 0 || !hasConflict(QueueAccess(prefix, "" /* part */, true /* write */)) {
		return found
	}
	for i := range found {
		accesses := TakeAccesses(take, found[i:i+1])
		if found[i].Bucket() == "" {
			accesses = append(accesses, conflict.Range([]byte(prefix.Key(queue.Waiting, "")), []byte(found[i].Key), false /* write */))
		}
		if hasConflict(accesses...) {
			return found[:i]
		}
	}
	return found
}
