package lock

import (
	"sync"
	"sync/atomic"
)

// Heap sizes in bytes, measured on a leader just after its maps have grown. Later they are up to a third lower. They include
// the store's copy of each record, and the leader's timer of 150 bytes, which a follower needs as soon as it is elected. Unlike
// the bounds that the state machine enforces, they may change in any release.
const (
	// LeaseHeapBytes is the size of a lease without keys or tickets.
	LeaseHeapBytes = 576
	// AttachmentHeapBytes is the size of an attachment without keys.
	AttachmentHeapBytes = 400
	// keyHeapOverhead and ticketHeapOverhead exclude the data of an attached key or a ticket.
	keyHeapOverhead    = 216
	ticketHeapOverhead = 736
)

// KeyHeapBytes returns the heap size of an attached key.
func KeyHeapBytes(keyLen int) int { return keyHeapOverhead + keyLen }

// TicketHeapBytes returns the heap size of a ticket. dataLen is the length of its lock's name, its owner and its value, which
// are in both the ticket and its record.
func TicketHeapBytes(dataLen int) int { return ticketHeapOverhead + 2*dataLen }

// Ledger counts heap bytes by the user who owns the lease that they belong to. The state machine never reads it: it only
// informs admission. It is safe for concurrent use, and its zero value is empty.
type Ledger struct {
	total atomic.Int64

	mu     sync.Mutex     // guards byUser
	byUser map[uint64]int // never 0
}

// add charges bytes, which may be negative, to a user.
func (l *Ledger) add(user uint64, bytes int) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.byUser == nil {
		l.byUser = make(map[uint64]int)
	}
	l.total.Add(int64(bytes))
	l.byUser[user] += bytes
	if l.byUser[user] == 0 {
		delete(l.byUser, user)
	}
}

func (l *Ledger) reset() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.total.Store(0)
	l.byUser = nil
}

// Total returns the bytes of all users.
func (l *Ledger) Total() int { return int(l.total.Load()) }

// Of returns the bytes of a user.
func (l *Ledger) Of(user uint64) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.byUser[user]
}

// AddTo adds the bytes of each user to sums. User 0 stands for leases without an owner.
func (l *Ledger) AddTo(sums map[uint64]int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for user, bytes := range l.byUser { // any order: it only adds
		sums[user] += bytes
	}
}

// Ledger returns the heap that the leases, their attachments and their keys use.
func (l *Leases) Ledger() *Ledger { return &l.attachments.ledger }

// Ledger returns the heap that the tickets use.
func (l *Locks) Ledger() *Ledger { return &l.ledger }

// ChargeOwnersOf makes the ledger charge each ticket to the owner of its lease. Call it before Load, and load or import
// leases before locks.
func (l *Locks) ChargeOwnersOf(leases *Leases) { l.leases = leases }

// ownerOf returns the user to charge for the tickets of a lease.
func (l *Locks) ownerOf(lease uint64) uint64 {
	if l.leases == nil {
		return 0
	}
	owner, _ := l.leases.Owner(lease)
	return owner
}

// charge adds bytes to an attachment, and so to the owner of its lease. The caller holds mu.
func (s *attachments) charge(a *attachment, bytes int) {
	a.heapBytes += bytes
	s.ledger.add(a.leaseOwner, bytes)
}

// set adds an attachment without keys. The caller holds mu.
func (s *attachments) set(name string, a *attachment) {
	if old, replaced := s.attachmentsByName.Set(name, a); replaced {
		s.charge(old, -old.heapBytes)
	}
	s.charge(a, AttachmentHeapBytes)
}

// AttachedBytes returns the size that MaxAttachedBytes bounds. Safe for concurrent use.
func (l *Leases) AttachedBytes() int {
	l.attachments.mu.RLock()
	defer l.attachments.mu.RUnlock()
	return l.attachments.attachedBytes
}

// LargestOwner returns the user with the most leases, and their number. It ignores leases without an owner. Safe for
// concurrent use.
func (l *Leases) LargestOwner() (user uint64, count int) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	for owner, n := range l.countByUser { // any order: ties go to the highest ID
		if owner != 0 && (n > count || (n == count && owner > user)) {
			user = owner
			count = n
		}
	}
	return user, count
}

// Usage returns the sizes that MaxTickets and MaxTicketBytes bound. Safe for concurrent use.
func (l *Locks) Usage() (tickets, bytes int) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.ticketCount, l.ticketBytes
}

// TicketBytes returns how much a ticket counts toward MaxTicketBytes. dataLen is as for TicketHeapBytes.
func TicketBytes(dataLen int) int { return ticketOverhead + dataLen }

// GrowthOfUpdate returns by how many bytes a new value would enlarge a ticket. Safe for concurrent use.
func (l *Locks) GrowthOfUpdate(name string, token uint64, value []byte) int {
	l.mu.RLock()
	defer l.mu.RUnlock()

	t := l.ticket(name, token)
	if t == nil {
		return 0
	}
	return max(0, len(value)-len(t.pb.Acquire.Value))
}
