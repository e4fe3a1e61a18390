package memory

import (
	"slices"

	"github.com/kvd-io/kvd/internal/share"
)

// Usage of up to 1/negligibleDivisor of a pool's capacity is considered negligible.
const negligibleDivisor = 8

// account identifies who gets a fair share of a pool.
type account struct {
	consumer *Consumer
	user     string
}

// pool is the memory of a class for either small or large reservations. It divides that memory between accounts:
//
//   - An account may hold three times what remains free. In a pool of 80 MiB, the first account can take 60 MiB, and a
//     second one can then take 15 MiB.
//   - A reservation that does not fit waits in its account's queue. The queues are served round-robin, skipping those
//     whose first waiter still does not fit.
//   - A queue whose account holds almost nothing is starved, and is not skipped. A message of 70 MiB thus holds up new
//     reservations until at most 10 MiB are in use. It is then admitted, although it exceeds a fair share.
//
// A large reservation that grows keeps its memory while it waits. Such growers are served before the queues, the largest first. If they
// hold almost all of the memory in use, none of them would ever release any, so the largest is admitted beyond the capacity. It stays
// the largest until it is released, so the pool exceeds its capacity by about one reservation at most.
//
// Reservations of the class State never wait. Budget.mu must be held for all methods except capacityGivenState.
type pool struct {
	budget *Budget
	class  Class
	parts  int // the pool's share of its class is parts/reserveDivisor

	used           int
	byAccount      map[account]int // accounts with a zero balance are omitted
	queues         []*waitQueue    // served round-robin; none is empty
	growers        []*grower       // the largest first
	transfers      map[*Transfer]struct{}
	denied         Reservation // the latest reservation that did not fit since Budget.closeStalled last ran
	checkScheduled bool        // a call of Budget.closeStalled is pending
}

// waitQueue holds one account's waiters in FIFO order.
type waitQueue struct {
	account
	waiters []*waiter
}

type waiter struct {
	bytes   int
	granted chan struct{} // closed once the bytes are charged
}

// grower is a waiter that holds a part of its bytes already.
type grower struct {
	waiter
	account
	held int
}

func newPool(b *Budget, class Class, parts int) pool {
	return pool{
		budget:    b,
		class:     class,
		parts:     parts,
		byAccount: make(map[account]int),
		transfers: make(map[*Transfer]struct{}),
	}
}

func (p *pool) capacity() int { return p.capacityGivenState(p.budget.large[State].used) }

// capacityGivenState returns the pool's capacity while stateBytes are charged to the class State.
func (p *pool) capacityGivenState(stateBytes int) int {
	maxState := p.budget.Limit() / 8 * classEighths[State]
	if p.class == State {
		return maxState
	}
	remaining := p.budget.Limit() - min(stateBytes, maxState)
	classCapacity := remaining / 8 * classEighths[p.class]
	return classCapacity / reserveDivisor * p.parts
}

// charge adds n bytes, which may be negative, to an account. It does nothing for a nil pool.
func (p *pool) charge(a account, n int) {
	if p == nil {
		return
	}
	p.used += n
	a.consumer.usage.Bytes += n
	if balance := p.byAccount[a] + n; balance != 0 {
		p.byAccount[a] = balance
	} else {
		delete(p.byAccount, a)
	}
}

// fits reports whether the pool has space for a new reservation of n bytes.
func (p *pool) fits(a account, n int) bool {
	capacity := p.capacity()
	free := capacity - p.used - n
	switch {
	case share.WithinFairShare(p.byAccount[a]+n, free):
		return true
	case p.class == State:
		return a.consumer.usage.Bytes+n <= p.budget.Limit()/guaranteeDivisor
	default:
		// A message that is larger than a fair share gets the pool almost to itself.
		return p.used <= capacity/negligibleDivisor && n <= a.consumer.Max()
	}
}

// isStarved reports whether a queue waits although its account holds almost nothing. Others must not overtake it, or a
// large message could wait forever.
func (p *pool) isStarved(q *waitQueue) bool {
	return p.byAccount[q.account] <= p.capacity()/negligibleDivisor
}

