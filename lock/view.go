package lock

// Ticket is a holder of a lock, or a request that waits for it.
type Ticket struct {
	Token        uint64
	Granted      bool
	Lease        uint64
	Owner        []byte
	Shared       bool
	Limit        uint32 // maximum number of holders that it shares the lock with, itself included; 0 for any
	Value        []byte
	AcquireCount uint32 // number of times the owner has acquired it
}

// State describes a lock. Callers must not modify it.
type State struct {
	Name         string
	Tickets      []Ticket // holders first, then waiters in queue order
	SkippedCount int      // number of tickets before those in Tickets
	HolderCount  int      // number of all holders, including those that are not in Tickets
	WaitingCount int      // number of all waiting tickets, including those that are not in Tickets
	Delayed      bool     // a Delay keeps the lock from being granted
}

// TicketStatus reports whether the ticket with the given token holds the lock or waits for it. A ticket that does neither
// is gone for good. Safe for concurrent use.
func (l *Locks) TicketStatus(name string, token uint64) (held, waits bool) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	t := l.ticket(name, token)
	return t != nil && t.pb.Granted, t != nil && !t.pb.Granted
}

// UpdateFits reports whether an update stays within MaxTicketBytes, or at least needs no more memory.
func (l *Locks) UpdateFits(name string, token uint64, value []byte) bool {
	growth := l.GrowthOfUpdate(name, token, value)
	_, bytes := l.Usage()
	return growth == 0 || bytes+growth <= MaxTicketBytes
}

// ticket returns the ticket with a token or nil. The caller holds mu.
func (l *Locks) ticket(name string, token uint64) *ticket {
	q, ok := l.queuesByName.Get(name)
	if !ok {
		return nil
	}
	i, ok := q.find(token)
	if !ok {
		return nil
	}
	return q.tickets[i]
}

// LeaseGrantedWithTicket returns the lease that was granted with a ticket; 0 if the ticket uses another
// lease or does not exist. Safe for concurrent use.
func (l *Locks) LeaseGrantedWithTicket(name string, token uint64) uint64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if t := l.ticket(name, token); t != nil && t.pb.Acquire.TtlMs != 0 {
		return t.pb.Acquire.Lease
	}
	return 0
}

// LeasesGrantedWithHolders returns the leases that were granted with the tickets that hold a lock. Safe for concurrent use.
func (l *Locks) LeasesGrantedWithHolders(name string) (leases []uint64) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	q, ok := l.queuesByName.Get(name)
	if !ok {
		return nil
	}
	for _, t := range q.tickets[:q.holderCount] {
		if t.pb.Acquire.TtlMs != 0 {
			leases = append(leases, t.pb.Acquire.Lease)
		}
	}
	return leases
}

// TicketStatusOfLease is TicketStatus for a ticket that must belong to a lease. Safe for concurrent use.
func (l *Locks) TicketStatusOfLease(name string, token, lease uint64) (held, waits bool) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	t := l.ticket(name, token)
	if t == nil || t.pb.Acquire.Lease != lease {
		return false, false
	}
	return t.pb.Granted, !t.pb.Granted
}

// LeaseOfTicket returns the lease of the ticket with the given token, or 0 if there is no such ticket. Safe for concurrent
// use.
func (l *Locks) LeaseOfTicket(name string, token uint64) uint64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if t := l.ticket(name, token); t != nil {
		return t.pb.Acquire.Lease
	}
	return 0
}

// WatchTicket is like TicketStatus, but also returns a channel that is closed when the status changes. The channel is nil
// if the status is final. Safe for concurrent use.
func (l *Locks) WatchTicket(name string, token uint64) (held, waits bool, changed <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	t := l.ticket(name, token)
	if t == nil {
		return false, false, nil
	}
	return t.pb.Granted, !t.pb.Granted, waitChannel(&t.changed)
}

// Subscribe lets the caller use Observe for a lock until it calls cancel. Safe for
// concurrent use.
func (l *Locks) Subscribe(name string) (cancel func()) {
	l.mu.Lock()
	defer l.mu.Unlock()

	o := l.observers[name]
	if o == nil {
		o = new(observers)
		l.observers[name] = o
	}
	o.count++

	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		o.count--
		if o.count == 0 {
			delete(l.observers, name)
		}
	}
}

// Observe returns the state of a subscribed lock, with up to limit tickets, and a channel that is closed when the state
// changes. Safe for concurrent use.
func (l *Locks) Observe(name string, limit int) (State, <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state(name, 0 /* after */, limit), waitChannel(&l.observers[name].changed)
}

// Get returns the state of a lock, with up to limit tickets whose tokens are greater than after. Safe for concurrent use.
func (l *Locks) Get(name string, after uint64, limit int) State {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.state(name, after, limit)
}

// state implements Get. The caller holds mu.
func (l *Locks) state(name string, after uint64, limit int) State {
	q, ok := l.queuesByName.Get(name)
	if !ok {
		return State{Name: name}
	}
	return q.state(after, limit)
}

func (q *lockQueue) state(after uint64, limit int) State {
	skipped, found := q.find(after)
	if found {
		skipped++
	}
	tickets := q.tickets[skipped:]

	s := State{
		Name:         q.name,
		SkippedCount: skipped,
		HolderCount:  q.holderCount,
		WaitingCount: len(q.tickets) - q.holderCount,
		Delayed:      q.delay.SinceRevision != 0,
	}
	for _, t := range tickets[:min(limit, len(tickets))] {
		acquire := t.pb.Acquire
		s.Tickets = append(s.Tickets, Ticket{
			Token:        t.token,
			Granted:      t.pb.Granted,
			Lease:        acquire.Lease,
			Owner:        acquire.Owner,
			Shared:       acquire.Shared,
			Limit:        acquire.Limit,
			Value:        acquire.Value,
			AcquireCount: t.pb.Count + 1,
		})
	}
	return s
}

// List returns up to limit locks whose names are greater than after, sorted by name. Their Tickets are the holders only.
// Safe for concurrent use.
func (l *Locks) List(after string, limit int) (states []State, more bool) {
	l.mu.RLock()
	defer l.mu.RUnlock()

	l.queuesByName.Ascend(after, func(name string, q *lockQueue) bool {
		if name == after && after != "" {
			return true
		}
		more = len(states) == limit
		if more {
			return false
		}
		states = append(states, q.state(0 /* after */, q.holderCount))
		return true
	})
	return states, more
}

// Delays returns the delays of all delayed locks. Safe for concurrent use.
func (l *Locks) Delays() (delays []Delay) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	l.queuesByName.Scan(func(_ string, q *lockQueue) bool {
		if q.delay.SinceRevision != 0 {
			delays = append(delays, q.delay)
		}
		return true
	})
	return delays
}

// NamesOfLease returns the names of the locks that a lease's tickets hold or wait for. Safe for
// concurrent use.
func (l *Locks) NamesOfLease(lease uint64) []string {
	l.mu.RLock()
	defer l.mu.RUnlock()
	names := make([]string, 0, len(l.ticketsByLease[lease]))
	for _, ref := range l.ticketsByLease[lease] {
		names = append(names, ref.name)
	}
	return names
}

// Len returns the number of tickets. Safe for concurrent use.
func (l *Locks) Len() int {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.ticketCount
}
