package lock

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"

	"github.com/tidwall/btree"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/logpb"
)

// Bounds of a shard's locks.
const (
	// MaxTickets bounds the tickets of a shard, both granted and waiting.
	MaxTickets = 1 << 18
	// MaxTicketBytes bounds the memory for these tickets.
	MaxTicketBytes = 64 << 20
)

// ticketOverhead is the approximate memory use of a ticket in bytes, excluding its name, owner and value.
const ticketOverhead = 200

// ticket is one request for a lock. It waits in the queue or holds the lock.
type ticket struct {
	token   uint64
	pb      *logpb.Ticket
	user    uint64        // charged in the ledger
	changed chan struct{} // closed when the ticket is granted or removed; see waitChannel
}

func (t *ticket) dataLen(name string) int {
	return len(name) + len(t.pb.Acquire.Owner) + len(t.pb.Acquire.Value)
}

func (t *ticket) bytes(name string) int { return TicketBytes(t.dataLen(name)) }

// countBytes adds the size of a ticket, or removes it if sign is -1. The caller holds mu.
func (l *Locks) countBytes(name string, t *ticket, sign int) {
	l.ticketBytes += sign * t.bytes(name)
	l.ledger.add(t.user, sign*TicketHeapBytes(t.dataLen(name)))
}

// lockQueue is a lock. Its tickets are granted in order (ARCHITECTURE, invariant 13).
//
// For example, with the tickets 10 (shared), 11 (shared), 12 (exclusive) and 13 (shared), the first two hold the lock.
// Ticket 13 could share it with them, but waits behind 12. So exclusive requests do not starve, and each grant has a
// higher token than the one before, which makes the token usable as a fencing token.
type lockQueue struct {
	name        string
	tickets     []*ticket // sorted by token
	holderCount int       // tickets[:holderCount] hold the lock
	delay       Delay     // SinceRevision is 0 if there is none
}

// isDelayed reports whether a Delay keeps the lock from being granted.
func (q *lockQueue) isDelayed() bool { return q.delay.SinceRevision != 0 }

// Delay keeps a lock from being granted for some time after its holder's lease has expired. The old holder may not have
// noticed yet, and still act as if it held the lock.
type Delay struct {
	Name          string
	SinceRevision uint64 // revision at which the delay began
	DurationMs    uint64
}

// value returns the value of the delay's record.
func (d Delay) value() []byte {
	value := binary.BigEndian.AppendUint64(nil, d.SinceRevision)
	return binary.BigEndian.AppendUint64(value, d.DurationMs)
}

// Locks holds the locks of a shard.
type Locks struct {
	records Records
	leases  *Leases // see ChargeOwnersOf
	ledger  Ledger
	wakes   pendingWakes

	mu             sync.RWMutex // guards the fields below and the tickets
	ticketCount    int
	ticketBytes    int
	queuesByName   btree.Map[string, *lockQueue]
	ticketsByLease map[uint64][]ticketRef
	observers      map[string]*observers // by name
}

// observers are the subscribers of one lock; see Subscribe.
type observers struct {
	count   int
	changed chan struct{} // closed when the lock changes; see waitChannel
}

// ticketRef identifies a ticket.
type ticketRef struct {
	name  string
	token uint64
}

// NewLocks returns locks that are stored in records. Load reads them.
func NewLocks(records Records) *Locks {
	return &Locks{records: records, observers: make(map[string]*observers)}
}

// The name of a record consists of its kind, the length of the lock's name, and that name. For a ticket, the token follows.
const (
	ticketRecordPrefix = 't'
	delayRecordPrefix  = 'd'
)

func lockRecordKey(kind byte, name string) []byte {
	header := binary.BigEndian.AppendUint16([]byte{kind}, uint16(len(name)))
	return append(header, name...)
}

func (t *ticket) recordKey(name string) string {
	prefix := lockRecordKey(ticketRecordPrefix, name)
	return string(binary.BigEndian.AppendUint64(prefix, t.token))
}

// parseRecord parses the name of a record. A delay has no token.
func parseRecord(record string) (kind byte, name string, token uint64, err error) {
	if len(record) > 3 {
		nameLen := int(binary.BigEndian.Uint16([]byte(record[1:3])))
		switch rest := record[3:]; {
		case record[0] == ticketRecordPrefix && len(rest) == nameLen+8:
			return ticketRecordPrefix, rest[:nameLen], binary.BigEndian.Uint64([]byte(rest[nameLen:])), nil
		case record[0] == delayRecordPrefix && len(rest) == nameLen:
			return delayRecordPrefix, rest, 0, nil
		}
	}
	return 0, "", 0, fmt.Errorf("record %q of locks: %w", record, ErrMalformedRecord)
}

