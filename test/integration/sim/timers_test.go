package sim

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
)

// startOneShard starts a cluster with one shard, and connects a client.
func startOneShard(t *testing.T, cfg Config) (*Cluster, *client.Client) {
	cfg.Shards = 1
	c := Start(t, cfg)
	c.WaitReady(recoverTimeout, c.Names()...)
	return c, c.Connect("app", client.Config{})
}

// grantLease grants a lease.
func grantLease(t *testing.T, cl *client.Client, ttl time.Duration) uint64 {
	t.Helper()
	lease, err := cl.Grant(timeoutContext(t, recoverTimeout), ttl)
	if err != nil {
		t.Fatal(err)
	}
	return lease
}

// leaseTimeLeft returns the time until a lease expires.
func leaseTimeLeft(t *testing.T, cl *client.Client, lease uint64) time.Duration {
	t.Helper()
	info, err := cl.LeaseState(timeoutContext(t, recoverTimeout), lease)
	if err != nil {
		t.Fatal(err)
	}
	return info.Left
}

// TestTimersSurviveRestarts: a TTL and the history window run out although all nodes are restarted more often than they
// last. Neither runs out early, even if the wall clocks jump ahead.
func TestTimersSurviveRestarts(t *testing.T) {
	const length, period = time.Minute, 18 * time.Second
	for _, tc := range []struct {
		name  string
		nodes int
		stop  func(*Cluster, string)
		late  time.Duration
	}{
		{"rolling restart", 3, (*Cluster).StopNode, 15 * time.Second},
		{"single node", 1, (*Cluster).StopNode, 10 * time.Second},
		{"crash", 1, (*Cluster).Crash, length},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				keep := shard.DefaultRetention
				keep.History = length
				c, cl := startOneShard(t, Config{Nodes: tc.nodes, Retention: keep})
				defer c.Close()

				began := time.Now()
				lease, first := grantLease(t, cl, length), put(t, cl, "key", "first")
				var expiredAfter, compactedAfter time.Duration
				for restartAt := period; time.Since(began) < length+tc.late && min(expiredAfter, compactedAfter) == 0; time.Sleep(2 * time.Second) {
					if time.Since(began) >= restartAt {
						for _, name := range c.Names() {
							tc.stop(c, name)
							c.JumpClock(name, time.Second)
							c.StartNode(name)
							c.WaitReady(recoverTimeout, c.Names()...)
						}
						restartAt = time.Since(began) + period
					}

					put(t, cl, "key", "later")
					ctx := timeoutContext(t, recoverTimeout)
					if _, err := cl.LeaseState(ctx, lease); expiredAfter == 0 && errors.Is(err, client.ErrLeaseNotFound) {
						expiredAfter = time.Since(began)
					}
					if _, err := cl.Get(ctx, "key", client.AtRevision(first)); compactedAfter == 0 && errors.Is(err, client.ErrCompacted) {
						compactedAfter = time.Since(began)
					}
				}

				if expiredAfter < length {
					t.Errorf("the lease expired after %v (0: never), want %v to %v", expiredAfter, length, length+tc.late)
				}
				if compactedAfter < length {
					t.Errorf("the history was dropped after %v (0: never), want %v to %v", compactedAfter, length, length+tc.late)
				}
			})
		})
	}
}

// TestIdleTimeSurvivesRestart: an orderly restart keeps the time that has passed since the last log entry.
func TestIdleTimeSurvivesRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		keep := shard.DefaultRetention
		keep.History = 30 * time.Second
		c, cl := startOneShard(t, Config{Nodes: 1, Retention: keep})
		defer c.Close()
		first := put(t, cl, "key", "first")
		time.Sleep(time.Second)
		put(t, cl, "key", "second")
		restart := func() {
			time.Sleep(20 * time.Second)
			c.StopNode("n1")
			c.StartNode("n1")
			c.WaitReady(recoverTimeout, "n1")
		}

		restart()
		lease := grantLease(t, cl, time.Hour)
		restart()
		if left := leaseTimeLeft(t, cl, lease); left > time.Hour-19*time.Second {
			t.Errorf("20 s after its grant, a lease of an hour has %v left", left)
		}

		put(t, cl, "key", "third")
		if _, err := cl.Get(timeoutContext(t, recoverTimeout), "key", client.AtRevision(first)); !errors.Is(err, client.ErrCompacted) {
			t.Errorf("read of a version that was replaced 40 s ago: got %v, want ErrCompacted", err)
		}
	})
}

// TestRenewalOnFullDisk: a renewal clears a checkpoint while the disk is full.
func TestRenewalOnFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 1 << 30
		c, cl := startOneShard(t, Config{Nodes: 1, DiskSizes: map[string]int64{"n1": size}})
		defer c.Close()
		lease := grantLease(t, cl, 2*time.Minute)
		c.Occupy("n1", size-24<<20)
		time.Sleep(30 * time.Second)
		if err := putWithTimeout(cl, "key", nil, time.Second); !errors.Is(err, client.ErrOverloaded) {
			t.Fatalf("put on a full disk: got %v, want ErrOverloaded", err)
		}

		if _, err := cl.KeepAlive(timeoutContext(t, time.Second), lease); err != nil {
			t.Fatal(err)
		}
		c.Crash("n1")
		c.StartNode("n1")
		if left := leaseTimeLeft(t, cl, lease); left < 115*time.Second {
			t.Errorf("after a renewal and a crash, a lease of 2 minutes has %v left", left)
		}
	})
}

// TestRecoveryDiscardsLeaseCheckpoints: the replica that survives a loss of quorum has a checkpoint of a lease, but has
// missed the renewal after it. The lease must get its full TTL.
func TestRecoveryDiscardsLeaseCheckpoints(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, cl := startOneShard(t, Config{})
		defer c.Close()
		lease := grantLease(t, cl, 2*time.Minute)
		time.Sleep(30 * time.Second)

		survivor := c.NamesExcept(c.leaderOfShard(1))[0]
		lost := c.NamesExcept(survivor)
		c.Net.Partition([]string{survivor}, lost)
		if _, err := cl.KeepAlive(timeoutContext(t, recoverTimeout), lease); err != nil {
			t.Fatal(err)
		}
		for _, name := range lost {
			c.Crash(name)
			delete(c.peers, name)
		}
		c.Net.Heal()
		time.Sleep(quietTime)

		operator := c.Connect("operator", client.Config{})
		plan, err := operator.Admin().PlanRecovery(timeoutContext(t, recoverTimeout))
		if err != nil {
			t.Fatal(err)
		}
		began := time.Now()
		if err := operator.Admin().Recover(timeoutContext(t, recoverTimeout), plan); err != nil {
			t.Fatal(err)
		}
		left := leaseTimeLeft(t, operator, lease)
		if want := 2*time.Minute - time.Since(began) - time.Second; left < want {
			t.Errorf("after the recovery, the lease has %v left, want at least %v", left, want)
		}
	})
}
