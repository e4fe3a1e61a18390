package sim

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/check"
)

// heldLock is the lock "job", which another client holds when a test begins.
type heldLock struct {
	t       *testing.T
	cluster *Cluster
	client  *client.Client
	token   uint64
}

func holdLock(t *testing.T, c *Cluster, cl *client.Client) heldLock {
	holder, err := cl.AcquireLock(t.Context(), "job", client.LockRequest{TTL: time.Hour})
	noError(t, err)
	return heldLock{t: t, cluster: c, client: cl, token: holder.Token}
}

func withHeldLock(t *testing.T, name string, test func(t *testing.T, l heldLock)) {
	t.Run(name, func(t *testing.T) {
		withEachKindOfKey(t, func(t *testing.T, useKeys func(*Cluster)) {
			withSettledCluster(t, Config{Nodes: 3, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
				useKeys(c)
				test(t, holdLock(t, c, cl))
			})
		})
	})
}

func (l heldLock) release() { noError(l.t, l.client.ReleaseLock(l.t.Context(), "job", l.token)) }

func (l heldLock) newLease() string {
	return keyedRequest{line: "POST leases?ttl=1h&lock=job"}.want(l.t, l.cluster, "n1", http.StatusOK).field("lease")
}

// abandon starts a wait, and disconnects after a second.
func (l heldLock) abandon(req keyedRequest) {
	l.t.Helper()
	if resp, err := req.send(timeoutContext(l.t, time.Second), l.cluster, "n1"); err == nil {
		l.t.Fatalf("got %v, want to wait", resp)
	}
}

// wantTickets checks the number of holders and waiters.
func (l heldLock) wantTickets(want int) {
	l.t.Helper()
	state, err := l.client.LockState(l.t.Context(), "job")
	noError(l.t, err)
	if len(state.Queue) != want {
		l.t.Fatalf("got the tickets %+v, want %d", state.Queue, want)
	}
}

// TestKeyedGrantIsNotReplayedOnceGone: a retry never reports a lock that has expired or was released, whatever its wait.
func TestKeyedGrantIsNotReplayedOnceGone(t *testing.T) {
	for _, waited := range []bool{false, true} {
		acquire := func(l heldLock, req keyedRequest) keyedResponse {
			if waited {
				time.AfterFunc(time.Second, l.release)
			} else {
				l.release()
			}
			req.line += "&wait=20s"
			return req.want(l.t, l.cluster, "n1", http.StatusOK)
		}
		wantReplays := func(l heldLock, req keyedRequest, status int) {
			for _, wait := range []string{"&wait=0", "&wait=20s"} {
				keyedRequest{key: req.key, line: req.line + wait}.want(l.t, l.cluster, "n2", status)
			}
		}

		withHeldLock(t, fmt.Sprint("expired, waited=", waited), func(_ *testing.T, l heldLock) {
			req := keyedRequest{key: "k", line: "POST locks/job?ttl=2s"}
			acquire(l, req)
			wantReplays(l, req, http.StatusOK)
			time.Sleep(5 * time.Second)
			wantReplays(l, req, http.StatusNotFound)
		})
		withHeldLock(t, fmt.Sprint("released, waited=", waited), func(t *testing.T, l heldLock) {
			req := keyedRequest{key: "k", line: "POST locks/job?lease=" + l.newLease()}
			acquire(l, req)
			_, err := l.client.ForceReleaseLock(t.Context(), "job", 0 /* token */)
			noError(t, err)
			wantReplays(l, req, http.StatusConflict)
			l.wantTickets(0)
		})
	}
}