// Load replaces the in-memory state with the content of the records.
func (l *Locks) Load() error {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.queuesByName.Scan(func(_ string, q *lockQueue) bool {
		for _, t := range q.tickets {
			l.wakes.add(&t.changed)
		}
		return true
	})
	for _, o := range l.observers { // any order: all of them
		l.wakes.add(&o.changed)
	}

	l.queuesByName = btree.Map[string, *lockQueue]{}
	l.ticketsByLease = make(map[uint64][]ticketRef)
	l.ticketCount = 0
	l.ticketBytes = 0
	l.ledger.reset()
	return l.records.Each(func(record string, value []byte) error {
		r, err := parseLock(record, value)
		if err == nil {
			l.insert(r)
		}
		return err
	})
}

// lockRecord is a record of a lock: a ticket or a delay.
type lockRecord struct {
	name   string
	ticket *ticket // nil if the record is a delay
	delay  Delay
}

// parseLock parses a record of a lock.
func parseLock(record string, value []byte) (r lockRecord, err error) {
	kind, name, token, err := parseRecord(record)
	if err != nil {
		return r, err
	}
	r.name = name

	if kind == delayRecordPrefix {
		if len(value) == 16 {
			r.delay = Delay{
				Name:          name,
				SinceRevision: binary.BigEndian.Uint64(value),
				DurationMs:    binary.BigEndian.Uint64(value[8:]),
			}
		}
		if r.delay.SinceRevision == 0 {
			return r, fmt.Errorf("record %q of locks: %w", record, ErrMalformedRecord)
		}
		return r, nil
	}

	pb := new(logpb.Ticket)
	if err := proto.Unmarshal(value, pb); err != nil || pb.Acquire == nil {
		return r, fmt.Errorf("record %q of locks: %w", record, ErrMalformedRecord)
	}
	r.ticket = &ticket{token: token, pb: pb}
	return r, nil
}

// insert adds the ticket or delay of a record. Tickets of a lock must come in the order of their tokens. The caller
// holds mu.
func (l *Locks) insert(r lockRecord) {
	q := l.findOrCreateQueue(r.name)
	if r.ticket == nil {
		q.delay = r.delay
		return
	}
	l.add(q, r.ticket)
	if r.ticket.pb.Granted {
		q.holderCount++
	}
}

// Publish wakes the goroutines waiting for changes made since the last call. Call it once those changes are visible to
// readers.
func (l *Locks) Publish() { l.wakes.wakeAll() }

// findOrCreateQueue returns a lock, and creates it if it does not exist.
func (l *Locks) findOrCreateQueue(name string) *lockQueue {
	q, ok := l.queuesByName.Get(name)
	if !ok {
		q = &lockQueue{name: name}
		l.queuesByName.Set(name, q)
	}
	return q
}

// add puts a ticket at the end of the queue. The caller holds mu.
func (l *Locks) add(q *lockQueue, t *ticket) {
	q.tickets = append(q.tickets, t)
	lease := t.pb.Acquire.Lease
	l.ticketsByLease[lease] = append(l.ticketsByLease[lease], ticketRef{q.name, t.token})
	l.ticketCount++
	t.user = l.ownerOf(lease)
	l.countBytes(q.name, t, 1)
}

// save writes the record of a ticket.
func (l *Locks) save(q *lockQueue, t *ticket) { l.records.Put(t.recordKey(q.name), t.value()) }

// value returns the value of the ticket's record.
func (t *ticket) value() []byte {
	data, err := t.pb.MarshalVT()
	if err != nil {
		panic(err) // cannot happen: a ticket has only numbers and bytes
	}
	return data
}

// remove removes the ticket at an index of the queue. The caller holds mu.
func (l *Locks) remove(q *lockQueue, i int) {
	t := q.tickets[i]
	q.tickets = slices.Delete(q.tickets, i, i+1)
	if t.pb.Granted {
		q.holderCount--
	}

	lease := t.pb.Acquire.Lease
	remaining := slices.DeleteFunc(l.ticketsByLease[lease], func(ref ticketRef) bool {
		return ref.token == t.token && ref.name == q.name
	})
	if len(remaining) == 0 {
		delete(l.ticketsByLease, lease)
	} else {
		l.ticketsByLease[lease] = remaining
	}

	l.ticketCount--
	l.countBytes(q.name, t, -1)
	l.records.Delete(t.recordKey(q.name))
	l.wakes.add(&t.changed)
}

