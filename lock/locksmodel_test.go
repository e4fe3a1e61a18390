package lock

import (
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// modelTicket is a ticket in a model.
type modelTicket struct {
	name  string
	token uint64
	op    *logpb.LockAcquire
	held  bool
	count int
}

// locksModel is the simplest possible implementation of Locks: a list of all tickets, in the order of their tokens.
type locksModel struct {
	tickets []*modelTicket
	delayed map[string]bool
}

// ticketsOf returns the tickets of a lock.
func (m *locksModel) ticketsOf(name string) []*modelTicket {
	return slices.DeleteFunc(slices.Clone(m.tickets), func(t *modelTicket) bool { return t.name != name })
}

// grant grants each lock to its first ticket, and to the next ones that may share it.
func (m *locksModel) grant() {
	held := make(map[string][]*modelTicket)
	waits := make(map[string]bool)
	for _, t := range m.tickets {
		others := held[t.name]
		alone := slices.ContainsFunc(others, func(o *modelTicket) bool { return !o.op.Shared || o.op.Limit != t.op.Limit })
		free := len(others) == 0 || (t.op.Shared && !alone && (t.op.Limit == 0 || len(others) < int(t.op.Limit)))
		t.held = t.held || (free && !waits[t.name] && !m.delayed[t.name])
		if t.held {
			held[t.name] = append(others, t)
		} else {
			waits[t.name] = true
		}
	}
}

// removeTickets removes tickets, and grants their locks to the next ones.
func (m *locksModel) removeTickets(match func(*modelTicket) bool) {
	m.tickets = slices.DeleteFunc(m.tickets, match)
	m.grant()
}

// requireEqual fails the test unless the locks are the same as in the model.
func (m *locksModel) requireEqual(t *testing.T, l *Locks, names []string) {
	t.Helper()
	for _, name := range names {
		want := State{Name: name, Delayed: m.delayed[name]}
		for _, x := range m.ticketsOf(name) {
			want.Tickets = append(want.Tickets, Ticket{
				Token:        x.token,
				Granted:      x.held,
				Lease:        x.op.Lease,
				Owner:        x.op.Owner,
				Shared:       x.op.Shared,
				Limit:        x.op.Limit,
				Value:        x.op.Value,
				AcquireCount: uint32(x.count),
			})
			if x.held {
				want.HolderCount++
			} else {
				want.WaitingCount++
			}
		}

		if got := l.Get(name, 0 /* after */, noLimit); !reflect.DeepEqual(got, want) {
			t.Fatalf("lock is\n%+v, want\n%+v", got, want)
		}
	}
}

// TestLocksModel: after any sequence of calls, locks are the same as in the model, both in memory and after a Load. A
// goroutine that waits for a ticket is woken if the ticket was granted or removed, and only then.
func TestLocksModel(t *testing.T) {
	rng := seeded.Rand(t)
	for range 30 {
		l, records := newLocks(t)
		m := &locksModel{delayed: make(map[string]bool)}
		names := []string{"a", "ab", "b"}
		for revision := uint64(1); revision < 300; revision++ {
			checkWoken := watchTickets(l, m)
			m.applyRandomChange(t, rng, l, names[rng.IntN(len(names))], revision)
			l.Publish()
			m.requireEqual(t, l, names)
			checkWoken(t)
			requireSameAfterLoad(t, l, records)
		}
	}
}

// watchTickets waits for all tickets. The returned function checks which of the waiting goroutines were woken.
func watchTickets(l *Locks, m *locksModel) func(*testing.T) {
	type waiter struct {
		*modelTicket
		held    bool
		changed <-chan struct{}
	}
	var waiters []waiter
	for _, x := range m.tickets {
		_, _, changed := l.WatchTicket(x.name, x.token)
		waiters = append(waiters, waiter{x, x.held, changed})
	}

	return func(t *testing.T) {
		t.Helper()
		for _, w := range waiters {
			woken := false
			select {
			case <-w.changed:
				woken = true
			default:
			}
			if change := w.held != w.modelTicket.held || !slices.Contains(m.tickets, w.modelTicket); woken != change {
				t.Fatalf("ticket %d of %q has changed: %t, woken: %t", w.token, w.name, change, woken)
			}
		}
	}
}

// applyRandomChange makes a random change to a lock and to the model.
func (m *locksModel) applyRandomChange(t *testing.T, rng *rand.Rand, l *Locks, name string, revision uint64) {
	t.Helper()
	tickets := m.ticketsOf(name)
	var ticket *modelTicket
	if len(tickets) > 0 {
		ticket = tickets[rng.IntN(len(tickets))]
	}

	switch n := rng.IntN(10); {
	case n < 5:
		m.acquire(t, rng, l, name, revision)

	case n == 5:
		lease, expired := uint64(rng.IntN(4)), rng.IntN(2) == 0
		for _, x := range m.tickets {
			if expired && x.held && x.op.Lease == lease && x.op.DelayMs > 0 {
				m.delayed[x.name] = true
			}
		}
		l.EndLease(lease, expired, revision)
		m.removeTickets(func(x *modelTicket) bool { return x.op.Lease == lease })

	case n == 6:
		since := uint64(1) // no delay began at this revision
		for _, d := range l.Delays() {
			if d.Name == name && rng.IntN(2) == 0 {
				since = d.SinceRevision
			}
		}
		if l.EndDelay(name, &logpb.LockEndDelay{Since: since}) != (since > 1) {
			t.Fatalf("a delay that began at %d was ended, or not", since)
		}
		m.delayed[name] = m.delayed[name] && since == 1
		m.grant()

	case ticket == nil:
		if found, n := l.Release(name, &logpb.LockRelease{Token: revision, Force: n == 7}); found || n > 0 {
			t.Fatalf("released %d that are not there", n)
		}

	case n == 7:
		l.Update(name, &logpb.LockUpdate{Token: ticket.token, Value: []byte{byte(revision)}})
		ticket.op.Value = []byte{byte(revision)}

	default:
		force := rng.IntN(3) == 0
		l.Release(name, &logpb.LockRelease{Token: ticket.token, Force: force})
		ticket.count--
		if ticket.count == 0 || force {
			m.removeTickets(func(x *modelTicket) bool { return x == ticket })
		}
	}
}

func (m *locksModel) acquire(t *testing.T, rng *rand.Rand, l *Locks, name string, revision uint64) {
	t.Helper()
	op := &logpb.LockAcquire{
		Lease:     uint64(rng.IntN(4)),
		Owner:     []byte{'x'},
		Shared:    rng.IntN(2) == 0,
		NoWait:    rng.IntN(4) == 0,
		Reentrant: rng.IntN(4) == 0,
		DelayMs:   uint64(rng.IntN(3)),
	}
	if op.Shared {
		op.Limit = uint32(rng.IntN(4))
	}

	token, verdict := l.Acquire(name, op, revision)
	for _, x := range m.ticketsOf(name) {
		if op.Reentrant && x.op.Lease == op.Lease && (op.Shared || !x.op.Shared) && (x.held || !op.NoWait) {
			x.count++
			if token != x.token {
				t.Fatalf("who has token %d got %d", x.token, token)
			}
			return
		}
	}

	x := &modelTicket{name: name, token: revision, op: op, count: 1}
	m.tickets = append(m.tickets, x)
	m.grant()
	want := Waiting
	if x.held {
		want = Granted
	} else if op.NoWait {
		want = Rejected
		m.removeTickets(func(o *modelTicket) bool { return o == x })
	}
	if verdict != want || (verdict != Rejected && token != revision) {
		t.Fatalf("got token %d and %d, want %d and %d", token, verdict, revision, want)
	}
}
