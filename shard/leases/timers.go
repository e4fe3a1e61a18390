package leases

import (
	"container/heap"
	"context"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/slot"
)

// timers measure the TTLs of leases and the delays of locks while the replica leads.
//
// They tick the lease clock while there are any timers, so an idle shard uses no CPU.
//
// For example, a lease with a TTL of 10 s is granted at clock time 0 and renewed once:
//
//	clock  event        checkAt  expiresAt
//	 0 s   onGrant      10 s     10 s
//	 4 s   renew        10 s     14 s       the heap is not touched
//	10 s   takeExpired  14 s     14 s       the timer is repositioned
//	14 s   takeExpired                      the timer leaves the heap and is marked as expiring
//
// The leader then proposes the end of the lease. onEnd removes the timer once that entry is applied; if the lease still
// exists after the proposal, retryExpired requeues it. An expiring timer ignores renewals, because even a proposal that
// failed may still be applied, and would end a lease whose renewal was acknowledged.
type timers struct {
	state leaseState
	clock leaseClock
	wake  chan struct{} // signalled when a stopped clock has to tick again
	ticks chan struct{} // signalled after each tick, because something may have expired
	// clearWanted is signaled when a renewal waits for a checkpoint to be cleared, and changed when the timers start or
	// stop, or such a renewal can continue.
	clearWanted chan struct{}
	changed     notify.Signal

	mu      sync.Mutex // guards the fields below
	term    uint64     // Raft term in which the timers run; 0 if the replica does not lead
	stopped bool       // the clock does not tick, because there were no timers
	leases  map[uint64]*timer
	due     dueTimers
	delays  map[string]delayUntil // by lock name
	// slots is the set of slots whose leases and locks have timers. layoutRevision is the shard's layout revision for that
	// set.
	slots          slot.Set
	layoutRevision uint64
	checkpoints    checkpointState
}

// leaseState is the part of Replica that the timers use.
type leaseState interface {
	Leases() *lock.Leases
	Locks() *lock.Locks
	Slots() (owned *slot.Set, layout uint64)
}

// delayUntil is a lock delay and its deadline on the lease clock.
type delayUntil struct {
	lock.Delay
	endsAt time.Duration
}

// timer measures the TTL of a lease that has not ended. Its times are readings of the lease clock.
type timer struct {
	id        uint64
	ttl       time.Duration
	expiresAt time.Duration
	checkAt   time.Duration // when to check the timer: at expiresAt, or earlier if the lease was renewed since
	expiring  bool          // the end of the lease was proposed, so it can no longer be renewed
	index     int           // index in the heap, or -1

	renewed       bool // the lease was renewed since the timer started
	checkpointDue bool // dueCheckpoints has returned the lease, and it was not renewed since
	mayBeLogged   bool // the log may have a checkpoint of the lease, which a renewal has to clear
	aging         bool // the log has a checkpoint from after the last renewal, which ages with the clock
}

// dueTimers is a min-heap ordered by checkAt. To keep renewals cheap, they update only expiresAt, and the timer is
// repositioned lazily when checkAt is reached.
type dueTimers []*timer

func (d dueTimers) Len() int           { return len(d) }
func (d dueTimers) Less(i, j int) bool { return d[i].checkAt < d[j].checkAt }
func (d dueTimers) Swap(i, j int) {
	d[i], d[j] = d[j], d[i]
	d[i].index, d[j].index = i, j
}

func (d *dueTimers) Push(x any) {
	l := x.(*timer)
	l.index = len(*d)
	*d = append(*d, l)
}

func (d *dueTimers) Pop() any {
	last := len(*d) - 1
	l := (*d)[last]
	(*d)[last] = nil
	*d = (*d)[:last]
	l.index = -1
	return l
}

func newTimers(s leaseState) *timers {
	return &timers{
		state:       s,
		wake:        make(chan struct{}, 1),
		ticks:       make(chan struct{}, 1),
		clearWanted: make(chan struct{}, 1),
	}
}

// now returns the current lease clock time.
func (t *timers) now() time.Duration { return t.clock.now() }

// advanceClock records a tick.
func (t *timers) advanceClock() { t.clock.tick() }

// startAll starts the timers when the replica becomes leader. The clock continues from its last reading in the log.
func (t *timers) startAll(term uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.term = term
	t.stopped = false
	t.clock.begin(term, t.state.Leases().Clock)
	t.clock.tick()
	t.checkpoints = checkpointState{
		unlogged:      make(map[*timer]struct{}),
		outdated:      make(map[*timer]struct{}),
		clockLoggedAt: t.now(),
	}
	t.leases = make(map[uint64]*timer)
	t.due = nil
	t.delays = make(map[string]delayUntil)
	t.slots = slot.Set{}

	t.syncSlots()
	t.changed.Notify()
}