// grantNext grants the lock to the next tickets in the queue, for as long as they may hold it together, and wakes the lock's
// observers. The caller holds mu.
func (l *Locks) grantNext(q *lockQueue) {
	for q.holderCount < len(q.tickets) && q.canGrant(q.tickets[q.holderCount].pb.Acquire) {
		t := q.tickets[q.holderCount]
		t.pb.Granted = true
		q.holderCount++
		l.save(q, t)
		l.wakes.add(&t.changed)
	}

	if len(q.tickets) == 0 && !q.isDelayed() {
		l.queuesByName.Delete(q.name)
	}
	l.wakeObservers(q.name)
}

// wakeObservers schedules a lock's observers to be woken by the next Publish. The caller holds mu.
func (l *Locks) wakeObservers(name string) {
	if o := l.observers[name]; o != nil {
		l.wakes.add(&o.changed)
	}
}

// canGrant reports whether the next ticket may hold the lock together with the present holders.
func (q *lockQueue) canGrant(next *logpb.LockAcquire) bool {
	switch {
	case q.isDelayed():
		return false
	case q.holderCount == 0:
		return true
	}

	// All holders must have the same limit. Otherwise one of them would share the lock with more holders than its limit
	// allows.
	first := q.tickets[0].pb.Acquire
	compatible := next.Shared && first.Shared && next.Limit == first.Limit
	belowLimit := next.Limit == 0 || q.holderCount < int(next.Limit)
	return compatible && belowLimit
}

// find returns the index of the ticket with a token.
func (q *lockQueue) find(token uint64) (int, bool) {
	return slices.BinarySearchFunc(q.tickets, token, func(t *ticket, token uint64) int {
		return cmp.Compare(t.token, token)
	})
}

// AcquireResult is the result of Acquire.
type AcquireResult uint8

// Results of Acquire.
const (
	Granted AcquireResult = iota
	Waiting
	Rejected       // the request does not want to wait
	TooManyTickets // the shard has too many tickets
)

// Acquire adds a ticket to the queue of a lock, and grants it if it is next. The lease of the request must exist, and
// its owner slot must be the lock's slot. The token of a new ticket is the revision.
func (l *Locks) Acquire(name string, op *logpb.LockAcquire, revision uint64) (token uint64, result AcquireResult) {
	l.mu.Lock()
	defer l.mu.Unlock()

	q, ok := l.queuesByName.Get(name)
	if !ok {
		q = &lockQueue{name: name}
	}
	if t := q.findReentrant(op); t != nil {
		t.pb.Count++
		l.save(q, t)
		l.wakeObservers(name)
		return t.token, acquireResultOf(t)
	}

	hasWaiters := q.holderCount < len(q.tickets)
	if op.NoWait && (hasWaiters || !q.canGrant(op)) {
		return 0, Rejected
	}
	t := &ticket{token: revision, pb: &logpb.Ticket{Acquire: cloneAcquire(op)}}
	if l.ticketCount >= MaxTickets || l.ticketBytes+t.bytes(name) > MaxTicketBytes {
		return 0, TooManyTickets
	}

	if !ok {
		l.queuesByName.Set(name, q)
	}
	l.add(q, t)
	l.grantNext(q)
	if !t.pb.Granted {
		l.save(q, t)
	}
	return t.token, acquireResultOf(t)
}

// cloneAcquire returns a deep copy, which does not refer to the log entry.
func cloneAcquire(op *logpb.LockAcquire) *logpb.LockAcquire {
	return &logpb.LockAcquire{
		Lease:     op.Lease,
		Owner:     bytes.Clone(op.Owner),
		Shared:    op.Shared,
		Limit:     op.Limit,
		NoWait:    op.NoWait,
		Reentrant: op.Reentrant,
		Value:     bytes.Clone(op.Value),
		DelayMs:   op.DelayMs,
		TtlMs:     op.TtlMs,
	}
}

func acquireResultOf(t *ticket) AcquireResult {
	if t.pb.Granted {
		return Granted
	}
	return Waiting
}

