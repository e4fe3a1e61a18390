package sim

import (
	"crypto/tls"
	"fmt"
	"math"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/issuedkey"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/test/harness/check"
)

const incrementLine = "POST keys/n?add=1"

func issueKey(t *testing.T, c *Cluster, token string) string {
	t.Helper()
	return keyedRequest{token: token, line: "POST idempotency-keys"}.want(t, c, "n1", http.StatusOK).field("key")
}

// wantNextKey sends a request, and returns the key that its response offers.
func (r keyedRequest) wantNextKey(t *testing.T, c *Cluster, node string, status int) string {
	t.Helper()
	resp, next, err := r.exchange(timeoutContext(t, time.Minute), c, node)
	if err != nil || resp.status != status || next == "" {
		t.Fatalf("%s: got %v, the next key %q and error %v, want status %d and a key", r.line, resp, next, err, status)
	}
	return next
}

func (r keyedRequest) wantReason(t *testing.T, c *Cluster, status int, reason string) {
	t.Helper()
	if resp := r.want(t, c, "n1", status); !strings.Contains(resp.body, `"`+reason+`"`) {
		t.Errorf("%s: got %v, want the reason %s", r.line, resp, reason)
	}
}

func wantCounter(t *testing.T, cl *client.Client, want string) {
	t.Helper()
	if kv, err := cl.Get(t.Context(), "n"); err != nil || string(kv.Value) != want {
		t.Errorf("got the counter %q and error %v, want %s", kv.Value, err, want)
	}
}

// TestIssuedKeysLeaveNoRecords: each final response offers a key, whose use takes one command and drops the previous record.
func TestIssuedKeysLeaveNoRecords(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		holdLock(t, c, cl)
		put(t, cl, "text", "no number")
		commands := func() float64 { return c.Metric("n1", "kvd_fsm_commands_total", "1") }
		before, key := commands(), issueKey(t, c, "")
		first := keyedRequest{key: key, line: incrementLine}
		writes := 0
		for range 10 {
			for line, status := range map[string]int{incrementLine: 200, "POST keys/text?add=1": 409, "POST locks/job?ttl=1m": 409} {
				if writes == 0 {
					first.line = line
				}
				key = keyedRequest{key: key, line: line}.wantNextKey(t, c, "n1", status)
				writes++
			}
		}

		if got := commands() - before; got > 1.2*float64(writes) {
			t.Errorf("got %v log commands for %d writes, want about one each", got, writes)
		}
		if got := c.Metric("n1", "kvd_fsm_dedupe_records", "1"); got > 5 {
			t.Errorf("got %v records, want at most 5", got)
		}
		first.wantReason(t, c, http.StatusConflict, "request_expired")
		wantCounter(t, cl, "10")
	})
}

// TestFaultyUseOfIssuedKeys: no key yields a false success or a second write.
func TestFaultyUseOfIssuedKeys(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		// Each request that reuses a key has an outcome of its own.
		key := issueKey(t, c, "")
		for range 2 {
			keyedRequest{key: key, line: incrementLine}.wantNumber(t, c, "1")
			keyedRequest{key: key, line: "POST keys/n?add=10"}.wantNumber(t, c, "11")
		}

		// So has each of the keys that the responses to one request offer.
		req := keyedRequest{key: issueKey(t, c, ""), line: incrementLine}
		offers := []string{req.wantNextKey(t, c, "n1", http.StatusOK), req.wantNextKey(t, c, "n1", http.StatusOK)}
		keyedRequest{key: offers[0], line: incrementLine}.wantNumber(t, c, "13")
		keyedRequest{key: offers[1], line: incrementLine}.wantNumber(t, c, "14")

		forged := []string{issuedkey.Prefix, key + "A", key[:len(key)-1]}
		for i := len(issuedkey.Prefix); i < len(key); i++ {
			forged = append(forged, key[:i]+map[bool]string{true: "B", false: "A"}[key[i] == 'A']+key[i+1:])
		}
		for _, text := range forged {
			keyedRequest{key: text, line: incrementLine}.wantReason(t, c, http.StatusUnprocessableEntity, "idempotency_key_invalid")
		}

		farAhead := issuedkey.New(0, math.MaxInt64).Encode(m.ClusterID)
		keyedRequest{key: farAhead, line: incrementLine}.wantReason(t, c, http.StatusServiceUnavailable, "idempotency_key_ahead")

		// An expired key is rejected, whether or not it was used.
		unused := issueKey(t, c, "")
		for range 12 {
			put(t, cl, "{n}other", "")
			time.Sleep(time.Minute)
		}
		keyedRequest{line: "POST queues/n job"}.want(t, c, "n1", http.StatusOK)
		for _, expired := range []string{key, unused} {
			for _, line := range []string{incrementLine, "POST queues/n/pop?wait=1s", "POST locks/n?ttl=1m"} {
				keyedRequest{key: expired, line: line}.wantReason(t, c, http.StatusConflict, "request_expired")
			}
		}
		keyedRequest{key: issueKey(t, c, ""), line: incrementLine}.wantNumber(t, c, "15")
	})
}

