package shard

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// virtual is a network in memory and in virtual time.
type virtual struct {
	t testing.TB
	*memnet.Network
}

func (v virtual) listen(node string) net.Listener {
	v.t.Helper()
	l, err := v.Host(node).Listen("mem", ":0")
	if err != nil {
		v.t.Fatal(err)
	}
	return l
}

func (v virtual) dialer(node string) func(context.Context, string) (net.Conn, error) {
	return v.Host(node).Dial
}

// virtualWallClock is a wall clock for bubbles, whose time starts before revisions do.
func virtualWallClock() time.Time { return time.Now().AddDate(30, 0, 0) }

// inVirtualTime runs f on a cluster of three nodes that has not been started.
func inVirtualTime(t *testing.T, f func(t *testing.T, c *cluster, net *memnet.Network)) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3"}, f)
}

func inVirtualTimeOn(t *testing.T, nodes []string, f func(t *testing.T, c *cluster, net *memnet.Network)) {
	synctest.Test(t, func(t *testing.T) {
		v := virtual{t, memnet.New()}
		v.SetDefaultLatency(100 * time.Microsecond)
		c := newCluster(t, v, nodes...)
		c.configure = func(cfg *Config) { cfg.WallClock = virtualWallClock }
		f(t, c, v.Network)
		c.stop()
	})
}

// otherNodes returns the names of all nodes but one.
func (c *cluster) otherNodes(name string) []string {
	var others []string
	for _, n := range c.names {
		if n != name {
			others = append(others, n)
		}
	}
	return others
}

func TestPartitionAndRecovery(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		c.put(1, key, []byte("before"))

		old := c.leader(1)
		isolated := old.Member().Node
		net.Partition([]string{isolated}, c.otherNodes(isolated))

		// A write on the side without a quorum is not acknowledged.
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		_, err := old.Propose(ctx, newPutGroup(key, []byte("lost")))
		var notLeader *NotLeaderError
		if !errors.Is(err, ErrOutcomeUnknown) && !errors.As(err, &notLeader) {
			t.Fatalf("write without a quorum: %v", err)
		}
		if err := old.Linearize(ctx); err == nil {
			t.Fatal("read without a quorum")
		}

		began := time.Now()
		var leader *Replica
		c.waitUntil(10*time.Second, func() error {
			for _, name := range c.otherNodes(isolated) {
				if r, _ := c.nodes[name].Replica(1); r.IsLeader() {
					leader = r
					return nil
				}
			}
			return errors.New("the majority has no leader")
		})
		t.Logf("new leader after %v", time.Since(began))

		outcomes, err := leader.Propose(ctx, newPutGroup(key, []byte("after")))
		if err != nil || outcomes[0].Code != fsm.OK {
			t.Fatalf("write of the majority: %v %v", outcomes, err)
		}

		net.Heal()
		c.waitUntil(30*time.Second, func() error {
			v, _, err := old.Store().Get(t.Context(), key, 0)
			if err != nil || string(v.Value) != "after" {
				return fmt.Errorf("the deposed leader has %q, %w", v.Value, err)
			}
			return nil
		})
		if v := c.get(1, key); v != "after" {
			t.Fatalf("got %q", v)
		}
	})
}

// TestNonVotersProveNothing: non-voters respond to their leader, but their responses do not prove leadership for a read.
func TestNonVotersProveNothing(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		leader := c.leader(1)
		others := c.otherNodes(leader.Member().Node)
		nonVoters, voters := others[:2:2], others[2:]
		for _, node := range nonVoters {
			if err := raftOf(leader.Group()).DemoteVoter(raft.ServerID(node), 0, 0).Error(); err != nil {
				t.Fatal(err)
			}
		}

		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if err := leader.Linearize(ctx); err != nil {
			t.Fatal(err)
		}

		net.Partition(append(nonVoters, leader.Member().Node), voters)
		if err := leader.Linearize(ctx); err == nil {
			t.Error("nodes without a vote proved that one leads")
		}
	})
}

