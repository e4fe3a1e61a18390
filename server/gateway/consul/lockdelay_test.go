package consul

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

func (g *simGateway) createSession(body string) string {
	var s struct{ ID string }
	if err := json.Unmarshal([]byte(g.put("session/create", body)), &s); err != nil {
		g.t.Error(err)
	}
	return s.ID
}

// createHolders returns sessions that each hold the key with the session's ID as its name.
func (g *simGateway) createHolders(n int, body string) (ids []string) {
	for range n {
		id := g.createSession(body)
		g.put("kv/"+id+"?acquire="+id, "")
		ids = append(ids, id)
	}
	return ids
}

// wantLockDelays waits until each holder has lost its lock, and checks how long a rival then has to wait.
func (g *simGateway) wantLockDelays(holders []string, longest time.Duration) {
	const poll = 500 * time.Millisecond
	rival := g.createSession("{}")

	var wg sync.WaitGroup
	for _, id := range holders {
		wg.Go(func() {
			for start := time.Now(); g.shows("session/info/"+id, id); time.Sleep(poll) {
				if time.Since(start) > time.Hour {
					g.t.Errorf("session %s still exists after an hour, want it invalidated", id)
					return
				}
			}

			lost := time.Now()
			for g.put("kv/"+id+"?acquire="+rival, "") != "true" && time.Since(lost) < 2*longest {
				time.Sleep(poll)
			}
			if got := time.Since(lost); got < defaultLockDelay-2*poll || got > longest+2*poll {
				g.t.Errorf("got a lock delay of %v, want %v to %v", got, defaultLockDelay, longest)
			}
		})
	}
	wg.Wait()
}

// TestLockDelayAfterInterruptedDestroy: the lock delay starts when the session ends, at whichever step its destruction is
// interrupted.
func TestLockDelayAfterInterruptedDestroy(t *testing.T) {
	for _, fault := range []string{"disconnect", "crash"} {
		t.Run(fault, func(t *testing.T) {
			withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
				holders := c.follower.createHolders(15, `{"TTL":"15s"}`)
				ctx, disconnect := context.WithCancel(t.Context())
				var requests sync.WaitGroup
				defer requests.Wait()
				for _, id := range holders {
					requests.Go(func() { c.follower.request(ctx, http.MethodPut, "session/destroy/"+id, "") })
					time.Sleep(4 * time.Millisecond)
				}

				if fault == "crash" {
					c.Net.Partition([]string{c.follower.Name()}, c.NamesExcept(c.follower.Name()))
					c.Crash(c.follower.Name())
				}
				disconnect()
				c.leader.wantLockDelays(holders, defaultLockDelay)
			})
		})
	}
}

// TestLockDelayAfterSlowRenewal: a stall during a session's last renewal does not shorten its lock delay.
func TestLockDelayAfterSlowRenewal(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(_ *testing.T, c *simCluster) {
		const stall = 3 * time.Second
		var measurements sync.WaitGroup
		defer measurements.Wait()
		for step := range 6 {
			holders := c.follower.createHolders(1, `{"TTL":"5s"}`)
			measurements.Go(func() { c.leader.wantLockDelays(holders, defaultLockDelay+stall) })
			measurements.Go(func() { c.follower.put("session/renew/"+holders[0], "") })

			time.Sleep(time.Duration(2*step+1) * time.Millisecond)
			c.Net.Block(c.follower.Name(), c.leader.Name())
			time.Sleep(stall)
			c.Net.Heal()
			time.Sleep(2 * time.Second)
		}
	})
}

// TestLockDelayAfterSlowGrant: a new session has its full lock delay, even if its own lease is granted long after the other.
func TestLockDelayAfterSlowGrant(t *testing.T) {
	withSimCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *simCluster) {
		const ttl = 10 * time.Second
		request := &call{Server: c.leader.server, ctx: t.Context(), client: c.Connect("app", client.Config{})}
		grant := func(ttl time.Duration) uint64 {
			lease, err := request.client.Grant(t.Context(), ttl, client.ForLock(string(request.keyLayout)))
			if err != nil {
				t.Fatal(err)
			}
			return lease
		}

		s := &storedSession{session: session{ID: newUUID()}, Delay: grant(ttl + defaultLockDelay)}
		time.Sleep(5 * time.Second)
		s.lease = grant(ttl)
		if err := request.storeSession(s); err != nil {
			t.Fatal(err)
		}

		c.leader.put("kv/"+s.ID+"?acquire="+s.ID, "")
		c.leader.wantLockDelays([]string{s.ID}, defaultLockDelay)
	})
}

// TestLockDelayAfterLeaderCrash: a failover never shortens a lock delay, and extends it by no more than it can extend a
// lease: half of the TTL, plus 5 s.
func TestLockDelayAfterLeaderCrash(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(_ *testing.T, c *simCluster) {
		const ttl = 30 * time.Second
		holders := c.follower.createHolders(10, fmt.Sprintf(`{"TTL":"%v"}`, ttl))
		for _, id := range holders {
			time.Sleep(5 * time.Second)
			c.follower.put("session/renew/"+id, "")
		}

		c.Crash(c.leader.Name())
		c.follower.wantLockDelays(holders, defaultLockDelay+(2*ttl+defaultLockDelay)/2+5*time.Second)
	})
}

// TestExecutedDestroyIsNotRejected: "No cluster leader" means that a session was not destroyed, at whichever step the node is
// partitioned.
func TestExecutedDestroyIsNotRejected(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		var requests sync.WaitGroup
		for _, id := range c.follower.createHolders(80, "{}") {
			requests.Go(func() {
				w := c.follower.request(t.Context(), http.MethodPut, "session/destroy/"+id, "")
				if strings.HasPrefix(w.Body.String(), "No cluster leader") && !c.leader.shows("session/info/"+id, id) {
					t.Errorf("got %q for a destroyed session, want an unknown outcome", w.Body)
				}
			})
			time.Sleep(time.Millisecond)
		}

		c.Net.Partition([]string{c.follower.Name()}, c.NamesExcept(c.follower.Name()))
		requests.Wait()
		c.Net.Heal()
	})
}

// TestNullLockDelay: as in Consul, null selects the default lock delay.
func TestNullLockDelay(t *testing.T) {
	withSimCluster(t, sim.Config{Nodes: 1}, func(_ *testing.T, c *simCluster) {
		holders := c.leader.createHolders(1, `{"TTL":"1s","LockDelay":null}`)
		c.leader.wantLockDelays(holders, defaultLockDelay)
	})
}