// TestKeyedGrantExpiresInTransit: even the first run does not report a lock that expired while its node was cut off from the leader.
func TestKeyedGrantExpiresInTransit(t *testing.T) {
	const latency = 10 * time.Millisecond
	withSettledCluster(t, Config{Shards: 1, Latency: latency}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		leader := m.Leaders[1]
		gateway := slices.DeleteFunc(c.Names(), func(name string) bool { return name == leader })[0]

		// The outage begins at each step of the request in turn, first without and then with a concurrent run on the leader.
		const steps = 16
		expired := 0
		for i := range 2 * steps {
			step := i % steps
			name := fmt.Sprint("job", i)
			req := keyedRequest{key: name, line: "POST locks/" + name + "?ttl=1s"}
			if i >= steps {
				time.AfterFunc(time.Second, func() { _, _ = req.send(t.Context(), c, leader) })
			}
			keyedRequest{line: "PUT keys/connected"}.want(t, c, gateway, http.StatusOK)
			time.AfterFunc(time.Duration(step)*latency, func() { c.Net.Block(leader, gateway) })
			time.AfterFunc(4*time.Second, c.Net.Heal)
			resp, err := req.send(t.Context(), c, gateway)
			noError(t, err)
			state, err := cl.LockState(t.Context(), name)
			noError(t, err)

			if len(state.Queue) == 0 {
				expired++
				if resp.status != http.StatusNotFound {
					t.Errorf("step %d: got %v for an expired lock, want status 404", step, resp)
				}
			}
			time.Sleep(10 * time.Second)
		}
		if expired == 0 {
			t.Error("got no lock that expired during the outage, want at least one")
		}
	})
}

// TestLateKeyedGrantIsRenewed: a grant is delayed, but not for so long that the gateway repeats its request. The holder still has
// most of the TTL for its first renewal.
func TestLateKeyedGrantIsRenewed(t *testing.T) {
	const latency = 10 * time.Millisecond
	withSettledCluster(t, Config{Shards: 1, Latency: latency}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		leader := m.Leaders[1]
		gateway := c.NamesExcept(leader)[0]
		for step := range 16 {
			name := fmt.Sprint("job", step)
			keyedRequest{line: "PUT keys/connected"}.want(t, c, gateway, http.StatusOK)
			time.AfterFunc(time.Duration(step)*latency, func() {
				c.Net.Block(leader, gateway)
				time.AfterFunc(420*time.Millisecond, c.Net.Heal)
			})
			keyedRequest{key: name, line: "POST locks/" + name + "?ttl=1s"}.want(t, c, gateway, http.StatusOK)

			time.Sleep(700 * time.Millisecond)
			if state, err := cl.LockState(t.Context(), name); err != nil || len(state.Queue) == 0 {
				t.Errorf("step %d: the lock has expired early, or its state is unknown: %v", step, err)
			}
			time.Sleep(10 * time.Second)
		}
	})
}

// TestKeyedWaitAbandoned: the ticket of a client that has left is withdrawn, but not under a retry that has reported the grant.
func TestKeyedWaitAbandoned(t *testing.T) {
	const settle = 3 * time.Second // the grace period for a retry, and the withdrawal
	req := keyedRequest{key: "k", line: "POST locks/job?ttl=1h&wait=10s"}

	withHeldLock(t, "wait ends", func(_ *testing.T, l heldLock) {
		l.abandon(req)
		time.Sleep(9 * time.Second)
		l.wantTickets(2)
		time.Sleep(settle)
		l.wantTickets(1)
	})
	withHeldLock(t, "lock is granted", func(t *testing.T, l heldLock) {
		l.abandon(req)
		l.release()
		time.Sleep(settle)
		l.wantTickets(0)
		req.want(t, l.cluster, "n2", http.StatusConflict)
	})
	withHeldLock(t, "retry is granted", func(t *testing.T, l heldLock) {
		l.abandon(req)
		time.AfterFunc(5*time.Second, l.release)
		token := req.want(t, l.cluster, "n2", http.StatusOK).field("token")
		time.Sleep(time.Minute)
		keyedRequest{line: "PUT keys/a?fence=job=" + token}.want(t, l.cluster, "n1", http.StatusOK)
	})
	withHeldLock(t, "lease is not renewed", func(_ *testing.T, l heldLock) {
		l.abandon(keyedRequest{key: "k", line: "POST locks/job?ttl=2s&wait=1m"})
		time.Sleep(settle)
		l.wantTickets(1)
	})
	withHeldLock(t, "at any step", func(t *testing.T, l heldLock) {
		for after := time.Duration(0); after < 30*time.Millisecond; after += 250 * time.Microsecond {
			_, _ = keyedRequest{key: after.String(), line: req.line}.send(timeoutContext(t, after), l.cluster, "n1")
		}
		time.Sleep(10*time.Second + settle)
		l.wantTickets(1)
	})
}