// TestReadsAreLinearizable: while links fail in one or both directions, a read that begins after a write was
// acknowledged sees the write, or fails.
func TestReadsAreLinearizable(t *testing.T) {
	random := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()

		ctx, cancel := context.WithCancel(t.Context())
		finish := c.startRisingWrites(ctx, 1)
		for range 30 {
			from, to := c.names[random.IntN(3)], c.names[random.IntN(3)]
			if from != to {
				net.Block(from, to)
			}
			time.Sleep(time.Duration(random.IntN(1500)) * time.Millisecond)
			if random.IntN(2) == 0 {
				net.Heal()
			}
		}

		net.Heal()
		time.Sleep(3 * time.Second)
		cancel()
		acked, reads := finish()
		t.Logf("%d writes acknowledged, %d reads", acked, reads)
		if acked == 0 || reads == 0 {
			t.Error("nothing was served")
		}
	})
}

// startRisingWrites writes rising numbers to a key of a shard through any node, and reads the key in two goroutines,
// until ctx ends. A read that begins after a number was acknowledged returns that number or a higher one, or fails.
// finish waits for the end.
func (c *cluster) startRisingWrites(ctx context.Context, shard uint32) (finish func() (acked, reads int)) {
	key := c.keyInShard(shard, 0)
	var mu sync.Mutex
	var acked, next, reads int
	var wg sync.WaitGroup

	// The pauses cost no real time, but limit the work, because the disks are real.
	attempt := func(pause time.Duration, f func(ctx context.Context, r *Replica)) {
		for ctx.Err() == nil {
			for _, n := range c.runningNodes() {
				if r, ok := n.Replica(shard); ok {
					ctx, cancel := context.WithTimeout(ctx, time.Second)
					f(ctx, r)
					cancel()
				}
			}
			time.Sleep(pause)
		}
	}

	wg.Go(func() {
		attempt(20*time.Millisecond, func(ctx context.Context, r *Replica) {
			next++
			if _, err := r.Propose(ctx, newPutGroup(key, strconv.AppendInt(nil, int64(next), 10))); err == nil {
				mu.Lock()
				acked = next
				mu.Unlock()
			}
		})
	})

	for range 2 {
		wg.Go(func() {
			attempt(7*time.Millisecond, func(ctx context.Context, r *Replica) {
				mu.Lock()
				least := acked
				mu.Unlock()
				if r.Linearize(ctx) != nil {
					return
				}

				v, _, err := r.Store().Get(c.t.Context(), key, 0)
				if err != nil {
					c.t.Error(err)
					return
				}
				got, _ := strconv.Atoi(string(v.Value))
				if got < least {
					c.t.Errorf("node %s served %d after %d was acknowledged", r.Member().Node, got, least)
				}
				mu.Lock()
				reads++
				mu.Unlock()
			})
		})
	}

	return func() (int, int) { wg.Wait(); return acked, reads }
}

// TestEntriesGather: small groups start an entry once half as many wait as are in flight. Without pipelining, they wait for the
// entry in flight. Full entries never do. All complete once the entries are committed.
func TestEntriesGather(t *testing.T) {
	// The entries have 1, 1, 1, 2 and 3 groups.
	t.Run("pipelined", func(t *testing.T) { testEntriesGather(t, func(*Config) {}, 5, 3) })
	t.Run("bolt log", func(t *testing.T) { testEntriesGather(t, func(cfg *Config) { cfg.LogStore = raftlog.Bolt }, 1, 10) })
}

func testEntriesGather(t *testing.T, configure func(*Config), smallEntries int32, waitingGroups int) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.configure = func(cfg *Config) {
			cfg.WallClock = virtualWallClock
			configure(cfg)
		}
		c.start()
		c.awaitReady()
		r := c.leader(1)
		entries := unexportedField[atomic.Int32](r, "proposer", "window", "entries")
		var wg sync.WaitGroup

		propose := func(n, size int) {
			for i := range n {
				wg.Go(func() {
					ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
					defer cancel()
					if _, err := r.Propose(ctx, newPutGroup(c.keyInShard(1, i), make([]byte, size))); err != nil {
						t.Error(err)
					}
				})
				time.Sleep(100 * time.Microsecond)
			}
		}
		want := func(phase string, inFlight int32, waiting int) {
			t.Helper()
			if n, _ := r.QueueDepth(); entries.Load() != inFlight || n != waiting {
				t.Errorf("%s: %d entries in flight and %d groups waiting, want %d and %d", phase, entries.Load(), n, inFlight, waiting)
			}
		}

		net.Partition([]string{r.Member().Node}, c.otherNodes(r.Member().Node))
		propose(11, 1)
		want("small groups", smallEntries, waitingGroups)
		propose(2*maxInFlight, maxEntryBytes)
		// The small entries together count as one.
		if got := unexportedField[atomic.Int32](r, "proposer", "window", "bytes").Load() / maxEntryBytes; got != maxInFlight-1 {
			t.Errorf("full entries: %d in flight, want %d", got, maxInFlight-1)
		}

		net.Heal() // before the leader steps down
		wg.Wait()
		time.Sleep(time.Millisecond)
		want("after all", 0, 0)
	})
}