// TestExpiredKeyOverQuota: a rejection proves nothing about an earlier attempt whose record may be gone, and the error says so.
func TestExpiredKeyOverQuota(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		req := keyedRequest{key: issueKey(t, c, ""), line: "PUT keys/full/new"}
		noError(t, errorOf(cl.Admin().SetQuota(t.Context(), client.QuotaChange{Prefix: "full/", Keys: new(uint64(1))})))
		for range 12 {
			put(t, cl, "other", "")
			time.Sleep(time.Minute)
		}
		put(t, cl, "full/old", "")
		time.Sleep(time.Minute)

		resp := req.want(t, c, "n1", http.StatusGatewayTimeout)
		for _, want := range []string{"outcome_unknown", "quota exceeded", "request expired"} {
			if !strings.Contains(resp.body, want) {
				t.Errorf("got %v, want it to say %q", resp, want)
			}
		}
	})
}

// TestIssuedKeyAheadOfClock: the rejection is not final, because a proxy's duplicate of that attempt can still be accepted.
// A client that went on with a new key would write twice.
func TestIssuedKeyAheadOfClock(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 3, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		const skew = hlc.MaxAhead + 10*time.Second
		key, _ := issuedkey.Parse(issueKey(t, c, ""), m.ClusterID)
		key.Revision += revision.FromDuration(skew)
		req := keyedRequest{key: key.Encode(m.ClusterID), line: incrementLine}
		req.wantReason(t, c, http.StatusServiceUnavailable, "idempotency_key_ahead")

		time.Sleep(skew)
		req.want(t, c, "n2", http.StatusOK)
		req.wantNumber(t, c, "1")
		wantCounter(t, cl, "1")
	})
}

// TestUnmarkedDuplicates: a proxy repeats requests without the header for retries.
func TestUnmarkedDuplicates(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 3, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		sendTwice := func(line string) (keyedRequest, keyedResponse) {
			req := keyedRequest{key: issueKey(t, c, ""), line: line}
			first := req.want(t, c, "n1", http.StatusOK)
			if second := req.want(t, c, "n2", http.StatusOK); second != first {
				t.Errorf("%s: got %v, want %v again", line, second, first)
			}
			return req, first
		}
		sendTwice("POST queues/q first")
		sendTwice("POST queues/q second")
		sendTwice("POST queues/q/pop?wait=1s") // while another message waits
		sendTwice("POST queues/q/pop?wait=1s") // and while none does
		keyedRequest{line: "POST queues/q/pop"}.want(t, c, "n3", http.StatusNoContent)

		acquire, grant := sendTwice("POST locks/l?ttl=1h&wait=1s")
		sendTwice("DELETE locks/l?token=" + grant.field("token"))
		if resp, _ := acquire.send(t.Context(), c, "n3"); resp.status == http.StatusOK {
			t.Errorf("got the released grant %v, want an error", resp)
		}
	})
}

// TestIssuedKeyNeedsOneShard: with a cold key, even waits need only the shard of their lock or queue.
func TestIssuedKeyNeedsOneShard(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 6, Shards: 4}, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		victims, healthy, node := splitQuorums(t, c, m)
		name := check.KeyPerShard(m, "job")[healthy]
		keyedRequest{line: "POST locks/" + name + "?ttl=1h"}.want(t, c, node, http.StatusOK)
		c.Crash(victims[0])
		c.Crash(victims[1])
		time.Sleep(10 * time.Second)

		book := newKeyBook(false /* isClient */)
		for i := range 10 {
			for line, status := range map[string]int{
				"PUT keys/" + name:                         http.StatusOK,
				"POST queues/" + name + "/pop?wait=10ms":   http.StatusNoContent,
				"POST locks/" + name + "?ttl=1h&wait=10ms": http.StatusConflict,
			} {
				keyedRequest{key: fmt.Sprint(i, line), line: line, book: book}.want(t, c, node, status)
			}
		}
	})
}

