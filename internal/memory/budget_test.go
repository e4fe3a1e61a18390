package memory

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

const (
	mib = 1 << 20
	// testLimit gives large responses 32 MiB.
	testLimit = 160 * mib
)

// fill reserves pieces for a user until one is denied.
func fill(c *Consumer, user string, piece int) (held []Reservation) {
	for {
		r := c.For(user)
		if !r.TryResize(piece) {
			return held
		}
		held = append(held, r)
	}
}

// A user who takes all it can leaves memory for other users, for its own small messages, and for the other classes.
func TestGreedyUserLeavesMemory(t *testing.T) {
	b := NewBudget(testLimit)
	c := b.Consumer("responses", Responses)
	if got := len(fill(c, "greedy", mib)); got != 24 {
		t.Errorf("one user got %d MiB, want 24", got)
	}
	if len(fill(c, "other", mib)) == 0 {
		t.Error("another user got no memory")
	}
	if len(fill(c, "greedy", SmallBytes)) == 0 {
		t.Error("a small message got no memory")
	}
	if r := c.For("greedy"); !r.TryResize(FreeBytes) {
		t.Error("a free message was denied")
	}
	if len(fill(b.Consumer("requests", Requests), "greedy", mib)) == 0 {
		t.Error("another class got no memory")
	}
}

// All classes together stay within the limit, however many users there are.
func TestClassesShareTheLimit(t *testing.T) {
	b := NewBudget(testLimit)
	for class := range classCount {
		c := b.Consumer(strconv.Itoa(int(class)), class)
		for user := range 10 {
			fill(c, strconv.Itoa(user), 2*SmallBytes)
			fill(c, strconv.Itoa(user), SmallBytes)
		}
	}
	if got := b.Used(); got > testLimit || got < testLimit/10*9 {
		t.Errorf("got %d bytes in use, want a little less than %d", got, testLimit)
	}
}

// A cache that exceeds the whole budget leaves memory for connections and for the largest message.
func TestOversizedStateLocksNoClientOut(t *testing.T) {
	b := NewBudget(testLimit)
	tree := b.Consumer("tree", State).For("")
	tree.ForceResize(2 * testLimit)
	if got := len(fill(b.Consumer("connections", State), "host", mib)); got != 5 {
		t.Errorf("connections got %d MiB, want 5", got)
	}
	c := b.Consumer("responses", Responses)
	if got := len(fill(c, "host", c.Max())); got != 1 {
		t.Errorf("got %d of the largest responses, want 1", got)
	}
}

// A wait fails just before its deadline, and a size that can never fit fails immediately.
func TestResizeErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := NewBudget(testLimit).Consumer("responses", Responses)
		fill(c, "user", mib)

		for _, want := range []struct {
			size  int
			err   error
			after time.Duration
		}{{mib, ErrOverloaded, time.Minute - deadlineMargin}, {c.Max() + 1, ErrTooLarge, 0}} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			r, start := c.For("user"), time.Now()
			if err := r.Resize(ctx, want.size); !errors.Is(err, want.err) {
				t.Errorf("%d bytes: got %v, want %v", want.size, err, want.err)
			}
			if got := time.Since(start); got != want.after {
				t.Errorf("%d bytes: failed after %v, want %v", want.size, got, want.after)
			}
			cancel()
		}

		if got, want := c.Budget().Usage()[1], (Usage{Name: "responses", Bytes: 24 * mib, Rejected: 2}); got != want {
			t.Errorf("got %+v, want %+v", got, want)
		}
	})
}

// Requests that acquire the classes in order all finish, whatever their sizes, and return all memory.
func TestNestedRequestsFinish(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(testLimit)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		var requests sync.WaitGroup
		for i := range 300 {
			requests.Go(func() {
				random := rand.New(rand.NewPCG(uint64(i), 0))
				for class := GatewayRequests; class < classCount; class++ {
					c := b.Consumer(strconv.Itoa(int(class)), class)
					r := c.For(strconv.Itoa(i % 7))
					defer r.Release()
					for range 2 {
						if err := r.Resize(ctx, c.Max()>>random.IntN(16)); err != nil {
							t.Errorf("request %d, class %d: %v", i, class, err)
						}
						time.Sleep(time.Millisecond)
					}
				}
			})
		}
		requests.Wait()

		if got := b.Used(); got != 0 {
			t.Errorf("got %d bytes in use at the end, want 0", got)
		}
	})
}

// A message that needs the whole pool is not overtaken forever by smaller ones.
func TestLargestMessageIsNotStarved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := NewBudget(testLimit).Consumer("responses", Responses)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		var busy sync.WaitGroup
		defer busy.Wait()
		defer cancel()
		for range 50 {
			busy.Go(func() {
				for r := c.For("busy"); ctx.Err() == nil && r.Resize(ctx, mib) == nil; r.Release() {
					time.Sleep(10 * time.Millisecond)
				}
			})
		}
		synctest.Wait()

		r := c.For("large")
		if err := r.Resize(ctx, c.Max()); err != nil {
			t.Error(err)
		}
	})
}

