package sim

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/shard"
)

// startSettled starts a cluster, and waits until the preferred nodes lead.
func startSettled(t *testing.T, cfg Config) *slowDiskCluster {
	t.Helper()
	c := Start(t, cfg)
	c.WaitReady(recoverTimeout, c.Names()...)
	time.Sleep(6 * time.Second)
	return &slowDiskCluster{c, t, c.Connect("app", client.Config{})}
}

// outageDuring writes the key "k" ten times a second while fault runs, and for some time afterwards. It returns the
// longest time without a successful put.
func (s *slowDiskCluster) outageDuring(fault func(), afterwards time.Duration) (longest time.Duration) {
	ctx, cancel := context.WithCancel(s.t.Context())
	defer cancel()
	var puts sync.WaitGroup
	var mu sync.Mutex // guards longest and last
	last := time.Now()
	puts.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(100 * time.Millisecond) {
			puts.Go(func() {
				if _, err := s.app.Put(ctx, "k", nil); err != nil {
					return
				}
				mu.Lock()
				defer mu.Unlock()
				longest = max(longest, time.Since(last))
				last = time.Now()
			})
		}
	})

	time.Sleep(500 * time.Millisecond)
	fault()
	time.Sleep(afterwards)
	end := time.Now()
	cancel()
	puts.Wait()

	longest = max(longest, end.Sub(last))
	s.t.Logf("longest outage: %v", longest)
	return longest
}

// slowDown delays the syncs of a node, and writes to all shards until their leaders have measured the delay.
func (s *slowDiskCluster) slowDown(node string, delay time.Duration) {
	s.Disk(node).SetSyncDelay(delay)
	for began := time.Now(); time.Since(began) < 3*delay; time.Sleep(time.Second) {
		for i := range 12 {
			if _, err := s.app.Put(s.t.Context(), fmt.Sprint(i), nil); err != nil {
				s.t.Fatal(err)
			}
		}
	}
}

// TestBlipWithSlowFollower: if a leader is partitioned or restarted for a second, it and the other fast node resume
// writes as soon as it is back. They do not wait for the third node, whose disk is slow.
func TestBlipWithSlowFollower(t *testing.T) {
	const blip, syncDelay = time.Second, 4 * time.Second
	for name, fault := range map[string]func(c *Cluster, leader string){
		"partition": func(c *Cluster, leader string) {
			c.Net.Partition([]string{leader}, c.NamesExcept(leader))
			time.Sleep(blip)
			c.Net.Heal()
		},
		"crash": func(c *Cluster, leader string) {
			c.Crash(leader)
			time.Sleep(blip)
			c.StartNode(leader)
		},
		"stop": func(c *Cluster, leader string) {
			c.StopNode(leader)
			time.Sleep(blip)
			c.StartNode(leader)
		},
	} {
		for _, latency := range []time.Duration{100 * time.Microsecond, 40 * time.Millisecond} {
			for follower := range 2 {
				t.Run(fmt.Sprintf("%s/%v/follower %d", name, latency, follower), func(t *testing.T) {
					synctest.Test(t, func(t *testing.T) {
						s := startSettled(t, Config{Shards: 3, Latency: latency})
						defer s.Close()
						leader := s.Node("n1").Leader("k")
						slow := s.NamesExcept(leader)[follower]
						defer s.Disk(slow).SetSyncDelay(0)
						s.slowDown(slow, syncDelay)

						// An election and a put take about ten round trips.
						limit := 4*time.Second + 20*latency
						if got := s.outageDuring(func() { fault(s.Cluster, leader) }, 10*time.Second); got > limit {
							t.Errorf("no put succeeded for %v, want at most %v", got, limit)
						}
					})
				})
			}
		}
	}
}