// findReentrant returns the ticket that a reentrant request acquires again, or nil. It has the same owner and lease. A
// shared request may acquire an exclusive ticket again, but not the other way round.
func (q *lockQueue) findReentrant(op *logpb.LockAcquire) *ticket {
	if !op.Reentrant {
		return nil
	}
	for _, t := range q.tickets {
		existing := t.pb.Acquire
		sameOwner := existing.Lease == op.Lease && string(existing.Owner) == string(op.Owner)
		isUpgrade := existing.Shared && !op.Shared
		if !sameOwner || isUpgrade {
			continue
		}
		if t.pb.Granted || !op.NoWait {
			return t
		}
	}
	return nil
}

// Release releases the ticket with a token. A ticket that was acquired several times is
// released as many times, unless op.Force or op.AllIfWaiting applies. Force without a token
// releases all holders. released is the number of tickets that held the lock and are gone.
func (l *Locks) Release(name string, op *logpb.LockRelease) (found bool, released int) {
	l.mu.Lock()
	defer l.mu.Unlock()

	q, ok := l.queuesByName.Get(name)
	if !ok {
		return false, 0
	}

	if op.Force && op.Token == 0 {
		released = q.holderCount
		for range released {
			l.remove(q, 0)
		}
		if released > 0 {
			l.grantNext(q)
		}
		return released > 0, released
	}

	i, ok := q.find(op.Token)
	if !ok {
		return false, 0
	}
	t := q.tickets[i]
	if t.pb.Granted && op.KeepIfGranted {
		return true, 0
	}
	releasesAll := op.Force || (op.AllIfWaiting && !t.pb.Granted)
	if t.pb.Count > 0 && !releasesAll {
		t.pb.Count--
		l.save(q, t)
		l.wakeObservers(name)
		return true, 0
	}

	if t.pb.Granted {
		released = 1
	}
	l.remove(q, i)
	l.grantNext(q)
	return true, released
}

// Update changes the value of a ticket. It returns false if there is no ticket with the
// token.
func (l *Locks) Update(name string, op *logpb.LockUpdate) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	q, ok := l.queuesByName.Get(name)
	if !ok {
		return false
	}
	i, ok := q.find(op.Token)
	if !ok {
		return false
	}

	t := q.tickets[i]
	l.countBytes(name, t, -1)
	// Change a copy, because readers may still use the old value.
	t.pb.Acquire = cloneAcquire(t.pb.Acquire)
	t.pb.Acquire.Value = bytes.Clone(op.Value)
	l.countBytes(name, t, 1)

	l.save(q, t)
	l.wakeObservers(name)
	return true
}

// EndLease removes all tickets of a lease. If the lease has expired, it delays the locks that the lease held, for as
// long as their requests specified. It returns the new delays.
func (l *Locks) EndLease(lease uint64, expired bool, revision uint64) (delays []Delay) {
	l.mu.Lock()
	defer l.mu.Unlock()

	refs := slices.Clone(l.ticketsByLease[lease])
	slices.SortFunc(refs, func(a, b ticketRef) int {
		return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(a.token, b.token))
	})

	for i, ref := range refs {
		q, _ := l.queuesByName.Get(ref.name)
		pos, _ := q.find(ref.token)
		t := q.tickets[pos]
		holderExpired := expired && t.pb.Granted
		if delayMs := t.pb.Acquire.DelayMs; holderExpired && delayMs > 0 {
			// Never shorten a delay that is already in effect.
			q.delay = Delay{Name: q.name, SinceRevision: revision, DurationMs: max(q.delay.DurationMs, delayMs)}
		}
		l.remove(q, pos)

		// Remove all of the lease's tickets from a queue before granting the lock again.
		if i+1 < len(refs) && refs[i+1].name == ref.name {
			continue
		}
		if q.delay.SinceRevision == revision {
			l.records.Put(string(lockRecordKey(delayRecordPrefix, q.name)), q.delay.value())
			delays = append(delays, q.delay)
		}
		l.grantNext(q)
	}
	return delays
}

// EndDelay ends the delay that began at op.Since. It returns false if there is none.
func (l *Locks) EndDelay(name string, op *logpb.LockEndDelay) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	q, ok := l.queuesByName.Get(name)
	if !ok || !q.isDelayed() || q.delay.SinceRevision != op.Since {
		return false
	}

	q.delay = Delay{}
	l.records.Delete(string(lockRecordKey(delayRecordPrefix, name)))
	l.grantNext(q)
	return true
}
