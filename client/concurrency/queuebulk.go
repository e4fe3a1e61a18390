package concurrency

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/proto/queue"
)

// A bulk operation commits batches, each with a guard for every key on which it depends. If a guard fails, it plans a smaller one.
//
// The runs of an idempotent request plan different batches, because they read at different times. But they see the same outcomes in
// the same order, so they agree on the result:
//
//   - If another run's batch was committed in place of its own, a run counts that batch in the history, and plans again.
//   - A run that has nothing left to do commits an end mark, which executes an else branch. All runs stop at the first end mark, and
//     report the messages that were left at its revision.

const (
	// maxBulkBytes limits the keys of a batch, and also its payloads.
	maxBulkBytes = 3 << 20
	// keysPerBulkMessage bounds the guards and writes of a message, in keys as long as the queue's prefix.
	keysPerBulkMessage = 16
)

// revisionLimit confines a bulk operation to what its caller has seen. The guards of a batch keep it valid until the commit, so it does
// not depend on the release of any node.
type revisionLimit struct{ upTo *uint64 }

// excludes reports whether a key was written after the limit.
func (l revisionLimit) excludes(modRevision uint64) bool {
	return l.upTo != nil && modRevision > *l.upTo
}

func (l revisionLimit) check(q *Queue) error {
	if l.upTo != nil && *l.upTo == 0 {
		return fmt.Errorf("queue %q: %w: the revision to stop at is 0: pass a depth's or a list's revision", q.name, client.ErrInvalid)
	}
	return nil
}

// bulkOp changes many messages of a queue.
type bulkOp interface {
	// isDone reports whether no message is left to look at.
	isDone() bool
	// plan looks at up to limit messages, and returns the number of those that it has added to the batch.
	plan(b jobBranch, limit int) (n int, err error)
	// advance moves past the messages of the last plan.
	advance()
	// changedAt returns the number of messages that a batch has changed.
	changedAt(ctx context.Context, revision uint64) (int, error)
	// skipped returns the IDs that the plans have left alone, and leftAt those that were left at a revision.
	skipped() []string
	leftAt(ctx context.Context, revision uint64) ([]string, error)
}

// runBulk returns the number of changed messages, and the IDs of those that could not be changed. It stops early after total messages.
// After an error, count has those that are known to be changed.
func (q *Queue) runBulk(ctx context.Context, op bulkOp, total int) (count int, _ []string, _ error) {
	maxLimit := max(1, min(queue.MaxBatch, maxBulkBytes/(keysPerBulkMessage*len(q.prefix))))
	ctx, batchMemory := grant.NewScope(ctx)
	defer batchMemory.DropAll()

	for limit := maxLimit; count < total; {
		batchMemory.DropAll()
		if op.isDone() && !client.IsIdempotent(ctx) {
			return count, op.skipped(), nil
		}
		txn, n := q.endMark(), 0
		var err error
		if !op.isDone() {
			txn, n, err = q.planBatch(ctx, op, limit)
		}
		switch {
		case errors.Is(err, errJobChanged):
			continue
		case err != nil:
			return count, nil, q.confirmUnplanned(ctx, err)
		case len(txn.Then) == 0:
			op.advance()
			continue
		}

		res, err := q.client.Txn(ctx, txn)
		switch {
		case errors.Is(err, client.ErrConditionFailed):
			limit = max(1, limit/2)
		case err != nil:
			return count, nil, err
		case !res.Succeeded && !res.Replayed:
			return count, op.skipped(), nil
		case !res.Succeeded:
			left, err := op.leftAt(ctx, res.Revision)
			return count, left, bulkReplayError(err)
		case res.Replayed:
			n, err = op.changedAt(ctx, res.Revision)
			if err != nil {
				return count, nil, bulkReplayError(err)
			}
			count += n
		default:
			op.advance()
			count += n
			limit = min(2*limit, maxLimit)
		}
	}
	return count, nil, nil
}

// planBatch returns the transaction that changes the next n messages.
func (q *Queue) planBatch(ctx context.Context, op bulkOp, limit int) (txn client.Txn, n int, err error) {
	b := newJobBranch(&jobReads{ctx: ctx, client: q.client, entries: make(map[string]queue.Entry), isRead: make(map[string]bool)})
	n, err = op.plan(b, limit)
	txn.Then = b.appendWrites(nil /* ops */)
	for _, key := range b.keys {
		txn.If = append(txn.If, client.Guard(client.IfModRevision(key, client.Equal, b.entries[key].ModRevision)))
	}
	return txn, n, err
}

// endMark returns a transaction that changes nothing, and whose outcome is recorded like that of a batch.
func (q *Queue) endMark() client.Txn {
	unused := q.prefix.Key(queue.Dead, queue.Position(0 /* priority */, queue.LastRevision, 0 /* sequence */))
	never := client.IfVersion(unused, client.Less, 0)
	return client.Txn{
		If:   []client.Compare{client.Guard(client.IfModRevision(unused, client.Equal, 0)), never},
		Then: []client.Op{client.OpDelete(unused)},
	}
}

// confirmUnplanned returns the error of a plan. A rejection is final only if no other run has committed the batch.
func (q *Queue) confirmUnplanned(ctx context.Context, cause error) error {
	if !errors.Is(cause, client.ErrDenied) && !errors.Is(cause, client.ErrInvalid) {
		return cause
	}
	return q.client.Internal().ConfirmUnsent(ctx, q.endMark(), cause)
}

func bulkReplayError(cause error) error {
	if cause == nil {
		return nil
	}
	return replayError(cause)
}

// fetchNames fetches the records of the names of messages, in two rounds.
func (q *Queue) fetchNames(b jobBranch, ids []string) error {
	var nameKeys, jobKeys []string
	for _, id := range ids {
		if queue.MayHaveName(id) {
			nameKeys = append(nameKeys, q.prefix.NameKey(id))
		}
	}
	if err := b.fetch(nameKeys...); err != nil {
		return err
	}
	for _, key := range nameKeys {
		if name := b.entries[key].Value; len(name) > 0 {
			jobKeys = append(jobKeys, q.CancelJobOp(string(name)).namedKeys()...)
		}
	}
	return b.fetch(jobKeys...)
}

// deleteIn deletes a message with its timer and its records, on the condition that it does not change.
func (q *Queue) deleteIn(b jobBranch, m *queue.Message) (err error) {
	if _, err := b.get(m.Key); err != nil {
		return err
	}
	m.Name, err = q.prefix.NameOf(b.get, m.ID)
	for _, key := range q.keysOf(m) {
		err = errors.Join(err, b.Delete(key))
	}
	return err
}

// invalidID returns the error for an ID in a list.
func (q *Queue) invalidID(id, want string) error {
	return fmt.Errorf("queue %q: %w: %.100q is not %s", q.name, client.ErrInvalid, id, want)
}