// TestLeaderLostWithSlowFollower: if the leader does not come back, the election needs the slow follower. It takes
// only as long as the writes of that follower, whether or not the other one has measured them.
func TestLeaderLostWithSlowFollower(t *testing.T) {
	const syncDelay = 1500 * time.Millisecond
	for name, fault := range map[string]func(c *Cluster, leader string){
		"crash":     func(c *Cluster, leader string) { c.Crash(leader) },
		"hung disk": func(c *Cluster, leader string) { c.Disk(leader).SetSyncDelay(time.Minute) },
	} {
		// With a single shard, the fast follower sends no appends to the slow one.
		for _, shards := range []int{1, 3} {
			for follower := range 2 {
				t.Run(fmt.Sprintf("%s/%d shards/follower %d", name, shards, follower), func(t *testing.T) {
					synctest.Test(t, func(t *testing.T) {
						s := startSettled(t, Config{Shards: shards, Latency: 100 * time.Microsecond})
						defer s.Close()
						leader := s.Node("n1").Leader("k")
						slow := s.NamesExcept(leader)[follower]
						s.slowDown(slow, syncDelay)

						// The pre-vote and the vote, the first entries of the new leader, and the put.
						limit := 12 * syncDelay
						if name == "hung disk" {
							limit += timing.HungWrite
						}

						fault(s.Cluster, leader)
						began := time.Now()
						_, err := s.app.Put(timeoutContext(t, time.Minute), "k", nil)
						took := time.Since(began)
						t.Logf("the put took %v", took)
						if err != nil || took > limit {
							t.Errorf("the put returned %v after %v, want success within %v", err, took, limit)
						}

						s.Disk(slow).SetSyncDelay(0)
						s.Disk(leader).SetSyncDelay(0)
						if name == "hung disk" {
							time.Sleep(time.Minute - time.Since(began)) // the running sync ends
						}
					})
				})
			}
		}
	}
}

// TestLeaderLostAfterSlowDisks: both followers decline leadership, and their disks were slow a moment ago. They still replace
// a lost leader promptly.
func TestLeaderLostAfterSlowDisks(t *testing.T) {
	const syncDelay, limit = 3 * time.Second, 2 * time.Second
	for name, fault := range map[string]func(c *Cluster, leader string){
		"crash":     func(c *Cluster, leader string) { c.Crash(leader) },
		"partition": func(c *Cluster, leader string) { c.Net.Partition([]string{leader}, c.NamesExcept(leader)) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := startSettled(t, Config{Shards: 1, Latency: time.Millisecond})
				defer s.Close()
				defer s.Net.Heal()
				leader := s.leader()
				for _, name := range s.NamesExcept(leader) {
					noError(t, shardNodeOf(s.Node(name)).HandOverBeforeClose(timeoutContext(t, time.Minute)))
					s.outageDuring(func() {
						s.Disk(name).SetSyncDelay(syncDelay)
						time.Sleep(time.Second)
						s.Disk(name).SetSyncDelay(0)
					}, syncDelay)
				}

				if got := s.outageDuring(func() { fault(s.Cluster, leader) }, 10*time.Second); got > limit {
					t.Errorf("no put succeeded for %v, want at most %v", got, limit)
				}
			})
		})
	}
}

// TestFailedTransferAfterHiccup: a leadership transfer to a node that was just partitioned blocks writes only briefly,
// even if that node had one long write some seconds earlier.
func TestFailedTransferAfterHiccup(t *testing.T) {
	for _, hiccup := range []time.Duration{0, time.Second, 4 * time.Second} {
		t.Run(hiccup.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSlowDiskCluster(t)
				defer s.Close()
				leader := s.leader()
				target := s.NamesExcept(leader)[0]

				got := s.outageDuring(func() {
					s.Disk(target).SetSyncDelay(hiccup)
					time.Sleep(150 * time.Millisecond)
					s.Disk(target).SetSyncDelay(0)
					time.Sleep(6 * time.Second)
					s.Net.Partition([]string{target}, s.NamesExcept(target))
					time.Sleep(150 * time.Millisecond)
					if err := s.Node(leader).MoveLeader(timeoutContext(t, time.Minute), "k", target); err == nil {
						t.Error("the transfer to a partitioned node succeeded")
					}
				}, 3*time.Second)

				if limit := shard.DefaultTiming.Election + 400*time.Millisecond; got > limit {
					t.Errorf("no put succeeded for %v, want at most %v", got, limit)
				}
				s.Net.Heal()
			})
		})
	}
}