// TestIssuedKeyOfAnotherUser: presenting a key neither reveals nor acknowledges its owner's results.
func TestIssuedKeyOfAnotherUser(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		ann, ben := addGatewayUser(t, admin, "ann", "admin").Token, addGatewayUser(t, admin, "ben", "admin").Token
		for _, token := range []string{"", "kvd_wrong"} {
			keyedRequest{token: token, line: "POST idempotency-keys"}.want(t, c, "n1", http.StatusUnauthorized)
			keyedRequest{token: token, key: issueKey(t, c, ann), line: incrementLine}.want(t, c, "n1", http.StatusUnauthorized)
		}

		own := keyedRequest{token: ann, key: issueKey(t, c, ann), line: incrementLine}
		next := own.wantNextKey(t, c, "n1", http.StatusOK)
		for _, key := range []string{own.key, next} {
			for _, line := range []string{
				incrementLine, "PUT keys/n 5", "DELETE keys/n", "DELETE keys?prefix=n", "POST queues/q job", "POST queues/q/pop",
				"POST queues/q/pop?wait=1s", "POST locks/l?ttl=1m", "POST locks/l?ttl=1m&wait=1s", "POST leases?ttl=1m",
				`POST txn {"then":[{"put":{"key":"n","text":"5"}}]}`,
			} {
				for _, isRetry := range []bool{false, true} {
					resp, err := keyedRequest{token: ben, key: key, line: line, isRetry: isRetry}.send(t.Context(), c, "n1")
					isDenial := resp.status == http.StatusForbidden || resp.status == http.StatusGatewayTimeout
					if !isDenial || !strings.Contains(resp.body, "not issued to") {
						t.Errorf("%s: got %v and error %v, want a denial of the key", line, resp, err)
					}
				}
			}
		}

		// With another owner, the key has other records.
		stolen, _ := issuedkey.Parse(next, m.ClusterID)
		edited := stolen
		edited.Owner = 0
		keyedRequest{token: ben, key: edited.Encode(m.ClusterID), line: incrementLine}.wantNumber(t, c, "2")

		// It is the leader that checks the owner.
		direct := c.Connect("ben", client.Config{Token: ben})
		req := direct.Internal().ResumeIssuedKey(client.IssuedRun{Key: stolen})
		if _, err := direct.Increment(req.Bind(t.Context()), "n", 1); !strings.Contains(fmt.Sprint(err), "not issued to") {
			t.Errorf("a write over gRPC: got %v, want a denial", err)
		}
		if _, err := req.Decide(t.Context(), [2]uint64{1}); !strings.Contains(fmt.Sprint(err), "not issued to") {
			t.Errorf("a memo over gRPC: got %v, want a denial", err)
		}
		own.wantNumber(t, c, "1")
		wantCounter(t, admin, "2")
	})
}

// TestIssuedKeyOnOutdatedNode: a node that has missed a new user does not reject that user's key, which the others accept.
func TestIssuedKeyOnOutdatedNode(t *testing.T) {
	cfg := Config{Nodes: 3, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		addGatewayUser(t, admin, "app", "admin")
		time.Sleep(time.Second)
		c.Net.Partition([]string{"n1"}, []string{"n2", "n3"})
		time.Sleep(10 * time.Second)
		_, err := admin.Admin().DeleteUser(timeoutContext(t, time.Minute), "app")
		noError(t, err)
		addGatewayUser(t, admin, "app", "admin")
		time.Sleep(5 * time.Second)

		// Unlike a token, a certificate is valid for both users of that name.
		authority, err := ca.LoadClusterKey(cfg.ClusterKeyFile)
		noError(t, err)
		files, err := authority.IssueUser("app", time.Now().Add(bubbleClockOffset))
		noError(t, err)
		cert, err := tls.X509KeyPair(files.Certificate, files.Key)
		noError(t, err)

		key := keyedRequest{certificate: &cert, line: "POST idempotency-keys"}.want(t, c, "n2", http.StatusOK).field("key")
		req := keyedRequest{certificate: &cert, key: key, line: incrementLine}
		req.want(t, c, "n2", http.StatusOK)
		req.want(t, c, "n1", http.StatusGatewayTimeout) // a proxy's duplicate
		c.Net.Heal()
		time.Sleep(10 * time.Second)
		req.wantNumber(t, c, "1")
		wantCounter(t, admin, "1")
	})
}

