package latch

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

var youngest = fsm.Age{Revision: math.MaxUint64}

// story plays the lines of testdata/turns.txt on a table.
type story struct {
	t     *testing.T
	table *Table
	ids   map[string]ID
	waits map[string]bool
}

func newStory(t *testing.T) *story {
	return &story{t: t, table: newTable(), ids: make(map[string]ID), waits: make(map[string]bool)}
}

func newTable() *Table { return New(func(time.Duration) {}) }

// numberFromName turns a name into a number for an ID.
func numberFromName(name string) uint64 {
	n := uint64(0)
	for _, b := range []byte(name) {
		n = n<<8 | uint64(b)
	}
	return n
}

// parseAccess parses "read:a", "write:a..c" and the like.
func parseAccess(word string) conflict.Access {
	mode, keys, _ := strings.Cut(word, ":")
	if start, end, ok := strings.Cut(keys, ".."); ok {
		return conflict.Range([]byte(start), []byte(end), mode == "write")
	}
	return conflict.Key([]byte(keys), mode == "write")
}

// runLine plays a line, and returns its result.
func (s *story) runLine(line string) string {
	words := strings.Fields(line)
	name := words[0]
	if end := map[string]func(ID){"gives": s.table.Release, "expires": s.table.Expire}[words[1]]; end != nil {
		end(s.ids[name])
		delete(s.ids, name)
		delete(s.waits, name)
		return s.newlyGranted()
	}

	q := Request{ID: ID{Txn: fsm.TxnID{Seq: numberFromName(name)}}, Age: youngest}
	for i := 1; i < len(words); i++ {
		switch words[i] {
		case "client":
			q.ID = ID{ClientLatch: numberFromName(name)}
		case "patient":
			if q.ID.ClientLatch == 0 {
				q.ID = ID{WriteNumber: numberFromName(name)}
			}
			q.Waits = true
		case "turn":
			q.ID, q.IsTurn, q.Waits = ID{ClientLatch: numberFromName(name)}, true, true
		case "moves":
			q.MovesSlots = true
		case "first":
			q.GoesFirst = true
		case "ends":
			q.EndsLease = true
		case "joins":
			q.JoinsSlice = true
		case "order":
			i++
			q.Order = numberFromName(words[i])
		case "passes":
			i++
			q.OwnClientLatch = numberFromName(words[i])
		case "age":
			i++
			n, err := strconv.ParseUint(words[i], 10, 64)
			if err != nil {
				s.t.Fatal(err)
			}
			q.Age = fsm.Age{Revision: n}
		case "wants":
			for _, word := range words[i+1:] {
				q.Accesses = append(q.Accesses, parseAccess(word))
			}
			i = len(words)
		}
	}

	l, err := s.table.addOrShare(q)
	if errors.Is(err, ErrConflict) {
		return "conflicts"
	}
	s.ids[name] = q.ID
	select {
	case <-l.granted:
		return "granted"
	default:
		s.waits[name] = true
		return "waits"
	}
}

// newlyGranted returns the names whose latches have been granted since the last call.
func (s *story) newlyGranted() string {
	var names []string
	for name := range s.waits {
		l := s.table.latches[s.ids[name]]
		if l == nil { // evicted or dismissed
			continue
		}
		select {
		case <-l.granted:
			names = append(names, name)
			delete(s.waits, name)
		default:
		}
	}
	slices.Sort(names)
	return strings.Join(names, " ")
}

// TestLatchStories plays the stories.
func TestLatchStories(t *testing.T) {
	file, err := os.Open("testdata/turns.txt")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()

	s := newStory(t)
	lines := bufio.NewScanner(file)
	for n := 1; lines.Scan(); n++ {
		line := lines.Text()
		if strings.HasPrefix(line, "#") {
			continue
		}
		if line == "" {
			s = newStory(t)
			continue
		}
		input, want, _ := strings.Cut(line, "=")
		if got := s.runLine(input); got != strings.TrimSpace(want) {
			t.Errorf("line %d: %s= %s", n, input, got)
		}
	}
}

// TestRandomRequestsFinish: random transactions, client latches and writes over the tables of three shards are all
// served in the end. An attempt under a client latch never conflicts.
func TestRandomRequestsFinish(t *testing.T) {
	seed := seeded.Seed(t)
	tables := []*Table{newTable(), newTable(), newTable()}

	var wg sync.WaitGroup
	for i := range 16 {
		wg.Go(func() {
			rng := rand.New(rand.NewPCG(seed, uint64(i)))
			for n := range 50 {
				if err := runRandomRequest(tables, rng, uint64(n*16+i+1)); err != nil {
					t.Error(err)
				}
			}
		})
	}
	wg.Wait()

	for _, table := range tables {
		if total, waiting := table.Len(); total != 0 || waiting != 0 || table.HasClientLatches() {
			t.Errorf("%d latches are left, %d wait", total, waiting)
		}
	}
}