// TestKeyedWaitResumedWithNewKey: a timeout withdraws the attempts of all keys, but an old key never releases a newer one's grant.
func TestKeyedWaitResumedWithNewKey(t *testing.T) {
	withHeldLock(t, "timeout", func(t *testing.T, l heldLock) {
		line := "POST locks/job?owner=me&lease=" + l.newLease()
		l.abandon(keyedRequest{key: "1", line: line + "&wait=1m"})
		l.cluster.Crash("n1")
		keyedRequest{key: "2", line: line + "&wait=10s"}.want(t, l.cluster, "n2", http.StatusConflict)
		l.wantTickets(1)
	})
	withHeldLock(t, "grant", func(t *testing.T, l heldLock) {
		line := "POST locks/job?owner=me&lease=" + l.newLease()
		l.abandon(keyedRequest{key: "1", line: line + "&wait=1m"})
		old := keyedRequest{key: "2", line: line + "&wait=2s"}
		l.abandon(old)
		time.AfterFunc(10*time.Second, l.release)
		token := keyedRequest{key: "3", line: line + "&wait=1m"}.want(t, l.cluster, "n2", http.StatusOK).field("token")

		time.Sleep(10 * time.Second)
		old.want(t, l.cluster, "n3", http.StatusConflict)
		keyedRequest{line: "PUT keys/a?fence=job=" + token}.want(t, l.cluster, "n1", http.StatusOK)
	})
}

// TestLockWaitWithRevokedCertificate: a waiter whose certificate is revoked is denied, and its ticket is withdrawn.
func TestLockWaitWithRevokedCertificate(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		addGatewayUser(t, admin, "app", "admin")
		authority, err := ca.LoadClusterKey(cfg.ClusterKeyFile)
		noError(t, err)
		files, err := authority.IssueUser("app", time.Now().Add(bubbleClockOffset))
		noError(t, err)
		certificate, err := tls.X509KeyPair(files.Certificate, files.Key)
		noError(t, err)
		keyedRequest{certificate: &certificate, line: "GET locks/job"}.want(t, c, "n1", http.StatusOK)

		l := holdLock(t, c, admin)
		waits := make(chan keyedResponse, 2)
		for _, key := range []string{"", "k"} {
			go func() {
				resp, _ := keyedRequest{key: key, certificate: &certificate, line: "POST locks/job?ttl=1h&wait=1m"}.send(t.Context(), c, "n1")
				waits <- resp
			}()
		}
		time.Sleep(10 * time.Second)
		l.wantTickets(3)

		_, err = admin.Admin().UpdateUser(t.Context(), client.UserChange{Name: "app", RefuseOldCertificates: true})
		noError(t, err)
		l.release()
		for _, resp := range []keyedResponse{<-waits, <-waits} {
			if resp.status != http.StatusForbidden {
				t.Errorf("got %v, want status 403", resp)
			}
		}
		l.wantTickets(0)
	})
}

// splitQuorums returns two nodes whose loss takes the quorum of one shard, but not of another, and a node that remains.
func splitQuorums(t *testing.T, c *Cluster, m *client.Map) (victims []string, healthy uint32, survivor string) {
	for _, lost := range m.Shards {
		for _, kept := range m.Shards {
			pair := lost.Replicas[:2]
			hasBoth := slices.Contains(kept.Replicas, pair[0]) && slices.Contains(kept.Replicas, pair[1])
			if lost.ID != 0 && kept.ID != 0 && !hasBoth {
				victims = pair
				healthy = kept.ID
			}
		}
	}
	if victims == nil {
		t.Fatal("all shards are on the same nodes")
	}
	return victims, healthy, slices.DeleteFunc(c.Names(), func(name string) bool { return slices.Contains(victims, name) })[0]
}