// runningTerm returns the term in which the timers run, or 0.
func (t *timers) runningTerm() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.term
}

// onSlotsMoved is called after each change of the shard's slots.
func (t *timers) onSlotsMoved() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.syncSlotsIfMoved()
}

// syncSlotsIfMoved calls syncSlots if the shard's slots have changed. The caller holds mu.
func (t *timers) syncSlotsIfMoved() {
	if _, layout := t.state.Slots(); t.term != 0 && layout != t.layoutRevision {
		t.syncSlots()
	}
}

// syncSlots removes the timers of slots that have left the shard, and starts timers for slots that have arrived: leases
// with the rest of their TTL according to their checkpoints, and delays with their full time. The caller holds mu
// throughout, so that no lease that is granted meanwhile is missed.
func (t *timers) syncSlots() {
	owned, layout := t.state.Slots()
	if owned == nil {
		owned = new(slot.Set)
	}
	arrived := *owned
	arrived.Subtract(&t.slots)
	t.slots = *owned
	t.layoutRevision = layout

	for id, l := range t.leases { // any order: all are checked
		if !owned.Has(slot.OfLease(id)) {
			t.remove(l)
		}
	}
	maps.DeleteFunc(t.delays, func(name string, _ delayUntil) bool {
		return !owned.Has(slot.Of([]byte(name)))
	})

	for _, info := range t.state.Leases().InSlots(&arrived) {
		if !info.Ending {
			t.add(info)
		}
	}
	for _, d := range t.state.Locks().Delays() {
		if arrived.Has(slot.Of([]byte(d.Name))) {
			t.addDelay(d)
		}
	}
}

func (t *timers) stopAll() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.term = 0
	t.clock.tick() // the clock stops, because nothing can be renewed
	t.leases = nil
	t.due = nil
	t.delays = nil
	t.checkpoints = checkpointState{}
	t.changed.Notify()
}

// run advances the clock until ctx is done.
func (t *timers) run(ctx context.Context) {
	t.advanceClock()
	for {
		var next <-chan time.Time
		if t.keepTicking() {
			next = time.After(tickInterval)
		}

		select {
		case <-next:
			t.advanceClock()
			notify.Wake(t.ticks)
		case <-t.wake:
			t.advanceClock()
		case <-ctx.Done():
			return
		}
	}
}

// keepTicking reports whether there are any timers. If not, it marks the clock as stopped, so that restartClock wakes run.
func (t *timers) keepTicking() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.stopped = len(t.due)+len(t.delays) == 0
	if t.stopped {
		t.clock.runFreely()
	}
	return !t.stopped
}

// restartClock restarts the clock if it has stopped. The caller holds mu.
func (t *timers) restartClock() {
	if t.stopped { // do not wake run's goroutine for each short-lived lease
		t.clock.tick()
		notify.Wake(t.wake)
	}
}

// milliseconds converts n to a Duration, capped at a quarter of the maximum so that sums cannot overflow.
func milliseconds(n uint64) time.Duration {
	const maxMillis = math.MaxInt64 / uint64(time.Millisecond) / 4
	return time.Duration(min(n, maxMillis)) * time.Millisecond
}

// add starts the timer of a lease, if it has none. The caller holds mu.
func (t *timers) add(info lock.LeaseInfo) {
	if t.leases[info.ID] != nil {
		return
	}

	deadline := t.now() + remainingTTL(info)
	l := &timer{
		id:          info.ID,
		ttl:         milliseconds(info.TTLMs),
		expiresAt:   deadline,
		checkAt:     deadline,
		mayBeLogged: info.ElapsedMs > 0 || info.Aging,
	}
	t.leases[l.id] = l
	t.checkpoints.setAging(l, info.Aging)
	heap.Push(&t.due, l)
	t.restartClock()
}

// remainingTTL returns the part of a lease's TTL that has not elapsed, according to the replicated state.
func remainingTTL(info lock.LeaseInfo) time.Duration {
	return milliseconds(info.TTLMs - info.ElapsedMs)
}

// addDelay starts a delay. The caller holds mu.
func (t *timers) addDelay(d lock.Delay) {
	t.delays[d.Name] = delayUntil{d, t.now() + milliseconds(d.DurationMs)}
	t.restartClock()
}

// onGrant starts the timer of a new lease, if the replica leads.
func (t *timers) onGrant(info lock.LeaseInfo) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.term != 0 {
		t.add(info)
	}
}

// onEnd removes the timer of a lease that has ended.
func (t *timers) onEnd(id uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.leases[id]; l != nil {
		t.remove(l)
	}
}

