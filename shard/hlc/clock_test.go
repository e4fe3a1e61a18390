package hlc

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// rtt is the round trip of the messages between the test's nodes.
const rtt = 2 * time.Millisecond

// fault returns how far a wall clock is ahead of the true time. Its argument is the time since the start.
type fault func(time.Duration) time.Duration

const year = 365 * 24 * time.Hour

// bubbleOffset is added to the time of synctest, which begins in the year 2000. Revisions begin in 2020.
const bubbleOffset = 26 * year

// trueTime is the time that a clock without a fault shows.
func trueTime() time.Time { return time.Now().Add(bubbleOffset) }

func accurate(time.Duration) time.Duration { return 0 }

func aheadBy(d time.Duration) fault { return func(time.Duration) time.Duration { return d } }

// node is a clock with its wall clock, which has a fault.
type node struct {
	name string
	*Clock
}

// newNodes makes clocks that have not heard of each other.
func newNodes(start time.Time, faults ...fault) []node {
	nodes := make([]node, len(faults))
	for i, f := range faults {
		wall := func() time.Time {
			now := trueTime()
			return now.Add(f(now.Sub(start)))
		}
		nodes[i] = node{fmt.Sprintf("n%d", i+1), New(Config{WallClock: wall, Nodes: len(faults)})}
	}
	return nodes
}

// exchange lets every node hear every other, as heartbeats do.
func exchange(nodes []node) {
	type sent struct {
		wall   time.Time
		issued uint64
	}
	messages := make([]sent, len(nodes))
	for i, n := range nodes {
		messages[i].wall, messages[i].issued = n.Reading()
	}
	time.Sleep(rtt / 2)
	for i, from := range nodes {
		for _, to := range nodes {
			if to.name != from.name {
				to.ObservePeerClock(from.name, messages[i].wall, rtt)
				to.ObserveIssued(messages[i].issued)
			}
		}
	}
}

// aheadOfTrueTime returns how far a revision is ahead of the true time.
func aheadOfTrueTime(rev uint64) time.Duration { return revision.Time(rev).Sub(trueTime()) }

func TestNodeAloneTrustsItsClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNodes(trueTime(), aheadBy(10*year))[0]
		if got := aheadOfTrueTime(n.Now()); got < 10*year-time.Millisecond || got > 10*year {
			t.Errorf("now is %v ahead, want what the wall clock says", got)
		}
	})
}

// TestOneBadClock: one node has a clock that is wrong in every way. Neither this node nor the
// others issue a revision far from the true time.
func TestOneBadClock(t *testing.T) {
	const hour = time.Hour
	faults := map[string]fault{
		"far ahead":     aheadBy(24 * hour),
		"centuries":     aheadBy(280 * 365 * 24 * hour),
		"far behind":    aheadBy(-24 * hour),
		"before 1970":   aheadBy(-100 * 365 * 24 * hour),
		"jumps ahead":   func(d time.Duration) time.Duration { return d.Truncate(5*time.Second) * 1000 },
		"jumps to, fro": func(d time.Duration) time.Duration { return hour * time.Duration(int64(d/time.Second)%3-1) },
		"strobes":       func(d time.Duration) time.Duration { return hour * time.Duration(int64(d/time.Millisecond)%2) },
		"races":         func(d time.Duration) time.Duration { return d },
		"stands still":  func(d time.Duration) time.Duration { return -d },
	}

	for name, badClock := range faults {
		for _, size := range []int{2, 3, 4, 5} {
			t.Run(fmt.Sprintf("%s/%d nodes", name, size), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					clocks := []fault{badClock}
					for i := 1; i < size; i++ {
						clocks = append(clocks, aheadBy(time.Duration(i)*50*time.Millisecond))
					}
					nodes := newNodes(trueTime(), clocks...)

					for range 300 {
						exchange(nodes)
						time.Sleep(99 * time.Millisecond)
						for _, n := range nodes {
							rev := n.Now()
							if a := aheadOfTrueTime(rev); a > MaxAhead+300*time.Millisecond {
								t.Fatalf("%s would issue a revision %v ahead", n.name, a)
							}
							// With more than two nodes, no revision is far behind the true time either.
							if a := aheadOfTrueTime(rev); size > 2 && a < -MaxAhead-300*time.Millisecond {
								t.Fatalf("%s would issue a revision %v behind", n.name, -a)
							}
							n.ObserveIssued(rev + 1)
						}
					}
				})
			})
		}
	}
}

