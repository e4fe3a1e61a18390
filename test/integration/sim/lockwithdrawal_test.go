package sim

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
)

const withdrawalLatency = 10 * time.Millisecond

// remoteGateway is a cluster whose only shard is led by another node than the gateway.
type remoteGateway struct {
	*Cluster
	t               *testing.T
	cl              *client.Client
	leader, gateway string
	issuesKeys      bool
}

// withRemoteGateway runs a test with each kind of key, on a shard that keeps its records as briefly as a busy one.
func withRemoteGateway(t *testing.T, test func(g remoteGateway)) {
	for name, issuesKeys := range map[string]bool{"arbitrary": false, "issued": true} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{Shards: 1, Latency: withdrawalLatency, Retention: shard.DefaultRetention}
			cfg.Retention.Dedupe = 2 * time.Minute
			withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
				test(remoteGateway{c, t, cl, m.Leaders[1], c.NamesExcept(m.Leaders[1])[0], issuesKeys})
			})
		})
	}
}

func (g remoteGateway) newRequest(line string) keyedRequest {
	if g.issuesKeys {
		return keyedRequest{key: issueKey(g.t, g.Cluster, ""), line: line}
	}
	return keyedRequest{key: fmt.Sprint(time.Now().UnixNano()), line: line}
}

// contend takes a lock. It returns its release, and a reentrant request for it.
func (g remoteGateway) contend(name string) (release func(), line string) {
	grant, err := g.cl.AcquireLock(g.t.Context(), name, client.LockRequest{TTL: time.Hour})
	noError(g.t, err)
	lease := keyedRequest{line: "POST leases?ttl=1h&lock=" + name}.want(g.t, g.Cluster, g.leader, http.StatusOK).field("lease")
	return func() { noError(g.t, g.cl.ReleaseLock(g.t.Context(), name, grant.Token)) }, "POST locks/" + name + "?owner=me&lease=" + lease
}

func (g remoteGateway) abandon(req keyedRequest) {
	_, _ = req.send(timeoutContext(g.t, time.Second), g.Cluster, g.gateway)
}

func (g remoteGateway) tickets(name string) int {
	state, err := g.cl.LockState(g.t.Context(), name)
	noError(g.t, err)
	return len(state.Queue)
}

// age lets the shard's records grow older.
func (g remoteGateway) age(d time.Duration) {
	for range d / (10 * time.Second) {
		put(g.t, g.cl, "tick", "")
		time.Sleep(10 * time.Second)
	}
}

// TestLateWithdrawal: a run stalls at any step of its withdrawal from a ticket that abandoned attempts share. Whether or not its caller
// retries it, the grant that the caller gets next lasts.
func TestLateWithdrawal(t *testing.T) {
	withRemoteGateway(t, func(g remoteGateway) {
		for step := 14; step < 50; step += 2 {
			for _, retries := range []bool{false, true} {
				name := fmt.Sprint("job", step, "-", retries)
				release, line := g.contend(name)
				g.abandon(g.newRequest(line + "&wait=1m"))
				g.abandon(g.newRequest(line + "&wait=1m"))

				stalled := g.newRequest(line + "&wait=2s")
				ctx, disconnect := context.WithCancel(g.t.Context())
				go func() { _, _ = stalled.send(ctx, g.Cluster, g.gateway) }()
				time.Sleep(2*time.Second + time.Duration(step)*withdrawalLatency)
				g.Net.Block(g.leader, g.gateway)
				time.Sleep(200 * time.Millisecond)
				if !retries {
					disconnect()
				}
				release()

				var resp keyedResponse
				next := g.newRequest(line + "&wait=1m")
				if retries {
					var offered string
					retry := stalled
					retry.isRetry = true
					resp, offered, _ = retry.exchange(g.t.Context(), g.Cluster, g.leader)
					next.key = cmp.Or(offered, next.key)
				}
				if resp.status != http.StatusOK {
					resp = next.want(g.t, g.Cluster, g.leader, http.StatusOK)
				}
				g.Net.Heal()
				time.Sleep(10 * time.Second)
				disconnect()
				if g.tickets(name) == 0 {
					g.t.Errorf("%s was reported as %v, and is now free", name, resp)
				}
			}
		}
	})
}

// TestWithdrawalAfterExpiredDecision: a disconnected run outlives the record of the grant that its retry has reported.
func TestWithdrawalAfterExpiredDecision(t *testing.T) {
	withRemoteGateway(t, func(g remoteGateway) {
		release, _ := g.contend("job")
		req := g.newRequest("POST locks/job?ttl=1h&wait=4m")
		g.abandon(req)
		g.Net.Partition([]string{g.gateway}, g.NamesExcept(g.gateway))
		release()
		req.isRetry = true
		resp := req.want(g.t, g.Cluster, g.leader, http.StatusOK)

		g.age(200 * time.Second)
		g.Net.Heal()
		g.age(2 * time.Minute)
		if g.tickets("job") != 1 {
			g.t.Errorf("the lock was reported as %v, and is now free", resp)
		}
	})
}

