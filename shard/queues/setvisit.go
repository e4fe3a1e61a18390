package queues

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
)

const (
	// maxScanPages is how far a request advances the scan while the ring has other queues.
	maxScanPages = 8
	// maxTurnWait is how long a request for a set waits for another one that uses a queue. That may be waiting for a locked key.
	maxTurnWait = 10 * time.Millisecond
)

// tour is the way of one request through the ring.
type tour struct {
	set       *Set
	scanPages int
	hasWaited bool // for maxTurnWait, which it does only once
	// fruitless has the members that had no message, but have stayed in the ring because they were busy, or have changed meanwhile.
	fruitless map[*member]bool
}

// visit is the inspection of a member.
type visit struct {
	member     *member
	events     int  // of the member, before the inspection
	ringLength int  // likewise
	isBusy     bool // another request was using the queue
	offer
}

// offer is what a queue has for a take from a set.
type offer struct {
	count    int       // messages that no take has reserved
	isLocked bool      // a prepared transaction may be hiding some
	deadline time.Time // see nextDeadline
}

// next returns a visit to the queue whose turn it is, or nil if the tour is over. The caller must end it with leave.
func (t *tour) next(ctx context.Context) (*visit, error) {
	for {
		if err := context.Cause(ctx); err != nil {
			return nil, err
		}
		v, mustScan := t.front()
		if !mustScan {
			return v, nil
		}
		t.scanPages++
		if err := t.set.scanPage(ctx); err != nil {
			return nil, err
		}
	}
}

func (t *tour) front() (v *visit, mustScan bool) {
	s := t.set
	s.queues.mu.Lock()
	defer s.queues.mu.Unlock()

	isScanDue := s.isScanDue()
	var m *member
	if first := s.ring.order.Front(); first != nil {
		m = first.Value.(*member)
	}
	if m == nil || t.fruitless[m] {
		return nil, isScanDue
	}
	if isScanDue && t.scanPages < maxScanPages {
		return nil, true
	}
	return &visit{member: m, events: m.events, ringLength: s.ring.order.Len()}, false
}

// leave ends a visit that has taken some of the offered messages. A queue that has given none, but has some, keeps its turn.
func (t *tour) leave(v *visit, taken int) {
	s, m := t.set, v.member
	s.queues.mu.Lock()
	defer s.queues.mu.Unlock()
	if !s.isInRing(m) {
		return
	}
	s.markInspected(m)

	isExhausted, hasChanged := v.count <= taken, v.isBusy || m.events != v.events
	switch {
	case !isExhausted && taken == 0:
	case isExhausted && !hasChanged && v.isLocked:
		s.setAside(m)
	case isExhausted && !hasChanged:
		s.removeMember(m)
		s.setAlarm(m.prefix, v.deadline)
	case !s.admits():
		s.removeMember(m)
	default:
		s.ring.order.MoveToBack(m.position)
		if taken == 0 {
			t.noteFruitless(m)
		}
	}
}

func (t *tour) noteFruitless(m *member) {
	if t.fruitless == nil {
		t.fruitless = make(map[*member]bool)
	}
	t.fruitless[m] = true
}

// enter acquires the turn of the visited queue, or marks it as busy.
func (t *tour) enter(v *visit, q *Queue) bool {
	wait := maxTurnWait
	if t.hasWaited {
		wait = 0
	}
	v.isBusy = !q.tryTurn(wait)
	t.hasWaited = t.hasWaited || v.isBusy
	return !v.isBusy
}

// tryTurn is awaitTurn with a timeout.
func (q *Queue) tryTurn(wait time.Duration) bool {
	select {
	case q.turn <- struct{}{}:
		return true
	default:
	}

	timer := time.NewTimer(wait)
	defer timer.Stop()
	select {
	case q.turn <- struct{}{}:
		return true
	case <-timer.C:
		return false
	}
}

// inspect returns an offer of at most wanted messages. The caller has the turn.
func (q *Queue) inspect(ctx context.Context, wanted, maxInFlight int) (o offer, _ error) {
	q.queues.mu.Lock()
	reserved := q.reserved
	q.hasHidden = reserved > 0
	q.queues.mu.Unlock()

	available, capacity, err := q.countTakable(ctx, reserved+wanted, maxInFlight)
	if err != nil {
		return o, err
	}
	o.deadline = q.nextDeadline()
	if q.waiting.paused { // a resume adds it again
		return o, nil
	}
	// A locked message that has timed out may have the last slot under the limit.
	o.isLocked = len(q.expired.byName) > len(q.takableBuckets()) || len(q.next.ready) > len(q.promotable())
	if capacity <= reserved { // the end of a delivery or of a reservation adds it again
		return o, nil
	}

	if available > reserved && q.queues.hasConflict(fsm.QueueAccess(q.prefix, "" /* part */, true /* write */)) {
		count := min(available, reserved+wanted, queue.MaxBatch)
		take := &logpb.Take{Prefix: []byte(q.prefix), Count: uint32(count), EndedBuckets: q.chooseBuckets(0 /* skip */, count), UpdateNames: true}
		found, err := fsm.MessagesToTake(q.queues.reader(ctx), take)
		if err != nil {
			return o, err
		}
		if unblocked := len(fsm.UnblockedMessages(take, found, q.queues.hasConflict)); unblocked < len(found) {
			available = unblocked
			o.isLocked = true
		}
	}
	o.count = min(max(available-reserved, 0), wanted)
	return o, nil
}

func (qs *Queues) hasConflict(accesses ...conflict.Access) bool {
	return qs.replica.HasConflict(0 /* upTo */, accesses...)
}

// Find returns a queue from which a take would probably get a message, or "" if there is none.
func (s *Set) Find(ctx context.Context) (queue.Prefix, error) {
	t := tour{set: s}
	for {
		v, err := t.next(ctx)
		if v == nil {
			return "", err
		}
		if err := t.peek(ctx, v); err != nil {
			return "", err
		}
		t.leave(v, 0 /* taken */)
		if v.count > 0 {
			return v.member.prefix, nil
		}
	}
}

func (t *tour) peek(ctx context.Context, v *visit) (err error) {
	q := t.set.queues.Open(v.member.prefix)
	defer q.Close()
	if !t.enter(v, q) {
		return nil
	}
	defer q.endTurn()
	v.offer, err = q.inspect(ctx, 1, t.set.consumer.MaxInFlight)
	return err
}