// A client is disconnected only while another waits, and later if it reads slowly than if it has stopped.
func TestStalledClientIsDisconnected(t *testing.T) {
	for name, test := range map[string]struct {
		idle, reading, want time.Duration
	}{
		"stopped":     {want: stallTimeout},
		"stops later": {reading: 10 * time.Second, want: 10*time.Second + stallTimeout},
		"never done":  {reading: maxTransferTime - time.Second, want: maxTransferTime},
		"no shortage": {idle: time.Hour, want: stallCheckInterval},
	} {
		synctest.Test(t, func(t *testing.T) {
			b := NewBudget(testLimit)
			c := b.Consumer("responses", Responses)
			pipe, _ := net.Pipe()
			admitted, _ := b.Consumer("connections", State).Admit(pipe)
			conn, unread := ConnOf(admitted.LocalAddr()), c.For("stalled")
			unread.ForceResize(c.Max())
			conn.Adopt(&unread)

			time.Sleep(test.idle)
			for delay := time.Second; delay <= test.reading; delay += time.Second {
				time.AfterFunc(delay, conn.Progress)
			}

			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			r, start := c.For("other"), time.Now()
			if err := r.Resize(ctx, mib); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			if got := time.Since(start); got != test.want {
				t.Errorf("%s: disconnected after %v, want %v", name, got, test.want)
			}
			if got := b.Used(); got != mib {
				t.Errorf("%s: got %d bytes in use, want %d", name, got, mib)
			}
		})
	}
}

// A shortage disconnects only as many stalled clients as it takes, starting with the one that holds the most.
func TestShortageDisconnectsFewClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(testLimit)
		c := b.Consumer("responses", Responses)
		for _, size := range []int{4, 5, 9, 6} {
			pipe, _ := net.Pipe()
			admitted, _ := b.Consumer("connections", State).Admit(pipe)
			unread := c.For("host")
			unread.ForceResize(size * mib)
			ConnOf(admitted.LocalAddr()).Adopt(&unread)
		}

		r := c.For("host")
		if err := r.Resize(t.Context(), 2*mib); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Hour)
		if got, want := c.Used()/mib, 4+5+6+2; got != want {
			t.Errorf("got %d MiB in use after %d disconnects, want %d MiB", got, b.Disconnected(), want)
		}
	})
}

// The memory comes from GOMEMLIMIT, which limits only the heap, unless the process has less.
func TestAvailable(t *testing.T) {
	const none = math.MaxInt64
	for _, c := range []struct{ heap, process, want int64 }{
		{384 * mib, 8192 * mib, 512 * mib}, {384 * mib, none, 512 * mib}, {500 * mib, 512 * mib, 512 * mib},
		{none, 512 * mib, 512 * mib}, {none, none, assumedTotal},
	} {
		if got := available(c.heap, c.process); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}

// By default, the parts of a plan fit into its heap, and clients get at least a third of it.
func TestPlanFitsHeap(t *testing.T) {
	for total := int64(MinTotal); total < 64<<30; total += 64 * mib {
		p := NewPlan(total, 0)
		if sum := p.Clients + p.LogCache + heapPerWriteByte*p.DefaultWrites; sum > p.Heap {
			t.Fatalf("%d MiB: the parts take %d MiB, want at most %d", total/mib, sum/mib, p.Heap/mib)
		}
		if p.Clients < p.Heap/3 {
			t.Fatalf("%d MiB: clients get %d MiB, want at least a third of %d", total/mib, p.Clients/mib, p.Heap/mib)
		}
	}
}

// Reservations that keep their memory while they wait for more all finish, and exceed their pool by about one of them.
func TestGrowersDoNotDeadlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const growers, fullSize = 40, 12 * mib
		c := NewBudget(testLimit).Consumer("responses", Responses)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		var running sync.WaitGroup
		for i := range growers {
			running.Go(func() {
				r := c.For(strconv.Itoa(i % 3))
				defer r.Release()
				for size := mib / 2; size <= fullSize; size += mib / 2 {
					if err := r.Grow(ctx, size); err != nil {
						t.Errorf("growing to %d bytes: %v", size, err)
						return
					}
					if used, limit := c.Used(), c.Max()+c.Max()/negligibleDivisor+fullSize; used > limit {
						t.Errorf("%d bytes are in use, want at most %d", used, limit)
					}
					time.Sleep(time.Millisecond)
				}
			})
		}
		running.Wait()
		if used := c.Budget().Used(); used != 0 {
			t.Errorf("%d bytes are charged in the end, want 0", used)
		}
	})
}