// TestWithdrawalAfterDecisionOnBusyShard: waiters lose their node, repeat their requests on another one, and get their locks. They still
// hold them when the first node returns, although a busy shard has dropped its memos after 75 s, and the shard of the locks has not.
func TestWithdrawalAfterDecisionOnBusyShard(t *testing.T) {
	withEachKindOfKey(t, func(t *testing.T, useKeys func(*Cluster)) {
		cfg := Config{Shards: 2, SyncDelay: 2 * time.Millisecond, Retention: shard.DefaultRetention}
		cfg.Retention.DedupeRecords = 160 // the default takes about 3,000 records per second
		withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
			useKeys(c)
			var load routines
			load.begin(t.Context())
			defer load.stop()
			load.run(func(ctx context.Context) { addDedupeRecords(ctx, c, "n2", tagOnShard(m, 2)) })

			locks, leases := make([]string, 10), make([]string, 10)
			wait := func(i int) keyedRequest {
				return keyedRequest{key: fmt.Sprint("uuid-", i), line: "POST locks/" + locks[i] + "?ttl=30s&wait=4m"}
			}
			var holders []client.LockGrant
			firstTry, giveUp := context.WithCancel(t.Context())
			defer giveUp()
			for i := range locks {
				locks[i] = fmt.Sprint(tagOnShard(m, 1), i)
				holder, err := cl.AcquireLock(t.Context(), locks[i], client.LockRequest{TTL: time.Minute})
				noError(t, err)
				holders = append(holders, holder)
				load.run(func(context.Context) { _, _ = wait(i).send(firstTry, c, "n1") })
			}
			time.Sleep(time.Second)
			c.Net.Partition([]string{"n1"}, []string{"n2", "n3"})
			time.Sleep(5 * time.Second)
			giveUp()

			var granted sync.WaitGroup
			for i, lock := range locks {
				granted.Go(func() {
					retry := wait(i)
					retry.isRetry = true
					resp, _ := retry.send(t.Context(), c, "n2") // the first renewal checks it
					leases[i] = resp.field("lease")
				})
				time.Sleep(200 * time.Millisecond)
				keyedRequest{line: fmt.Sprint("DELETE locks/", lock, "?token=", holders[i].Token)}.want(t, c, "n2", http.StatusOK)
			}
			granted.Wait()

			for second := 0; second < 120; second += 10 {
				if second == 100 {
					c.Net.Heal()
				}
				for i, lease := range leases {
					resp, err := keyedRequest{line: "POST leases/" + lease}.send(t.Context(), c, "n2")
					if lease == "" || resp.status != http.StatusOK {
						t.Fatalf("%s can be granted again after %d s: the renewal of lease %q got %v and %v", locks[i], second, lease, resp, err)
					}
				}
				time.Sleep(10 * time.Second)
			}
			for _, lock := range locks {
				if resp, _ := (keyedRequest{line: "POST locks/" + lock + "?ttl=5s"}).send(t.Context(), c, "n3"); resp.status != http.StatusConflict {
					t.Errorf("%s was granted again, although its holder has kept renewing it: got %v, want status 409", lock, resp)
				}
			}
		})
	})
}

// addDedupeRecords adds two records per second to the shard of a key, as new clients and new idempotency keys do.
func addDedupeRecords(ctx context.Context, c *Cluster, node, key string) {
	for sleepFor(ctx, 500*time.Millisecond) {
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		issued, _ := keyedRequest{line: "POST idempotency-keys"}.send(attempt, c, node)
		_, _, _ = keyedRequest{key: issued.field("key"), line: "PUT keys/" + key}.exchange(attempt, c, node)
		cancel()
	}
}

// TestWithdrawalWithExpiredKey: a reentrant wait that outlasts its key leaves no ticket behind.
func TestWithdrawalWithExpiredKey(t *testing.T) {
	withRemoteGateway(t, func(g remoteGateway) {
		_, line := g.contend("job")
		req := g.newRequest(line + "&wait=200s")
		done := make(chan keyedResponse, 1)
		go func() {
			resp, _ := req.send(g.t.Context(), g.Cluster, g.gateway)
			done <- resp
		}()
		g.age(220 * time.Second)
		if resp, tickets := <-done, g.tickets("job"); resp.status != http.StatusConflict || tickets != 1 {
			g.t.Errorf("got %v and %d tickets, want status 409 and only the holder", resp, tickets)
		}
	})
}
