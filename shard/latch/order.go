package latch

// relation is how a latch relates to the one that is being added.
type relation uint8

const (
	unrelated   relation = iota
	blocksNew            // the new latch will wait for it
	waitsForNew          // it will wait for the new latch
)

// addOrShare gives a new latch its place among the conflicting ones, or shares the existing latch with the same ID.
//
// The conflicting latches are first only marked with their relation to the new one, and linked to it afterwards. A request
// that fails thus leaves the wait graph unchanged.
func (t *Table) addOrShare(req Request) (*latch, error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if l := t.latches[req.ID]; l != nil {
		l.shared++
		return l, nil
	}
	own := t.latches[ID{ClientLatch: req.OwnClientLatch}]
	switch {
	case t.closed:
		return nil, ErrClosed
	case len(t.latches) >= maxLatches && own == nil:
		return nil, ErrFull
	}

	defer t.clearMarks()
	if own != nil {
		req.Age = own.Age
	}
	if req.MovesSlots || !t.markWithoutWait(&req, own) {
		t.clearMarks()
		if err := t.markForWait(&req, own); err != nil {
			return nil, err
		}
	}

	added := newLatch(req)
	t.enqueue(added)
	if added.waits() {
		added.granted = make(chan struct{})
		added.released = make(chan struct{})
	}
	t.add(added)

	switch {
	case req.MovesSlots:
		t.evictClients()
	case own != nil && added.waits():
		t.release(own) // the requests ahead may be waiting for it
	}
	t.evictReadsBehind(added)
	return added, nil
}

// enqueue links a latch to the marked ones, or parks it, and clears the marks. The caller holds mu.
func (t *Table) enqueue(l *latch) {
	defer t.clearMarks()
	ahead := t.parkingPlace(l)
	l.parked = ahead != nil
	if l.parked {
		t.link(ahead, l)
		return
	}

	for _, other := range t.marked {
		if other.relation == waitsForNew {
			t.link(l, other)
		} else {
			t.link(other, l)
		}
	}
	t.conflicts.Add(l, l.Accesses)
}

// markWithoutWait marks the conflicting latches, and reports whether the request can be granted at once. Only such a request may
// go ahead of older waiters, so waits never form a cycle. own is its client latch, or nil. The caller holds mu.
//
// For example, a client holds latch C on a key, the older write W waits for C, and the client now commits. Behind W, the commit
// would wait for its own latch. So it ignores C, and W waits for both.
func (t *Table) markWithoutWait(req *Request, own *latch) bool {
	if own != nil && !own.waits() {
		for _, l := range own.waiters {
			if !l.removed && !req.sharesWith(l) {
				t.mark(l, waitsForNew)
			}
		}
	}

	return t.forConflicts(req, own, func(other *latch) bool {
		joinsAhead := req.JoinsSlice && other.canBeOvertaken()
		if joinsAhead || req.goesBefore(other) {
			t.mark(other, waitsForNew)
		}
		return other.relation == waitsForNew
	})
}

// markForWait marks the conflicting latches for a slot move or a blocked request, or returns why it cannot wait. The caller holds mu.
func (t *Table) markForWait(req *Request, own *latch) error {
	if !req.Waits && !req.MovesSlots {
		return ErrConflict
	}

	givesWay := req.MovesSlots && !req.Waits
	admitted := t.forConflicts(req, own, func(other *latch) bool {
		// There is no end to the requests that go first, so a move cannot wait for a time without any.
		isOlder := !other.GoesFirst && other.Age.Older(req.Age)
		if givesWay && (isOlder || other.isGrantedRead()) {
			return false
		}
		t.markByOrder(req, other)
		return true
	})

	joinsLongQueue := !req.MovesSlots && own == nil && len(t.marked) > shortQueue
	switch {
	case !admitted:
		return ErrConflict
	case joinsLongQueue && t.links > maxLinks:
		return ErrFull
	}
	return nil
}

// markByOrder marks a latch that conflicts with a waiting request. The caller holds mu.
func (t *Table) markByOrder(req *Request, other *latch) {
	if req.goesBefore(other) {
		t.mark(other, waitsForNew)
	} else {
		t.mark(other, blocksNew)
	}
}

// forConflicts calls yield for the latches that conflict with a request, except own, possibly more than once for each. It returns
// false as soon as yield does. The caller holds mu.
func (t *Table) forConflicts(req *Request, own *latch, yield func(*latch) bool) bool {
	visit := func(other *latch) bool { return other == own || req.sharesWith(other) || yield(other) }
	for _, a := range req.Accesses {
		if !t.conflicts.Conflicts(a, visit) {
			return false
		}
	}
	return true
}

// goesBefore defines the order of waiters: slot moves as they arrive, then the requests that go first, and then all others by age.
func (r *Request) goesBefore(other *latch) bool {
	return other.canBeOvertaken() && (r.MovesSlots || r.isOlder(&other.Request))
}

func (r *Request) isOlder(other *Request) bool {
	if r.GoesFirst || other.GoesFirst {
		return !other.GoesFirst
	}
	return r.Age.Older(other.Age)
}

func (r *Request) sharesWith(other *latch) bool {
	passesHolder := r.EndsLease && other.ID.ClientLatch != 0 && !other.waits()
	return (r.Order != 0 && r.Order == other.Order) || r.retries(other) || passesHolder
}

// retries reports whether r is a later attempt at the transaction of other, whose abort is then on its way. If that counted as a
// conflict, it could hide why the earlier attempt has failed, such as a lost fence.
func (r *Request) retries(other *latch) bool {
	later, earlier := r.ID.Txn, other.ID.Txn
	sameCoordinator := later.AnchorShard == earlier.AnchorShard && later.Term == earlier.Term
	return !r.MovesSlots && r.Age == other.Age && sameCoordinator && 0 < earlier.Seq && earlier.Seq < later.Seq
}

func (l *latch) canBeOvertaken() bool { return l.waits() && !l.MovesSlots }

// isGrantedRead reports whether a client holds the latch only to read.
func (l *latch) isGrantedRead() bool {
	return l.protectsReads() && !l.waits() && !l.writes()
}

// evictClients releases all client latches. The caller holds mu.
func (t *Table) evictClients() {
	var evicted []*latch
	for _, l := range t.latches {
		if l.ID.ClientLatch != 0 {
			l.evicted = true
			evicted = append(evicted, l)
		}
	}
	t.releaseAll(evicted)
}

// mark sets the relation of a latch that has none yet. The caller holds mu.
func (t *Table) mark(l *latch, r relation) {
	if l.relation == unrelated {
		l.relation = r
		t.marked = append(t.marked, l)
	}
}

// clearMarks undoes all calls of mark. The caller holds mu.
func (t *Table) clearMarks() {
	for _, l := range t.marked {
		l.relation = unrelated
	}
	clear(t.marked)
	t.marked = t.marked[:0]
}
