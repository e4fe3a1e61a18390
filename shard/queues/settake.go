package queues

import (
	"context"
	"errors"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// A take from a set divides its messages evenly among the queues in the ring, or takes one from each of the first. It never waits for a
// queue: one that is locked gives what precedes the lock, and is tried again later.

// errLocked means that the writes before a take would have to wait for a prepared transaction.
var errLocked = errors.New("the queue is locked")

// SetTake is a take from a set that has reserved its messages. It must be ended.
type SetTake struct {
	tour
	op     *logpb.Take
	shares []*share // in the order of op.Parts
	count  int      // of the reserved messages
	size   int      // estimates the values of the messages
	// HasMore is set if another take would probably get messages too.
	HasMore bool
}

// share is what a take has reserved in one queue, which it keeps open.
type share struct {
	queue       *Queue
	part        *logpb.TakePart
	needsWrites bool // see Queue.prepare
	// hasUntracked is set if further messages may have timed out. Only an inspection after the take finds them, and no write reports them.
	hasUntracked bool
}

// Reserve reserves up to count messages for a take, and sets its parts.
func (s *Set) Reserve(ctx context.Context, op *logpb.Take, count int) (*SetTake, error) {
	take := &SetTake{tour: tour{set: s}, op: op}
	for take.count < count && take.size < queue.MaxBatchBytes {
		v, err := take.next(ctx)
		if err != nil {
			take.End()
			return nil, err
		}
		if v == nil {
			break
		}

		taken, isLast, err := take.reserve(ctx, v, min(max(count/v.ringLength, 1), count-take.count))
		if err != nil {
			take.End()
			return nil, err
		}
		take.leave(v, taken)
		if isLast {
			break
		}
	}

	s.queues.mu.Lock()
	defer s.queues.mu.Unlock()
	s.line.toSignal = 0
	take.HasMore = s.hasWork()
	return take, nil
}

// reserve reserves up to wanted messages of a queue. isLast is set at a message that needs a take of its own.
func (t *SetTake) reserve(ctx context.Context, v *visit, wanted int) (taken int, isLast bool, err error) {
	qs := t.set.queues
	q := qs.Open(v.member.prefix)
	defer q.Close()
	if !t.enter(v, q) {
		return 0, false, nil
	}
	defer q.endTurn()

	// One more shows whether the queue stays in the ring.
	v.offer, err = q.inspect(ctx, wanted+1, t.set.consumer.MaxInFlight)
	if v.count == 0 || err != nil {
		return 0, false, err
	}
	fitting := (queue.MaxBatchBytes - t.size) / max(q.waiting.meanBytes, 1)
	taken = min(v.count, wanted, max(fitting, 1))

	i := slices.IndexFunc(t.shares, func(sh *share) bool { return sh.queue == q })
	if i < 0 {
		expired := &logpb.Take{Count: uint32(taken), MaxAttempts: t.op.MaxAttempts}
		isLast = q.chooseExpired(expired, q.reservedCount())
		if isLast && len(t.shares) > 0 {
			return 0, true, nil
		}
		taken = int(expired.Count)

		_, isCompanion := q.prefix.Parent()
		part := &logpb.TakePart{Prefix: []byte(q.prefix), EndedBuckets: expired.EndedBuckets}
		i = len(t.shares)
		t.shares = append(t.shares, &share{queue: qs.Open(q.prefix), part: part, needsWrites: isCompanion || q.hasPendingJobs()})
		t.op.Parts = append(t.op.Parts, part)
	} else if len(q.takableBuckets()) > len(t.shares[i].part.EndedBuckets) { // the next take chooses among the others
		return 0, true, nil
	}

	t.shares[i].part.Count += uint32(taken)
	t.shares[i].hasUntracked = q.expired.incomplete
	t.count += taken
	t.size += taken * q.waiting.meanBytes
	qs.mu.Lock()
	defer qs.mu.Unlock()
	q.reserved += taken
	return taken, isLast, nil
}

// MovedBytes estimates the size of the keys and values that the take writes.
func (t *SetTake) MovedBytes(ctx context.Context) (total int, _ error) {
	for _, sh := range t.shares {
		if !sh.queue.tryTurn(maxTurnWait) {
			total += queue.MaxBatchBytes
			continue
		}
		bytes, err := sh.queue.movedBytes(ctx, int(sh.part.Count))
		sh.queue.endTurn()
		if err != nil {
			return 0, err
		}
		total += bytes
	}
	return total, nil
}

// Execute executes and ends the take, which must be the only command in g.
func (t *SetTake) Execute(ctx context.Context, g *logpb.Group) (*fsm.Outcome, error) {
	defer t.End()

	// The writes of all queues share log entries.
	var writes errgroup.Group
	for _, sh := range t.shares {
		if sh.needsWrites {
			writes.Go(func() error { return sh.prepare(ctx) })
		}
	}
	if err := writes.Wait(); err != nil {
		return nil, err
	}

	out, err := t.set.queues.replica.ProposeInTurn(ctx, g, 0 /* ownLatch */)
	if err == nil && (out.Code == fsm.OK || out.Code == fsm.ElseExecuted || out.Code == fsm.ExceedsMaxBytes) {
		t.end(out)
	}
	return out, err
}

// prepare is Queue.prepare, unless that would have to wait.
func (sh *share) prepare(ctx context.Context) error {
	q := sh.queue
	commit := func(ctx context.Context, txn *logpb.Txn) (*fsm.Outcome, error) {
		if q.queues.hasConflict(fsm.AccessesOf(txn)...) {
			return nil, errLocked
		}
		return q.queues.commit(ctx, txn)
	}

	err := errLocked
	if q.tryTurn(maxTurnWait) {
		err = q.prepare(ctx, commit, q.reservedCount())
		q.endTurn()
	}
	if errors.Is(err, errLocked) {
		sh.part.EndedBuckets = nil // a next job may be about to replace one of these
		return nil
	}
	return err
}

// End gives up the reserved messages, unless the take has ended.
func (t *SetTake) End() { t.end(nil /* out */) }

// end ends the reservations. out is nil unless the state machine has looked at the queues.
func (t *SetTake) end(out *fsm.Outcome) {
	s, shares := t.set, t.shares
	t.shares = nil
	isComplete := out != nil && !out.Repeated && int(out.DeletedCount) == t.count

	s.queues.mu.Lock()
	for i, sh := range slices.Backward(shares) {
		sh.queue.endReservation(int(sh.part.Count), sh.part.EndedBuckets, isComplete && !sh.needsWrites && !sh.hasUntracked)
		m := s.ring.members[sh.queue.prefix]
		switch {
		case out == nil || m == nil || m.position == nil:
		case i >= len(out.RangeCounts): // the take was full or a retry, so the queue has not had its turn
			s.ring.order.MoveToFront(m.position)
		case out.RangeCounts[i] == 0: // it may seem to have a message again
			s.setAside(m)
		}
	}
	s.queues.mu.Unlock()

	for _, sh := range shares {
		sh.queue.Close()
	}
}

// partAccesses is TakeAccesses for a take with parts, which passes over the keys that prepared transactions use.
func (qs *Queues) partAccesses(ctx context.Context, op *logpb.Take) (accesses []conflict.Access, _ error) {
	for _, part := range op.Parts {
		take := op.ForPart(part)
		found, err := fsm.MessagesToTake(qs.reader(ctx), take)
		if err != nil {
			return nil, err
		}
		accesses = append(accesses, fsm.TakeAccesses(take, fsm.UnblockedMessages(take, found, qs.hasConflict))...)
	}
	return accesses, nil
}
