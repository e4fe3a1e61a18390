package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// eventRecord is a watch event that can be compared.
type eventRecord struct {
	revision   uint64
	key, value string
	deleted    bool
	prev       string
}

func (s eventRecord) compare(o eventRecord) int {
	return cmp.Or(cmp.Compare(s.revision, o.revision), cmp.Compare(s.key, o.key))
}

func newEventRecord(e *client.Event) eventRecord {
	s := eventRecord{revision: e.KV.ModRevision, key: e.KV.Key, value: string(e.KV.Value), deleted: e.Deleted}
	if e.Prev != nil {
		s.prev = string(e.Prev.Value)
	}
	return s
}

// resumingWatcher sometimes ends its watch and resumes it.
type resumingWatcher struct {
	cl           *client.Client
	opts         []client.WatchOption
	completeUpTo uint64 // it has received all events up to this revision
	rng          *rand.Rand
	events       []eventRecord
}

// run watches until it has all events up to the revision `end`. As long as this revision is not known, it is 0.
func (f *resumingWatcher) run(ctx context.Context, end *atomic.Uint64) error {
	finished := func() bool { return end.Load() != 0 && f.completeUpTo >= end.Load() }
	for !finished() {
		opts := append(slices.Clone(f.opts), client.FromRevision(f.completeUpTo+1), client.Progress(time.Second))
		for u, err := range f.cl.Watch(ctx, opts...) {
			if err != nil {
				return err
			}
			for _, e := range u.Events {
				if e.KV.ModRevision <= f.completeUpTo || e.KV.ModRevision > u.Revision {
					return fmt.Errorf("the event of %q at %d came after revision %d, in an update up to %d", e.KV.Key, e.KV.ModRevision, f.completeUpTo, u.Revision)
				}
				if n := len(f.events); n > 0 && e.KV.ModRevision < f.events[n-1].revision {
					return fmt.Errorf("the event of %q at %d came after that of %d", e.KV.Key, e.KV.ModRevision, f.events[n-1].revision)
				}
				f.events = append(f.events, newEventRecord(e))
			}

			if u.Revision < f.completeUpTo {
				return fmt.Errorf("the watch goes back from %d to %d", f.completeUpTo, u.Revision)
			}
			f.completeUpTo = u.Revision
			if finished() || f.rng.IntN(50) == 0 {
				break
			}
		}
	}
	return nil
}

// committedEvents returns all events of the keys after a revision, in order, from the history of the keys.
func committedEvents(ctx context.Context, cl *client.Client, keys []string, after uint64) (events []eventRecord, err error) {
	for _, key := range keys {
		first := len(events)
		for v, err := range cl.History(ctx, key) {
			if err != nil {
				return nil, err
			}
			if len(events) > first {
				events[len(events)-1].prev = string(v.Value)
			}
			if v.ModRevision <= after {
				break
			}
			events = append(events, eventRecord{revision: v.ModRevision, key: key, value: string(v.Value), deleted: v.Deleted})
		}
	}
	slices.SortFunc(events, eventRecord.compare)
	return events, nil
}