// TestKeyedRenewalNeedsOneShard: leases and messages can be renewed with any key while another shard has no quorum.
func TestKeyedRenewalNeedsOneShard(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 6, Shards: 4}, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		victims, healthy, node := splitQuorums(t, c, m)
		send := func(line string) keyedResponse { return keyedRequest{line: line}.want(t, c, node, http.StatusOK) }

		name := check.KeyPerShard(m, "job")[healthy]
		if got, want := slot.Of([]byte(concurrency.QueuePrefix(name))), slot.Of([]byte(name)); got != want {
			t.Fatalf("the queue is in slot %d, want the lock's slot %d", got, want)
		}
		lease := send("POST locks/" + name + "?ttl=1h").field("lease")
		send("POST queues/" + name + " message")
		id := send("POST queues/" + name + "/pop?visibility=1h").field("id")
		c.Crash(victims[0])
		c.Crash(victims[1])
		time.Sleep(10 * time.Second)

		for i := range 30 {
			for _, line := range []string{"POST leases/" + lease, "POST queues/" + name + "/" + id + "/renew?visibility=1h"} {
				keyedRequest{key: fmt.Sprint(i, line), line: line}.want(t, c, node, http.StatusOK)
			}
		}
	})
}

// TestIdempotencyKeyShares: a user who floods the cluster with keys is throttled, and the keys of other users keep working.
func TestIdempotencyKeyShares(t *testing.T) {
	const records = 192
	for name, flood := range map[string]struct {
		shards   int
		roles    []string
		line     string
		restarts int
	}{
		"denied writes":             {shards: 1, line: "PUT keys/a?timeout=50ms"},
		"puts to one shard":         {shards: 4, roles: []string{"admin"}, line: "PUT keys/a?timeout=50ms"},
		"transactions in one shard": {shards: 4, roles: []string{"admin"}, line: `POST txn?timeout=50ms {"then":[{"put":{"key":"a","text":""}}]}`},
		"leases in one shard":       {shards: 4, roles: []string{"admin"}, line: "POST leases?timeout=50ms&ttl=1m&lock=a"},
		"new leaders":               {shards: 1, roles: []string{"admin"}, line: "PUT keys/a?timeout=50ms", restarts: 2},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{Nodes: 1, Shards: flood.shards, Retention: shard.DefaultRetention, ClusterKeyFile: gatewayClusterKey(t)}
			cfg.Retention.DedupeRecords = records
			withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
				admin := c.EnableAccessControl(t.Context())
				flooder := addGatewayUser(t, admin, "flooder", flood.roles...).Token
				app := addGatewayUser(t, admin, "app", "admin").Token
				increment := keyedRequest{key: "first", token: app, line: "POST keys/a-counter?add=1&timeout=1s"}
				increment.wantNumber(t, c, "1")

				sendFlood := func(prefix string) {
					throttled := false
					for i := range records {
						req := keyedRequest{key: fmt.Sprint(prefix, i), token: flooder, line: flood.line}
						if resp, _ := req.send(t.Context(), c, "n1"); strings.Contains(resp.body, "flooder has used its share") {
							throttled = true
						}
					}
					if !throttled {
						t.Error("the flooder was not throttled")
					}
				}
				sendFlood("a")
				for restart := range flood.restarts {
					c.Crash("n1")
					c.StartNode("n1")
					c.WaitReady(time.Minute, "n1")
					sendFlood(fmt.Sprint(restart, "/"))
				}

				increment.wantNumber(t, c, "1")
				for i := range 2*flood.shards - 1 {
					keyedRequest{key: fmt.Sprint(i), token: app, line: fmt.Sprint("PUT keys/", i, "?timeout=1s")}.want(t, c, "n1", http.StatusOK)
				}

				// The flooder's share returns.
				time.Sleep(70 * time.Second)
				resp, err := keyedRequest{key: "later", token: flooder, line: flood.line}.send(t.Context(), c, "n1")
				noError(t, err)
				if resp.status >= http.StatusInternalServerError {
					t.Errorf("after a minute: got %v, want the flooder to be admitted", resp)
				}
			})
		})
	}
}

