package lock

import (
	"bufio"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
)

// noLimit is a limit that no lock in these tests reaches.
const noLimit = 1000

// newLocks returns empty Locks and their records.
func newLocks(t testing.TB) (*Locks, memoryRecords) {
	t.Helper()
	records := memoryRecords{}
	l := NewLocks(records)
	if err := l.Load(); err != nil {
		t.Fatal(err)
	}
	return l, records
}

// snapshot is the whole state of Locks, for comparisons.
type snapshot struct {
	States       []State
	Delays       []Delay
	Count, Bytes int
	Leases       map[uint64][]string
}

func snapshotOf(l *Locks) snapshot {
	x := snapshot{Delays: l.Delays(), Count: l.ticketCount, Bytes: l.ticketBytes, Leases: make(map[uint64][]string)}
	states, _ := l.List("", noLimit)
	for _, s := range states {
		x.States = append(x.States, l.Get(s.Name, 0 /* after */, noLimit))
	}
	for lease := range l.ticketsByLease {
		x.Leases[lease] = slices.Sorted(slices.Values(l.NamesOfLease(lease)))
	}
	return x
}

// requireSameAfterLoad fails the test unless a Load of the records restores the same locks.
func requireSameAfterLoad(t *testing.T, l *Locks, records memoryRecords) {
	t.Helper()
	reloaded := NewLocks(records)
	if err := reloaded.Load(); err != nil {
		t.Fatal(err)
	}
	if got, want := snapshotOf(reloaded), snapshotOf(l); !reflect.DeepEqual(got, want) {
		t.Fatalf("the records restore\n%+v, want\n%+v", got, want)
	}
}

// queueScript executes the lines of testdata/queues.txt.
type queueScript struct {
	t        *testing.T
	locks    *Locks
	records  memoryRecords
	revision uint64
	tokens   map[string]uint64 // by owner and lock
	holds    map[uint64]string // owners by token, as of the last line
}

func newQueueScript(t *testing.T) *queueScript {
	l, records := newLocks(t)
	return &queueScript{t: t, locks: l, records: records, tokens: make(map[string]uint64)}
}

// leaseOf returns the lease of an owner. Owners with the same first letter share a lease.
func leaseOf(owner string) uint64 { return uint64(owner[0]) }

// runLine executes a line, and returns its result.
func (s *queueScript) runLine(line string) string {
	s.revision++
	words := strings.Fields(line)
	subject, rest := words[0], strings.Join(words[1:], " ")
	last := words[len(words)-1]

	switch {
	case rest == "expires", rest == "is revoked":
		s.locks.EndLease(leaseOf(subject), rest == "expires", s.revision)
	case rest == "opens":
		if !s.locks.EndDelay(subject, &logpb.LockEndDelay{Since: s.locks.Delays()[0].SinceRevision}) {
			return "not delayed"
		}
	case rest == "is delayed":
		return fmt.Sprint(s.locks.Delays()[0].DurationMs)
	case rest == "is freed":
		s.locks.Release(subject, &logpb.LockRelease{Force: true})
	case strings.HasPrefix(rest, "is forced off"):
		s.locks.Release(last, &logpb.LockRelease{Token: s.tokens[subject+last], Force: true})
	case words[len(words)-2] == "gives":
		if found, _ := s.locks.Release(last, &logpb.LockRelease{Token: s.tokens[subject+last]}); !found {
			return "not held"
		}
	default:
		return s.acquire(subject, words[1:len(words)-1], last)
	}
	return s.newHolders()
}

func (s *queueScript) acquire(owner string, words []string, name string) string {
	op := &logpb.LockAcquire{Lease: leaseOf(owner), Owner: []byte(owner)}
	for i, word := range words {
		switch word {
		case "shared":
			op.Shared = true
		case "again":
			op.Reentrant = true
		case "tries":
			op.NoWait = true
		case "limit", "delay":
			n, err := strconv.Atoi(words[i+1])
			if err != nil {
				s.t.Fatal(err)
			}
			if word == "limit" {
				op.Limit = uint32(n)
			} else {
				op.DelayMs = uint64(n)
			}
		}
	}

	token, verdict := s.locks.Acquire(name, op, s.revision)
	switch verdict {
	case Rejected:
		return "refused"
	case Waiting:
		s.tokens[owner+name] = token
		return "waits"
	}
	s.tokens[owner+name] = token
	s.newHolders()
	return owner
}

// newHolders returns the owners who have got a lock since the last call.
func (s *queueScript) newHolders() string {
	before := s.holds
	s.holds = make(map[uint64]string)
	var news []string
	for _, state := range snapshotOf(s.locks).States {
		for _, ticket := range state.Tickets {
			if !ticket.Granted {
				continue
			}
			s.holds[ticket.Token] = string(ticket.Owner)
			if before[ticket.Token] == "" {
				news = append(news, string(ticket.Owner))
			}
		}
	}
	return strings.Join(news, " ")
}

// TestLocks executes testdata/queues.txt, and checks the records after each line.
func TestLocks(t *testing.T) {
	file, err := os.Open("testdata/queues.txt")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()

	s := newQueueScript(t)
	lines := bufio.NewScanner(file)
	for n := 1; lines.Scan(); n++ {
		line := lines.Text()
		if strings.HasPrefix(line, "#") {
			continue
		}
		if line == "" {
			s = newQueueScript(t)
			continue
		}

		command, want, _ := strings.Cut(line, "=")
		if got := s.runLine(command); got != strings.TrimSpace(want) {
			t.Errorf("line %d: %s= %s", n, command, got)
		}
		requireSameAfterLoad(t, s.locks, s.records)
	}
}

// TestLocksAreBounded: Acquire returns TooManyTickets at the bounds, and Release makes space again.
func TestLocksAreBounded(t *testing.T) {
	l, _ := newLocks(t)
	value := make([]byte, 1<<20)
	n := uint64(1)
	for ; ; n++ {
		if _, v := l.Acquire("m", &logpb.LockAcquire{Lease: n % 2, Value: value}, n); v == TooManyTickets {
			break
		}
	}
	if most := uint64(MaxTicketBytes >> 20); n != most {
		t.Errorf("there is space for %d values of 1 MiB, want %d", n-1, most-1)
	}

	l.EndLease(0, false, n)
	l.EndLease(1, false, n)
	if l.ticketBytes != 0 || l.Len() != 0 || len(l.ticketsByLease) != 0 || l.queuesByName.Len() != 0 {
		t.Errorf("without tickets there are %d bytes, %d tickets, %d leases, %d locks", l.ticketBytes, l.Len(), len(l.ticketsByLease), l.queuesByName.Len())
	}

	for n := range uint64(MaxTickets) {
		if _, v := l.Acquire(strconv.FormatUint(n, 10), &logpb.LockAcquire{}, n+1); v != Granted {
			t.Fatalf("%d tickets: %d", n, v)
		}
	}
	if _, v := l.Acquire("one more", &logpb.LockAcquire{}, MaxTickets+1); v != TooManyTickets || l.queuesByName.Len() != MaxTickets {
		t.Errorf("one too many: %d, and %d locks", v, l.queuesByName.Len())
	}
}