// TestFailedTransferToCurrentFollower: if the partitioned node has all entries, Raft waits for its response to the request
// to campaign instead. That blocks writes no longer, and the leader stays.
func TestFailedTransferToCurrentFollower(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSlowDiskCluster(t)
		defer s.Close()
		leader := s.leader()
		target := s.NamesExcept(leader)[0]
		term := s.Node(leader).Replica("k").GetTerm()
		if _, err := s.app.Put(t.Context(), "k", nil); err != nil { // so that the transfer has no timers to checkpoint
			t.Fatal(err)
		}
		time.Sleep(10 * time.Millisecond)

		// The partition begins once the target has reported its applied index.
		const responseTime = 100 * time.Millisecond
		s.Net.SetLatency(target, leader, responseTime)
		time.AfterFunc(responseTime/2, func() { s.Net.Block(leader, target) })
		defer s.Net.Heal()
		began := time.Now()
		if err := s.Node(leader).MoveLeader(timeoutContext(t, time.Minute), "k", target); err == nil {
			t.Error("the transfer to a partitioned node succeeded")
		}
		if _, err := s.app.Put(t.Context(), "k", nil); err != nil {
			t.Fatal(err)
		}

		if got, limit := time.Since(began), shard.DefaultTiming.Election+400*time.Millisecond; got > limit {
			t.Errorf("no put succeeded for %v, want at most %v", got, limit)
		}
		if got := s.Node(leader).Replica("k").GetTerm(); got != term {
			t.Errorf("got term %d, want %d", got, term)
		}
	})
}

// TestTransferFromSlowDisk: a transfer succeeds even if the old leader needs longer than the election timeout to store its vote.
func TestTransferFromSlowDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSlowDiskCluster(t)
		defer s.Close()
		leader := s.leader()
		target := s.NamesExcept(leader)[0]
		s.Disk(leader).SetSyncDelay(600 * time.Millisecond)
		defer s.Disk(leader).SetSyncDelay(0)
		if _, err := s.app.Put(t.Context(), "k", nil); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second) // the node notices the slow write
		if err := s.Node(leader).MoveLeader(timeoutContext(t, time.Minute), "k", target); err != nil {
			t.Errorf("got %v, want success", err)
		}
		if got := s.Node(target).Leader("k"); got != target {
			t.Errorf("got leader %q, want %q", got, target)
		}
	})
}

// TestSlowDiskOverDistance: a leader with a slow disk steps down even if the other nodes are in other regions. Distance
// alone moves no leadership.
func TestSlowDiskOverDistance(t *testing.T) {
	for _, roundTrip := range []time.Duration{30 * time.Millisecond, 42 * time.Millisecond, 150 * time.Millisecond} {
		// One long write causes an election, and many slow ones a transfer.
		for _, delay := range []time.Duration{500 * time.Millisecond, 3 * time.Second} {
			t.Run(fmt.Sprintf("%v/%v", roundTrip, delay), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					s := startSettled(t, Config{Shards: 1, Latency: roundTrip / 2})
					defer s.Close()
					first := s.leader()
					if _, changes := s.putContinuously(3 * time.Second); changes != 0 {
						t.Errorf("with fast disks, the leadership moved %d times, want 0", changes)
					}

					defer s.Disk(first).SetSyncDelay(0)
					got := s.outageDuring(func() { s.Disk(first).SetSyncDelay(delay) }, 8*time.Second)
					if limit := 2*time.Second + 10*roundTrip; got > limit {
						t.Errorf("no put succeeded for %v, want at most %v", got, limit)
					}
					if s.leader() == first {
						t.Errorf("%s still leads, want a node with a fast disk", first)
					}
				})
			})
		}
	}
}

// TestShortElectionTimeout: an idle cluster on a healthy network keeps its leader, down to the lowest --election-timeout.
func TestShortElectionTimeout(t *testing.T) {
	const ms = time.Millisecond
	for _, timeout := range []time.Duration{timing.MinElectionTimeout, 50 * ms, 70 * ms, 80 * ms, 90 * ms, 100 * ms, 150 * ms} {
		t.Run(timeout.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := Start(t, Config{Shards: 1, Latency: 500 * time.Microsecond, Timing: shard.Timing(timing.ForElectionTimeout(timeout))})
				defer c.Close()
				c.WaitReady(recoverTimeout, c.Names()...)
				time.Sleep(6 * time.Second) // leaderships move to the preferred nodes
				before := c.Node("n1").Replica("k").GetTerm()
				if before == 0 {
					t.Fatal("got term 0, want an elected leader")
				}

				idle := unlessShort(time.Minute, 200*timeout)
				time.Sleep(idle)
				if elections := c.Node("n1").Replica("k").GetTerm() - before; elections > 0 {
					t.Errorf("got %d elections in %v, want none", elections, idle)
				}
			})
		})
	}
}