// TestNothingIssuedBeforePeersAreHeard: a node does not use its wall clock, which may be wrong,
// before it has readings of its peers' clocks.
func TestNothingIssuedBeforePeersAreHeard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := newNodes(trueTime(), aheadBy(time.Hour), accurate, accurate)
		skewed := nodes[0]
		if rev := skewed.Now(); rev != 0 {
			t.Errorf("now is %v before any peer is heard, want nothing", revision.Time(rev))
		}
		skewed.ObserveIssued(77)
		if rev := skewed.Now(); rev != 77 {
			t.Errorf("now is %d, want the revision that is known", rev)
		}

		exchange(nodes)
		if a := aheadOfTrueTime(skewed.Now()); a > time.Second || a < -time.Second {
			t.Errorf("now is %v ahead", a)
		}
	})
}

// TestAllPeersUnreachable: a node whose peers are all dead uses its own clock after a while.
func TestAllPeersUnreachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNodes(trueTime(), accurate, accurate, accurate)[0]
		time.Sleep(PeerReadingTTL)
		if a := aheadOfTrueTime(n.Now()); a < -time.Millisecond || a > 0 {
			t.Errorf("now is %v ahead, want the wall clock", a)
		}
	})
}

func TestReadingsAgeOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// Three of five clocks are right, and two are an hour ahead. Then the first node no longer
		// receives readings of the other two right clocks, so the wrong clocks become the majority.
		nodes := newNodes(trueTime(), accurate, accurate, accurate, aheadBy(time.Hour), aheadBy(time.Hour))
		exchange(nodes)
		n := nodes[0]
		if a := aheadOfTrueTime(n.Now()); a > time.Second {
			t.Fatalf("now is %v ahead", a)
		}
		if got := n.Offset(); got > -time.Minute {
			t.Errorf("offset is %v, want half an hour behind the middle of two right and two wrong peers", got)
		}

		rest := []node{nodes[0], nodes[3], nodes[4]}
		for range 110 {
			time.Sleep(PeerReadingTTL / 100)
			exchange(rest)
		}
		if a := aheadOfTrueTime(n.Now()); a < time.Hour-time.Second {
			t.Errorf("now is %v ahead: the unreachable peers still count", a)
		}

		time.Sleep(PeerReadingTTL)
		if got := n.Offset(); got != 0 {
			t.Errorf("offset is %v with no peer heard", got)
		}
	})
}

// TestBadClockIsNotTrustedWithoutPeers: a wrong clock is still ignored when its node
// receives no more readings, until the clock is corrected.
func TestBadClockIsNotTrustedWithoutPeers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := trueTime()
		repaired := 5 * PeerReadingTTL
		nodes := newNodes(start, func(d time.Duration) time.Duration {
			if d < repaired {
				return time.Hour
			}
			return 100 * time.Millisecond
		}, accurate, accurate)
		n := nodes[0]

		exchange(nodes)
		for trueTime().Sub(start) < repaired {
			if a := aheadOfTrueTime(n.Now()); a > time.Second || a < -time.Second {
				t.Fatalf("after %v now is %v ahead", trueTime().Sub(start), a)
			}
			time.Sleep(time.Second)
		}

		time.Sleep(PeerReadingTTL)
		if a := aheadOfTrueTime(n.Now()); a < 99*time.Millisecond || a > 101*time.Millisecond {
			t.Errorf("now is %v ahead, want what the repaired clock says", a)
		}
	})
}

func TestTwoNodesGoByTheOneBehind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := newNodes(trueTime(), aheadBy(-time.Minute), accurate)
		exchange(nodes)
		for _, n := range nodes {
			if a := aheadOfTrueTime(n.Now()); a > -time.Minute+time.Second {
				t.Errorf("%s: now is %v ahead, want a minute behind", n.name, a)
			}
		}
		// Within the tolerance, each node uses its own clock.
		nodes = newNodes(trueTime(), aheadBy(-time.Second), accurate)
		exchange(nodes)
		if a := aheadOfTrueTime(nodes[1].Now()); a < -time.Millisecond {
			t.Errorf("now is %v behind, want the own clock", -a)
		}
	})
}