// mustQueue reports whether a new reservation of an account has to wait behind others.
func (p *pool) mustQueue(a account) bool {
	return p.yieldsToGrowers(a) || slices.ContainsFunc(p.queues, func(q *waitQueue) bool { return q.account == a || p.isStarved(q) })
}

// yieldsToGrowers reports whether an account has growers, or another one is starved in the sense of isStarved: its growers wait,
// although it has almost nothing else.
func (p *pool) yieldsToGrowers(a account) bool {
	if len(p.growers) == 0 {
		return false
	}
	waiting := make(map[account]int)
	for _, g := range p.growers {
		waiting[g.account] += g.held
	}
	for other, held := range waiting {
		if other == a || p.byAccount[other]-held <= p.capacity()/negligibleDivisor {
			return true
		}
	}
	return false
}

// addGrower adds a grower behind those that hold at least as much.
func (p *pool) addGrower(g *grower) {
	i := slices.IndexFunc(p.growers, func(other *grower) bool { return other.held < g.held })
	if i < 0 {
		i = len(p.growers)
	}
	p.growers = slices.Insert(p.growers, i, g)
}

// removeGrower returns false if the grower was granted its bytes already.
func (p *pool) removeGrower(g *grower) bool {
	i := slices.Index(p.growers, g)
	if i >= 0 {
		p.growers = slices.Delete(p.growers, i, i+1)
	}
	return i >= 0
}

// hasSpaceFor reports whether a grower fits, like a new reservation of its whole size.
func (p *pool) hasSpaceFor(g *grower) bool {
	p.charge(g.account, -g.held)
	defer p.charge(g.account, g.held)
	return p.fits(g.account, g.bytes)
}

// isHeldByGrowers reports whether almost no memory will be released unless a grower proceeds.
func (p *pool) isHeldByGrowers() bool {
	active := p.used
	for _, g := range p.growers {
		active -= g.held
	}
	return active <= p.capacity()/negligibleDivisor
}

func (p *pool) serveGrowers() {
	for i := 0; i < len(p.growers); {
		g := p.growers[i]
		breaksDeadlock := i == 0 && p.isHeldByGrowers()
		if !breaksDeadlock && !p.hasSpaceFor(g) {
			i++
			continue
		}
		p.charge(g.account, g.bytes-g.held)
		close(g.granted)
		p.growers = slices.Delete(p.growers, i, i+1)
	}
}

// enqueue adds a waiter, and returns its queue.
func (p *pool) enqueue(a account, w *waiter) *waitQueue {
	i := slices.IndexFunc(p.queues, func(q *waitQueue) bool { return q.account == a })
	if i < 0 {
		i = len(p.queues)
		p.queues = append(p.queues, &waitQueue{account: a})
	}
	q := p.queues[i]
	q.waiters = append(q.waiters, w)
	return q
}

// dequeue removes a waiter. It returns false if the waiter was granted its bytes already.
func (p *pool) dequeue(q *waitQueue, w *waiter) bool {
	i := slices.Index(q.waiters, w)
	if i < 0 {
		return false
	}
	q.waiters = slices.Delete(q.waiters, i, i+1)
	p.queues = slices.DeleteFunc(p.queues, func(q *waitQueue) bool { return len(q.waiters) == 0 })
	return true
}

// serveWaiters grants memory to the waiters that fit. It does nothing for a nil pool.
func (p *pool) serveWaiters() {
	if p == nil {
		return
	}

	p.serveGrowers()
	for i := 0; i < len(p.queues); {
		q := p.queues[i]
		w := q.waiters[0]
		if p.yieldsToGrowers(q.account) {
			i++
			continue
		}
		if !p.fits(q.account, w.bytes) {
			if p.isStarved(q) {
				return
			}
			i++
			continue
		}

		p.charge(q.account, w.bytes)
		close(w.granted)
		q.waiters = q.waiters[1:]

		// Move the queue to the back. Index i now refers to the next queue.
		p.queues = slices.Delete(p.queues, i, i+1)
		if len(q.waiters) > 0 {
			p.queues = append(p.queues, q)
		}
	}
}
