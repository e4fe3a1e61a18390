package queues

import (
	"context"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// enqueueDeadLetters moves dead letters into a companion until it has as many waiting messages as its takes want. The others stay
// where an operator can retry them. If a compare fails, because a client was first, the take finds fewer messages.
func (q *Queue) enqueueDeadLetters(ctx context.Context, commit committer, wanted int) error {
	letters, err := q.lettersToEnqueue(ctx, wanted)
	if len(letters) == 0 || err != nil {
		return err
	}

	slot, _ := q.prefix.Slot()
	txn := &logpb.Txn{Slot: new(uint32(slot))}
	seen := make(map[string]bool) // stored messages can share a push ID, and a command cannot write a key twice
	for i := range letters {
		pushID := queue.PushID(letters[i].ID)
		if seen[pushID] {
			continue
		}
		seen[pushID] = true
		if err := q.addDeadLetter(ctx, txn, &letters[i]); err != nil {
			return err
		}
	}
	_, err = commit(ctx, txn)
	return err
}

// lettersToEnqueue returns the dead letters that enqueueDeadLetters moves. The caller has the turn.
func (q *Queue) lettersToEnqueue(ctx context.Context, wanted int) ([]queue.Message, error) {
	parent, isCompanion := q.prefix.Parent()
	if !isCompanion || q.waiting.paused {
		return nil, nil
	}
	waiting, _, err := q.queues.countPart(ctx, q.prefix, queue.Waiting, wanted)
	if waiting >= wanted || err != nil {
		return nil, err
	}
	letters := q.queues.newSearch(ctx, parent, min(wanted-waiting, queue.MaxBatch))
	err = letters.Add(queue.Dead)
	return letters.Found, err
}

// addDeadLetter adds the writes that move a dead letter with its records. These do not change while the letter exists. Its name stays
// free, because several letters can have the same one.
func (q *Queue) addDeadLetter(ctx context.Context, txn *logpb.Txn, m *queue.Message) error {
	parent, _ := q.prefix.Parent()
	position := q.lastPosition(m.ID)
	waiting := q.prefix.Key(queue.Waiting, position)
	txn.Compares = append(txn.Compares,
		&logpb.Compare{Key: []byte(m.Key), Relation: logpb.Relation_RELATION_EQUAL, Target: &logpb.Compare_ModRevision{ModRevision: m.ModRevision}},
		&logpb.Compare{Key: []byte(waiting), Relation: logpb.Relation_RELATION_EQUAL, Target: &logpb.Compare_ModRevision{}})
	updates := []queue.Entry{{Key: m.Key}, {Key: waiting, Value: queue.Encode(0 /* attempts */, m.Payload)}}

	moves := [][2]string{{parent.Key(queue.Reasons, m.ID), q.prefix.LastErrorKey(position)}}
	if queue.MayHaveName(m.ID) {
		moves = append(moves, [2]string{parent.NameKey(m.ID), q.prefix.NameKey(m.ID)})
	}
	for _, move := range moves {
		record, err := q.queues.reader(ctx).Get(move[0])
		if err != nil {
			return err
		}
		if record.Key != "" {
			updates = append(updates, queue.Entry{Key: record.Key})
		}
		if len(record.Value) > 0 && move[1] != "" {
			updates = append(updates, queue.Entry{Key: move[1], Value: record.Value})
		}
	}
	txn.Then = append(txn.Then, fsm.RecordWrites(updates)...)
	return nil
}