// runRandomRequest makes one write or transaction, and retries until all of its latches were granted.
func runRandomRequest(tables []*Table, rng *rand.Rand, age uint64) error {
	ctx, cancel := context.WithTimeout(context.Background(), poll.Timeout())
	defer cancel()
	want := func() Request {
		key := []byte{byte('a' + rng.IntN(4))}
		q := Request{Age: fsm.Age{Revision: age}, Accesses: []conflict.Access{conflict.Key(key, rng.IntN(3) > 0)}}
		if rng.IntN(4) == 0 {
			q.Accesses = append(q.Accesses, conflict.Range(key, nil, rng.IntN(3) > 0))
		}
		return q
	}

	if rng.IntN(3) == 0 { // a write
		table := tables[rng.IntN(len(tables))]
		q := want()
		q.ID = table.NewWriteID()
		q.Waits = true
		defer table.Release(q.ID)
		return table.Acquire(ctx, q)
	}

	clientLatch := ID{}
	wants := make([]Request, len(tables))
	for i := range tables {
		wants[i] = want()
	}
	if rng.IntN(3) == 0 { // a transaction with a client latch on all its keys
		clientLatch.ClientLatch = age
		for i, table := range tables {
			q := wants[i]
			q.ID, q.Waits = clientLatch, true
			defer table.Release(clientLatch)
			if err := table.Acquire(ctx, q); err != nil {
				return err
			}
		}
	}

	for attempt := uint64(1); ; attempt++ {
		id := ID{Txn: fsm.TxnID{Seq: age, Term: attempt}}
		var err error
		for _, i := range rng.Perm(len(tables)) {
			q := wants[i]
			q.ID, q.OwnClientLatch = id, clientLatch.ClientLatch
			defer tables[i].Release(id)
			err = tables[i].Acquire(ctx, q)
			if err != nil {
				break
			}
		}
		for _, table := range tables {
			table.Release(id)
		}

		if !errors.Is(err, ErrConflict) {
			return err
		}
		if clientLatch.ClientLatch != 0 {
			return fmt.Errorf("with a client latch: %w", err)
		}
		time.Sleep(time.Duration(rng.IntN(200)) * time.Microsecond)
	}
}

// TestLatchesEnd: waiting calls return when the leadership or their context ends.
func TestLatchesEnd(t *testing.T) {
	table := newTable()
	key := []conflict.Access{conflict.Key([]byte("a"), true)}
	table.Grant(Request{ID: ID{Txn: fsm.TxnID{Seq: 1}}, Accesses: key})

	ctx, cancel := context.WithCancelCause(t.Context())
	gone := errors.New("gone")
	ended := make(chan error, 2)
	go func() { ended <- table.Acquire(ctx, Request{ID: table.NewWriteID(), Accesses: key, Waits: true}) }()
	cancel(gone)
	if err := <-ended; !errors.Is(err, gone) {
		t.Error(err)
	}

	for range 2 { // the second joins the first
		go func() {
			ended <- table.Acquire(t.Context(), Request{ID: ID{ClientLatch: 7}, Accesses: key, Waits: true})
		}()
	}
	poll.Eventually(t, poll.Timeout(), time.Millisecond, poll.True("a waiter", func() bool {
		_, waiting := table.Len()
		return waiting == 1
	}))

	table.Close()
	for range 2 {
		if err := <-ended; !errors.Is(err, ErrClosed) {
			t.Error(err)
		}
	}
	if err := table.Acquire(t.Context(), Request{ID: ID{ClientLatch: 8}, Accesses: key}); !errors.Is(err, ErrClosed) {
		t.Error(err)
	}
}

// TestLatchesAreBounded: a table rejects more than maxLatches.
func TestLatchesAreBounded(t *testing.T) {
	table := newTable()
	for i := range maxLatches {
		table.Grant(Request{ID: ID{ClientLatch: uint64(i + 1)}, Accesses: []conflict.Access{conflict.Key(fmt.Append(nil, i), true)}})
	}
	err := table.Acquire(t.Context(), Request{ID: table.NewWriteID(), Accesses: []conflict.Access{conflict.Key([]byte("x"), true)}})
	if !errors.Is(err, ErrFull) {
		t.Error(err)
	}
}

// TestEvictedWaiterQueuesAgain: a client latch that is evicted while it waits is granted after the slot move.
func TestEvictedWaiterQueuesAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table, key := newTable(), []conflict.Access{conflict.Key([]byte("hot"), true)}
		table.Grant(Request{ID: ID{ClientLatch: 1}, Accesses: key})
		granted := make(chan error, 1)
		go func() {
			granted <- table.Acquire(t.Context(), Request{ID: ID{ClientLatch: 2}, Accesses: key, Waits: true})
		}()
		synctest.Wait()

		move := Request{ID: ID{Txn: fsm.TxnID{Seq: 1}}, Accesses: conflict.Everything(), MovesSlots: true}
		if err := table.Acquire(t.Context(), move); err != nil {
			t.Fatalf("the move got %v, want its latch at once", err)
		}
		synctest.Wait()
		if len(granted) > 0 {
			t.Fatalf("the client got %v during the move, want it to wait", <-granted)
		}

		table.Release(move.ID)
		if err := <-granted; err != nil {
			t.Errorf("the client got %v after the move, want its latch", err)
		}
	})
}