// TestIssuedKeyWhileAuthenticationChanges: a retry finds its record in any mode.
func TestIssuedKeyWhileAuthenticationChanges(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		before := keyedRequest{key: issueKey(t, c, ""), line: incrementLine}
		before.wantNumber(t, c, "1")
		admin := c.EnableAccessControl(t.Context())
		before.token = addGatewayUser(t, admin, "ann", "admin").Token
		during := keyedRequest{token: before.token, key: before.wantNextKey(t, c, "n1", http.StatusOK), line: incrementLine}
		during.wantNumber(t, c, "2")

		for _, mode := range []client.AccessMode{client.AccessObserve, client.AccessOff} {
			noError(t, errorOf(admin.Admin().SetAccessMode(t.Context(), mode)))
			before.wantNumber(t, c, "1")
			during.wantNumber(t, c, "2")
		}
	})
}

// TestIssuedKeyShares: a user cannot escape its share of records with issued keys, and a busy client needs next to none of it.
func TestIssuedKeyShares(t *testing.T) {
	const records = 192
	for name, keyFor := range map[string]func(issue func() issuedkey.Key, previous issuedkey.Key) issuedkey.Key{
		"new keys": func(issue func() issuedkey.Key, _ issuedkey.Key) issuedkey.Key { return issue() },
		"made-up request numbers": func(issue func() issuedkey.Key, _ issuedkey.Key) issuedkey.Key {
			key := issue()
			key.Request = 7
			return key
		},
		"one key for all": func(_ func() issuedkey.Key, previous issuedkey.Key) issuedkey.Key {
			previous.Request = 7
			return previous
		},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{Nodes: 1, Shards: 1, Retention: shard.DefaultRetention, ClusterKeyFile: gatewayClusterKey(t)}
			cfg.Retention.DedupeRecords = records
			withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
				admin := c.EnableAccessControl(t.Context())
				flooder, app := addGatewayUser(t, admin, "flooder", "admin").Token, addGatewayUser(t, admin, "app", "admin").Token
				first := keyedRequest{token: app, key: issueKey(t, c, app), line: incrementLine}
				first.wantNumber(t, c, "1")

				issue := func() issuedkey.Key {
					key, _ := issuedkey.Parse(issueKey(t, c, flooder), m.ClusterID)
					return key
				}
				throttled := false
				for i, key := 0, issue(); i < records; i++ {
					key = keyFor(issue, key)
					req := keyedRequest{token: flooder, key: key.Encode(m.ClusterID), line: fmt.Sprint("PUT keys/a?timeout=50ms ", i)}
					resp, _ := req.send(t.Context(), c, "n1")
					throttled = throttled || strings.Contains(resp.body, "flooder has used its share")
				}
				if !throttled {
					t.Error("the flooder was not throttled")
				}

				first.wantNumber(t, c, "1")
				key := issueKey(t, c, app)
				for range 2 * records {
					key = keyedRequest{token: app, key: key, line: "PUT keys/b?timeout=1s"}.wantNextKey(t, c, "n1", http.StatusOK)
				}
			})
		})
	}
}

// TestIssuedKeyInSuccessor: a restored cluster and a promoted standby have the write but not its record, so they reject the retry.
func TestIssuedKeyInSuccessor(t *testing.T) {
	for name, succeed := range map[string]func(t *testing.T, from, to *client.Client){
		"restore": func(t *testing.T, from, to *client.Client) {
			store := archive.New(archive.FolderStore(t.TempDir()))
			noError(t, errorOf(store.Restore(t.Context(), to, backUp(t, from, store), archive.RestoreOptions{})))
		},
		"promotion": func(t *testing.T, from, to *client.Client) {
			m := startMirror(t, from, to, mirror.Options{})
			defer m.stop()
			m.awaitCopied(put(t, from, "other", ""))
			noError(t, errorOf(mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{Source: from})))
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				east, west := startTwoClusters(t, 2)
				defer west.Close()
				defer east.Close()
				req := keyedRequest{key: issueKey(t, east, ""), line: incrementLine}
				req.wantNumber(t, east, "1")

				admin := west.EnableAccessControl(timeoutContext(t, recoverTimeout))
				succeed(t, east.EnableAccessControl(timeoutContext(t, recoverTimeout)), admin)
				noError(t, errorOf(admin.Admin().SetAccessMode(t.Context(), client.AccessOff)))
				req.wantReason(t, west, http.StatusUnprocessableEntity, "idempotency_key_invalid")
				req.key = issueKey(t, west, "")
				req.wantNumber(t, west, "2")
			})
		})
	}
}