func TestDepartedLeaderResponds(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		r := c.leader(1)

		net.Partition([]string{r.Member().Node}, c.otherNodes(r.Member().Node))
		var wg sync.WaitGroup
		began := time.Now()
		for i := range 100 {
			wg.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				_, err := r.Propose(ctx, newPutGroup(c.keyInShard(1, i%10), []byte("v")))
				if err == nil {
					t.Error("acknowledged without a quorum")
				}
			})
			time.Sleep(time.Millisecond)
		}
		wg.Wait()

		// Raft steps down after the lease, so no caller has to wait until its own deadline.
		if took := time.Since(began); took > 3*time.Second {
			t.Errorf("callers waited %v", took)
		}
	})
}

func TestClockFarAhead(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.configure = func(cfg *Config) {
			cfg.WallClock = virtualWallClock
			if cfg.Node == "n1" {
				cfg.WallClock = func() time.Time { return virtualWallClock().Add(time.Hour) }
			}
		}
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second) // leaders spread: n1 leads something
		for shard := uint32(1); shard <= 2; shard++ {
			o := c.put(shard, c.keyInShard(shard, 0), []byte("v"))
			if ahead := revision.Time(o.Revision).Sub(virtualWallClock()); ahead > 5*time.Second {
				t.Errorf("shard %d, led by %s, issued a revision %v ahead", shard, c.leader(shard).Member().Node, ahead)
			}
		}
	})
}

func TestWritesApplyExactlyOnce(t *testing.T) {
	random := rand.New(rand.NewPCG(seeded.Seed(t), 2))
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		const client = 7
		firstRev := c.leader(1).Store().Revision()

		done := make(chan struct{})
		trouble := rand.New(rand.NewPCG(random.Uint64(), 3))
		go func() {
			defer close(done)
			for range 25 {
				a := c.names[trouble.IntN(3)]
				net.Partition([]string{a}, c.otherNodes(a))
				time.Sleep(time.Duration(200+trouble.IntN(2000)) * time.Millisecond)
				net.Heal()
				time.Sleep(time.Duration(trouble.IntN(1000)) * time.Millisecond)
			}
		}()

		// Each write is sent to every possible leader until one responds, and must be executed only once.
		var prev uint64
		writes := uint64(0)
		for running := true; running; {
			select {
			case <-done:
				running = false
			default:
			}

			writes++
			group := func() *logpb.Group {
				g := newPutGroup(key, strconv.AppendUint(nil, writes, 10))
				g.ClientId = client
				g.FirstRev = firstRev
				g.Acked = writes - 1
				g.Commands[0].Seq = writes
				g.Commands[0].GetPut().IfRevision = &prev
				return g
			}

			for acked := false; !acked; {
				r, _ := c.nodes[c.names[random.IntN(3)]].Replica(1)
				ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
				outcomes, err := r.Propose(ctx, group())
				cancel()
				if err != nil {
					time.Sleep(time.Duration(random.IntN(50)) * time.Millisecond)
					continue
				}
				if outcomes[0].Code != fsm.OK {
					t.Fatalf("write %d: %+v, want the condition on revision %d to hold once", writes, outcomes[0], prev)
				}
				prev, acked = outcomes[0].Revision, true
			}
			time.Sleep(20 * time.Millisecond)
		}

		r := c.leader(1)
		if err := r.Linearize(t.Context()); err != nil {
			t.Fatal(err)
		}
		v, _, err := r.Store().Get(t.Context(), key, 0)
		if err != nil || v.Version != writes || string(v.Value) != strconv.FormatUint(writes, 10) {
			t.Fatalf("after %d writes: version %d, value %q, %v", writes, v.Version, v.Value, err)
		}
		t.Logf("%d writes", writes)
	})
}