// remove removes the timer of a lease. The caller holds mu.
func (t *timers) remove(l *timer) {
	delete(t.leases, l.id)
	t.forgetCheckpoint(l)
	if l.index >= 0 {
		heap.Remove(&t.due, l.index)
	}
}

// onDelay starts a new delay, if the replica leads.
func (t *timers) onDelay(d lock.Delay) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.term != 0 {
		t.addDelay(d)
	}
}

// renew restarts the TTLs of leases, except for those whose end was proposed. It returns the term in which the timers
// run, the leases whose checkpoints have to be cleared before the renewal is acknowledged, and the IDs without a timer.
func (t *timers) renew(ids []uint64) (term uint64, outdated []*timer, missing []uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	// A lease that has just arrived must not start from its checkpoint after this renewal.
	t.syncSlotsIfMoved()

	now := t.now()
	for _, id := range ids {
		l := t.leases[id]
		if l == nil {
			missing = append(missing, id)
		}
		if l == nil || l.expiring {
			continue
		}
		l.expiresAt = now + l.ttl
		l.renewed = true
		l.checkpointDue = false
		if l.mayBeLogged {
			t.outdateCheckpoint(l)
			outdated = append(outdated, l)
		}
	}
	return t.term, outdated, missing
}

// ttls returns the TTL of each lease, or 0 if it has ended. If its end is only proposed, the result is Unconfirmed,
// because the lease survives if the entry is lost with this leader.
func (t *timers) ttls(ids []uint64) []time.Duration {
	// Read the state while holding mu. Even if a lease ends during that, its timer stays until mu is released, and
	// still says that the lease is expiring.
	t.mu.Lock()
	defer t.mu.Unlock()
	t.syncSlotsIfMoved() // a lease that has left and returned may still have its earlier timer

	ttls := make([]time.Duration, len(ids))
	for i, id := range ids {
		info, ok := t.state.Leases().Get(id)
		if !ok || info.Ending {
			continue
		}
		ttls[i] = milliseconds(info.TTLMs)
		if l := t.leases[id]; l != nil && l.expiring {
			ttls[i] = Unconfirmed
		}
	}
	return ttls
}

// timeLeft returns the time until a lease expires, or 0 if it has ended.
func (t *timers) timeLeft(id uint64) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.leases[id]; l != nil {
		return max(l.expiresAt-t.now(), 0)
	}
	if info, ok := t.state.Leases().Get(id); ok && !info.Ending { // a new leader has not started the timer yet
		return remainingTTL(info)
	}
	return 0
}

// takeExpired returns at most limit leases that have expired. From then on they cannot be renewed, and they
// are not returned again before retryExpired is called. The result is valid only while the shard still has the
// returned layout: after a change, a lease may have left the shard and returned after a renewal.
func (t *timers) takeExpired(limit int) (ids []uint64, layout uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()

	now := t.now()
	for len(t.due) > 0 && len(ids) < limit {
		next := t.due[0]
		if next.checkAt > now {
			break
		}
		if next.expiresAt > now {
			// The lease was renewed.
			next.checkAt = next.expiresAt
			heap.Fix(&t.due, 0)
			continue
		}
		heap.Pop(&t.due)
		next.expiring = true
		ids = append(ids, next.id)
	}
	return ids, t.layoutRevision
}

// retryExpired requeues the leases that still exist after their expiry was proposed, so that takeExpired returns them
// again. It returns how many it requeued.
func (t *timers) retryExpired(ids []uint64) (remaining int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, id := range ids {
		// Leave expiring set, because the proposed end may still be executed. A timer that is in the heap is a new one,
		// of a lease that has left the shard and returned.
		if l := t.leases[id]; l != nil && l.index < 0 {
			l.checkAt = t.now()
			heap.Push(&t.due, l)
			t.restartClock()
			remaining++
		}
	}
	return remaining
}

// elapsedDelays returns the delays that are over, sorted by the names of their locks.
func (t *timers) elapsedDelays() (elapsed []lock.Delay) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, d := range t.delays { // any order: they are sorted
		if d.endsAt <= t.now() {
			elapsed = append(elapsed, d.Delay)
		}
	}
	slices.SortFunc(elapsed, func(a, b lock.Delay) int { return strings.Compare(a.Name, b.Name) })
	return elapsed
}

// removeDelays removes delays that have ended, but not newer delays of the same locks.
func (t *timers) removeDelays(ended []lock.Delay) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, d := range ended {
		if t.delays[d.Name].SinceRevision == d.SinceRevision {
			delete(t.delays, d.Name)
		}
	}
}