// TestBusyClientsStayCounted: a user that keeps its records young by replacing them gets no second share.
func TestBusyClientsStayCounted(t *testing.T) {
	const records = 192
	cfg := Config{Nodes: 1, Shards: 1, Retention: shard.DefaultRetention, ClusterKeyFile: gatewayClusterKey(t)}
	cfg.Retention.DedupeRecords = records
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		flooder, app := addGatewayUser(t, admin, "flooder", "admin").Token, addGatewayUser(t, admin, "app", "admin").Token
		time.Sleep(2 * time.Minute)
		write := func(key string) (next string) {
			_, next, _ = keyedRequest{token: flooder, key: key, line: "PUT keys/a?timeout=50ms"}.exchange(t.Context(), c, "n1")
			return next
		}
		fillShare := func() (keys []string) {
			for key := write(issueKey(t, c, flooder)); key != "" && len(keys) < records; key = write(issueKey(t, c, flooder)) {
				keys = append(keys, write(key))
			}
			return keys
		}

		keys := fillShare()
		time.Sleep(45 * time.Second)
		own := keyedRequest{token: app, key: issueKey(t, c, app), line: incrementLine}
		own.wantNumber(t, c, "1")
		for _, key := range keys {
			write(write(key))
		}
		time.Sleep(25 * time.Second)
		fillShare()
		time.Sleep(time.Second)

		keyedRequest{token: app, key: "arbitrary", line: "PUT keys/b?timeout=1s"}.want(t, c, "n1", http.StatusOK)
		own.wantNumber(t, c, "1")
	})
}

// TestIsolatedNodeIssuesNoExpiredKey: a node that starts without peers knows only the revisions from before it was stopped.
func TestIsolatedNodeIssuesNoExpiredKey(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 3, Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		c.Net.Partition([]string{"n1"}, []string{"n2", "n3"})
		c.Crash("n1")
		time.Sleep(time.Minute)
		c.StartNode("n1")
		time.Sleep(5 * time.Second)
		keyedRequest{line: "POST idempotency-keys"}.want(t, c, "n1", http.StatusServiceUnavailable)

		c.Net.Heal()
		time.Sleep(10 * time.Second)
		keyedRequest{key: issueKey(t, c, ""), line: incrementLine}.want(t, c, "n2", http.StatusOK)
	})
}

// TestReadyNodeIssuesKeys: a node that leads no shard sends no Raft heartbeats, and still knows the time when it is ready.
func TestReadyNodeIssuesKeys(t *testing.T) {
	withReadyCluster(t, Config{Nodes: 3, Shards: 1, Latency: time.Millisecond}, func(t *testing.T, c *Cluster) {
		request := keyedRequest{line: "POST idempotency-keys"}
		for _, node := range c.Names() {
			request.want(t, c, node, http.StatusOK)
		}

		for _, node := range c.Names() {
			c.Crash(node)
			time.Sleep(10 * time.Second)
			c.StartNode(node)
			c.WaitReady(recoverTimeout, node)
			request.want(t, c, node, http.StatusOK)
		}
	})
}

// TestIssuedKeyWhileObserving: a caller without valid credentials is served as with an arbitrary key.
func TestIssuedKeyWhileObserving(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		noError(t, errorOf(admin.Admin().SetAccessMode(t.Context(), client.AccessObserve)))
		time.Sleep(5 * time.Second)
		for _, token := range []string{"", "kvd_wrong"} {
			for _, line := range []string{"PUT keys/a", "POST queues/q/pop", "POST queues/q/purge"} {
				arbitrary, _ := keyedRequest{token: token, key: token + line, line: line}.send(t.Context(), c, "n1")
				issued, _ := keyedRequest{token: token, key: "k", line: line, book: newKeyBook(false /* isClient */)}.send(t.Context(), c, "n1")
				if arbitrary.status != issued.status {
					t.Errorf("token %q, %s: got %v with an issued key, and %v with an arbitrary one", token, line, issued, arbitrary)
				}
			}
		}
	})
}