// TestIdempotencyKeySharesOverLeaders: many leader changes within a minute do not let one user fill the table.
func TestIdempotencyKeySharesOverLeaders(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, Retention: shard.DefaultRetention, ClusterKeyFile: gatewayClusterKey(t)}
	cfg.Retention.DedupeRecords = 1024
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		flooder := addGatewayUser(t, admin, "flooder", "admin").Token
		app := addGatewayUser(t, admin, "app", "admin").Token

		for leader := range 20 {
			for i := range cfg.Retention.DedupeRecords {
				req := keyedRequest{key: fmt.Sprint(leader, "/", i), token: flooder, line: "PUT keys/a?timeout=200ms"}
				if resp, _ := req.send(t.Context(), c, "n1"); resp.status != http.StatusOK {
					break
				}
			}
			keyedRequest{key: fmt.Sprint(leader), token: app, line: "POST keys/n?add=1&timeout=1s"}.wantNumber(t, c, fmt.Sprint(leader+1))

			c.Crash("n1")
			c.StartNode("n1")
			c.WaitReady(time.Minute, "n1")
		}
	})
}

// TestIdempotencyKeySharesAfterMove: a user gets no second share in the shard to which its records have moved.
func TestIdempotencyKeySharesAfterMove(t *testing.T) {
	const records = 128
	cfg := Config{Nodes: 1, Shards: 2, Retention: shard.DefaultRetention, ClusterKeyFile: gatewayClusterKey(t)}
	cfg.Retention.DedupeRecords = records
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		flooder := addGatewayUser(t, admin, "flooder", "admin").Token
		app := addGatewayUser(t, admin, "app", "admin").Token
		key := check.KeyPerShard(m, "key")[1]
		flood := func(prefix string, count int) {
			for i := range count {
				_, err := keyedRequest{key: fmt.Sprint(prefix, i), token: flooder, line: "PUT keys/" + key + "?timeout=50ms"}.send(t.Context(), c, "n1")
				noError(t, err)
			}
		}

		flood("before", records/3)
		_, _, err := admin.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Remove: []uint32{1}}, false)
		noError(t, err)
		noError(t, check.AwaitShards(timeoutContext(t, moveTimeout), admin, 2))
		flood("after", records)
		keyedRequest{key: "k", token: app, line: "POST keys/n?add=1&timeout=1s"}.wantNumber(t, c, "1")
	})
}

// TestNewClientsDuringKeyFlood: a new client's put is admitted even if its user has no share left. Keys that a slot move has
// merged leave a share for the first lease of another user's client.
func TestNewClientsDuringKeyFlood(t *testing.T) {
	const records = 128
	cfg := Config{Nodes: 1, Shards: 2, Retention: shard.DefaultRetention, ClusterKeyFile: gatewayClusterKey(t)}
	cfg.Retention.DedupeRecords = records
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		flooder := c.Connect("flooder", client.Config{Token: addGatewayUser(t, admin, "flooder", "admin").Token})
		neighbor := c.Connect("neighbor", client.Config{Token: addGatewayUser(t, admin, "neighbor", "admin").Token})

		keys := check.KeyPerShard(m, "key")
		for i := range records {
			ctx := timeoutContext(t, 50*time.Millisecond)
			if req, err := flooder.Internal().ClaimIdempotencyKey(ctx, fmt.Sprint(i), 0 /* fingerprint */); err == nil {
				_, _ = flooder.Put(req.Bind(ctx), keys[uint32(1+i%2)], nil) // the last ones are throttled
			}
		}
		if _, err := flooder.Put(timeoutContext(t, time.Second), keys[1], nil); err != nil {
			t.Errorf("the flooder's put without a key: %v", err)
		}

		_, _, err := admin.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Remove: []uint32{1}}, false)
		noError(t, err)
		noError(t, check.AwaitShards(timeoutContext(t, moveTimeout), admin, 2))
		if _, err := neighbor.Grant(timeoutContext(t, time.Second), time.Minute); err != nil {
			t.Errorf("another user's lease after the move: %v", err)
		}
	})
}