// TestWatchEqualsHistory checks that watches return exactly the committed changes, in order, while nodes and links
// fail and leaders change.
func TestWatchEqualsHistory(t *testing.T) {
	duration := unlessShort(100*time.Second, 20*time.Second)
	seed := seeded.Seed(t)
	synctest.Test(t, func(t *testing.T) {
		rng := rand.New(rand.NewPCG(seed, 1))
		c := Start(t, Config{Shards: 3, Latency: time.Millisecond, MemtableBytes: 64 << 10})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()

		var keys []string
		for i := range 40 {
			keys = append(keys, fmt.Sprintf("w/%d/%d", i%4, i))
		}
		reader := c.Connect("reader", client.Config{})
		currentRevision := func() uint64 {
			kv, err := reader.Put(ctx, "mark", nil)
			if err != nil {
				t.Fatal(err)
			}
			return kv.Revision
		}
		began := currentRevision()

		writing, stop := context.WithCancel(ctx)
		var writers, followers sync.WaitGroup
		for i := range 4 {
			cl, rng := c.Connect(fmt.Sprintf("writer%d", i), client.Config{}), rand.New(rand.NewPCG(seed, uint64(10+i)))
			writers.Go(func() {
				for n := 0; writing.Err() == nil; n++ {
					key := keys[rng.IntN(len(keys))]
					if rng.IntN(5) == 0 {
						_, _ = cl.Delete(writing, key)
					} else {
						_, _ = cl.Put(writing, key, fmt.Appendf(nil, "%d/%d", i, n))
					}
					time.Sleep(time.Duration(rng.IntN(80)) * time.Millisecond)
				}
			})
		}

		filters := []struct {
			opts []client.WatchOption
			want func(eventRecord) bool
			prev bool
		}{
			{[]client.WatchOption{client.Prefix("w/")}, func(eventRecord) bool { return true }, false},
			{[]client.WatchOption{client.Key("w/1/5"), client.WithPrev()}, func(s eventRecord) bool { return s.key == "w/1/5" }, true},
			{[]client.WatchOption{client.Prefix("w/2"), client.WithPrev()}, func(s eventRecord) bool { return strings.HasPrefix(s.key, "w/2") }, true},
			{[]client.WatchOption{client.From("w/1/"), client.To("w/3/"), client.DeletesOnly()}, func(s eventRecord) bool {
				return s.key >= "w/1/" && s.key < "w/3/" && s.deleted
			}, false},
			{[]client.WatchOption{client.Prefix("w/"), client.PutsOnly(), client.Buffer(2000)}, func(s eventRecord) bool { return !s.deleted }, false},
		}

		var end atomic.Uint64
		watches := make([]*resumingWatcher, 2*len(filters))
		watcher := c.Connect("watcher", client.Config{})
		for i := range watches {
			f := &resumingWatcher{cl: watcher, opts: filters[i/2].opts, completeUpTo: began, rng: rand.New(rand.NewPCG(seed, uint64(100+i)))}
			watches[i] = f
			followers.Go(func() {
				time.Sleep(time.Duration(i) * 5 * time.Second) // so that some watches begin with past changes
				for {
					err := f.run(ctx, &end)
					if slow := (*client.SlowWatchError)(nil); errors.As(err, &slow) && slow.Revision >= f.completeUpTo && i/2 == 4 {
						continue // its buffer is small
					}
					if err != nil {
						t.Errorf("watch %d: %v", i, err)
					}
					return
				}
			})
		}

		for start := time.Now(); time.Since(start) < duration; {
			injectRandomFault(c, rng)
		}
		c.WaitReady(time.Minute, c.Names()...)
		stop()
		writers.Wait()
		end.Store(currentRevision())
		followers.Wait()

		want, err := committedEvents(ctx, reader, keys, began)
		if err != nil {
			t.Fatal(err)
		}
		t.Logf("%d changes", len(want))
		for i, f := range watches {
			var expected []eventRecord
			for _, s := range want {
				if filters[i/2].want(s) {
					if !filters[i/2].prev {
						s.prev = ""
					}
					expected = append(expected, s)
				}
			}
			compareEvents(t, i, f, expected)
		}
	})
}

func compareEvents(t *testing.T, i int, f *resumingWatcher, want []eventRecord) {
	t.Helper()
	slices.SortFunc(f.events, eventRecord.compare) // events with the same revision, from several shards, have no order
	for n := range max(len(want), len(f.events)) {
		switch {
		case n >= len(want):
			t.Errorf("watch %d returned %+v, which was not written", i, f.events[n])
		case n >= len(f.events):
			t.Errorf("watch %d has not returned %+v", i, want[n])
		case f.events[n] != want[n]:
			t.Errorf("watch %d returned %+v, want %+v", i, f.events[n], want[n])
		default:
			continue
		}
		return
	}
}

// injectRandomFault causes a fault for some seconds: a crash, a restart, a blocked link, a clock that jumps, or none.
func injectRandomFault(c *Cluster, rng *rand.Rand) {
	names := c.Names()
	name := names[rng.IntN(len(names))]
	other := names[(slices.Index(names, name)+1)%len(names)]
	duration := time.Duration(1+rng.IntN(3000)) * time.Millisecond

	switch rng.IntN(5) {
	case 0:
		c.Crash(name)
		time.Sleep(duration)
		c.StartNode(name)
	case 1:
		c.StopNode(name)
		time.Sleep(duration)
		c.StartNode(name)
	case 2:
		c.Net.Block(name, other)
		time.Sleep(duration)
		c.Net.Unblock(name, other)
	case 3:
		d := time.Duration(rng.IntN(20)-10) * time.Second
		c.JumpClock(name, d)
		time.Sleep(duration)
		c.JumpClock(name, -d)
	}

	time.Sleep(time.Duration(rng.IntN(5000)) * time.Millisecond)
}