// TestIssuedIsAlwaysAccepted: the clock accepts every revision that some shard has issued,
// however far ahead it is.
func TestIssuedIsAlwaysAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := newNodes(trueTime(), accurate, accurate, accurate)
		exchange(nodes)
		far := revision.FromTime(trueTime().Add(1000 * time.Hour))
		var aheadErr *AheadError
		if err := nodes[0].Observe(far); !errors.As(err, &aheadErr) || aheadErr.Revision != far {
			t.Fatalf("observe 1000 hours ahead: %v, want an *AheadError", err)
		}
		if nodes[0].highestKnown.Load() != 0 {
			t.Error("a rejected revision is known")
		}

		nodes[0].ObserveIssued(far)
		exchange(nodes)
		for _, n := range nodes {
			if err := n.Observe(far); err != nil {
				t.Errorf("%s: observe an issued revision: %v", n.name, err)
			}
			if n.Now() < far || n.highestKnown.Load() != far {
				t.Errorf("%s: now is below a revision that was issued", n.name)
			}
			if _, issued := n.Reading(); issued != far {
				t.Errorf("%s tells its peers %d", n.name, issued)
			}
		}
	})
}

func TestObserveNearTheLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNodes(trueTime(), accurate)[0]
		near := revision.FromTime(trueTime().Add(MaxAhead))
		if err := n.Observe(near); err != nil {
			t.Errorf("observe at the limit: %v", err)
		}
		if n.highestKnown.Load() != near || n.Now() != near {
			t.Error("an observed revision is not merged")
		}
		err := n.Observe(near + 1<<revision.CounterBits)
		if ahead := new(AheadError); !errors.As(err, &ahead) || ahead.Limit != near || !strings.Contains(err.Error(), "in the future") {
			t.Errorf("observe beyond the limit: %v", err)
		}
		if err := n.Observe(near); err != nil {
			t.Errorf("observe what is known: %v", err)
		}
	})
}

// TestClientOfAnotherNodeIsServedAtStart: a node without any reading of its peers compares a
// client's revision with its own clock.
func TestClientOfAnotherNodeIsServedAtStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNodes(trueTime(), accurate, accurate, accurate)[0]
		if err := n.Observe(revision.FromTime(trueTime())); err != nil {
			t.Error(err)
		}
	})
}

func TestSlowReadingsSayNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNodes(trueTime(), accurate, accurate)[0]
		n.ObservePeerClock("n2", trueTime().Add(time.Hour), MaxAhead+1)
		n.ObservePeerClock("n2", trueTime().Add(time.Hour), -1)
		if n.Offset() != 0 || n.Now() != 0 {
			t.Error("a reading that took too long counts")
		}
	})
}

// TestCausality passes messages at random between nodes with random clocks. Whatever a node
// issues is above all revisions that it knows.
func TestCausality(t *testing.T) {
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 0))
	synctest.Test(t, func(t *testing.T) {
		faults := make([]fault, 5)
		for i := range faults {
			swing := time.Duration(rng.Int64N(int64(time.Hour)))
			faults[i] = func(d time.Duration) time.Duration {
				return swing * time.Duration(int64(d/time.Second)%3-1)
			}
		}
		nodes := newNodes(trueTime(), faults...)

		for range 2000 {
			i, j := rng.IntN(len(nodes)), rng.IntN(len(nodes))
			from, to := nodes[i], nodes[j]
			heard := from.highestKnown.Load()
			rev := from.Next()
			if rev <= heard || rev < from.Now() {
				t.Fatalf("%s has heard of %d and issues %d", from.name, heard, rev)
			}

			from.ObserveIssued(rev)
			wall, issued := from.Reading()
			if i != j {
				to.ObservePeerClock(from.name, wall, 0)
				to.ObserveIssued(issued)
			}
			if now := to.Now(); now < rev || to.highestKnown.Load() < rev {
				t.Fatalf("%s has heard of %d and says that now is %d", to.name, rev, now)
			}
			time.Sleep(time.Duration(rng.Int64N(int64(300 * time.Millisecond))))
		}
	})
}

func TestIgnoredClockIsLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		start := trueTime()
		metrics := NewMetrics(prometheus.NewPedanticRegistry())
		n := New(Config{
			WallClock: func() time.Time { // alternates each second between the true time and an hour ahead
				return trueTime().Add(time.Hour * time.Duration(int64(trueTime().Sub(start)/time.Second)%2))
			},
			Logger:  slog.New(slog.NewTextHandler(&log, nil)),
			Metrics: metrics,
		})

		for range 100 {
			n.ObservePeerClock("n2", trueTime(), 0)
			n.ObservePeerClock("n3", trueTime(), 0)
			n.Now()
			time.Sleep(time.Second)
		}
		if lines := strings.Count(log.String(), "\n"); lines < 2 || lines > 11 {
			t.Errorf("%d lines in 100 seconds:\n%s", lines, log.String())
		}
		if !strings.Contains(log.String(), "level=WARN") || !strings.Contains(log.String(), "off=1h0m0s") {
			t.Errorf("no warning of an hour in:\n%s", log.String())
		}

		n.ObservePeerClock("n2", trueTime().Add(time.Minute), 0)
		n.ObservePeerClock("n3", trueTime().Add(time.Minute), 0)
		if got := gaugeValue(t, metrics.offset); got != -60 {
			t.Errorf("offset metric is %v, want -60", got)
		}
		n.Now()
		if got := gaugeValue(t, metrics.trusted); got != 0 {
			t.Errorf("trusted metric is %v, want 0", got)
		}
	})
}

func TestConcurrentUse(t *testing.T) {
	n := New(Config{Nodes: 3})
	var wg sync.WaitGroup
	for i := range 4 {
		wg.Go(func() {
			for j := range 2000 {
				n.ObservePeerClock(fmt.Sprint("n", i), trueTime(), 0)
				n.ObserveIssued(uint64(i*2000 + j))
				n.Now()
				n.Offset()
				_ = n.Observe(uint64(j))
			}
		})
	}
	wg.Wait()
	if n.highestKnown.Load() != 7999 {
		t.Errorf("known is %d, want the highest issued", n.highestKnown.Load())
	}
}

func gaugeValue(t *testing.T, g prometheus.Gauge) float64 {
	t.Helper()
	var m dto.Metric
	if err := g.Write(&m); err != nil {
		t.Fatal(err)
	}
	return m.GetGauge().GetValue()
}

func BenchmarkNow(b *testing.B) {
	n := New(Config{})
	n.ObservePeerClock("n2", trueTime(), 0)
	n.ObservePeerClock("n3", trueTime(), 0)
	for b.Loop() {
		n.Now()
	}
}

// TestHighestApplied: clients do not learn revisions that were only proposed, or only came from a peer.
func TestHighestApplied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := newNodes(trueTime(), accurate, accurate)
		n := nodes[0]
		far := revision.FromTime(trueTime().Add(time.Hour))
		n.ObserveApplied(7)
		n.ObserveIssued(far)
		if applied, known := n.HighestApplied(), n.highestKnown.Load(); applied != 7 || known != far {
			t.Errorf("told %d of %d known, want 7 of %d", applied, known, far)
		}
		n.ObserveApplied(far)
		n.ObserveApplied(8)
		if applied := n.HighestApplied(); applied != far {
			t.Errorf("told %d, want %d", applied, far)
		}
	})
}

// TestRunningAhead: while revisions run ahead of the clocks, a node accepts a revision that a
// client has from another node, even if this node has not received it yet. Otherwise the client
// would have to retry whenever it changes nodes. But clients cannot raise revisions faster than
// time passes, even if a write is applied after each step.
func TestRunningAhead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := newNodes(trueTime(), accurate, accurate, accurate)
		exchange(nodes)
		n := nodes[0]
		start := trueTime().Add(time.Hour)
		n.ObserveApplied(revision.FromTime(start))
		time.Sleep(MaxAhead)

		began := trueTime()
		accepted := time.Duration(0)
		for range 100 {
			step := accepted + MaxAhead/4
			if n.Observe(revision.FromTime(start.Add(step))) == nil {
				accepted = step
				n.ObserveApplied(n.highestKnown.Load() + 1)
			}
			time.Sleep(10 * time.Millisecond)
		}

		for range 5000 { // however many requests arrive
			if n.Observe(n.highestKnown.Load()+revision.FromDuration(time.Millisecond)) == nil {
				accepted += time.Millisecond
			}
			time.Sleep(200 * time.Microsecond)
		}

		took := trueTime().Sub(began)
		if accepted < MaxAhead+took*9/10 || accepted > MaxAhead+took {
			t.Errorf("in %v revisions were moved on by %v, want that and %v", took, accepted, MaxAhead)
		}
	})
}
