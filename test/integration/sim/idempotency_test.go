package sim

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestIdempotentWrites: a retry of any write returns the first response and changes nothing, on any node, even after later
// writes, a crash, and a move of all slots.
func TestIdempotentWrites(t *testing.T) { withEachKindOfKey(t, testIdempotentWrites) }

func testIdempotentWrites(t *testing.T, useKeys func(*Cluster)) {
	withSettledCluster(t, Config{Nodes: 3, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		useKeys(c)
		first := map[keyedRequest]keyedResponse{}
		retry := func(req keyedRequest, node string) {
			t.Helper()
			if got := req.want(t, c, node, first[req].status); got != first[req] {
				t.Errorf("%s on %s: got %v, want %v", req.line, node, got, first[req])
			}
		}
		write := func(status int, line string, ifMatch ...string) keyedResponse {
			t.Helper()
			req := keyedRequest{key: fmt.Sprint(len(first)), line: line, ifMatch: strings.Join(ifMatch, "")}
			first[req] = req.want(t, c, "n1", status)
			retry(req, "n2")
			return first[req]
		}

		write(412, "PUT keys/alice 0", "*")
		write(200, "PUT keys/alice?prev 2", write(200, "PUT keys/alice?ttl=1h 1").etag)
		write(200, "PUT keys/alice three", "*")
		write(409, "POST keys/alice?add=1")
		write(200, "DELETE keys/alice?prev")
		write(200, "POST keys/alice?add=5")
		write(200, `POST txn {"if":[{"key":"bob","text":"1"}],"then":[{"delete":{"key":"alice"}}]}`)
		write(200, `POST txn {"if":[{"key":"bob","version":0}],"then":[{"put":{"key":"bob","text":"1"}},{"get":{"key":"alice"}}]}`)
		write(200, "DELETE keys?prefix=a")
		write(200, "DELETE keys?prefix={etcd/")
		write(200, "PUT keys/alice 7")

		lease := write(200, "POST leases?ttl=1h").field("lease")
		write(200, "PUT keys/leased?lease="+lease)
		write(200, "DELETE leases/"+lease)
		write(200, "POST leases/"+write(200, "POST leases?ttl=1h").field("lease"))

		lease = write(200, "POST leases?ttl=1h&lock=l").field("lease")
		acquire := keyedRequest{key: fmt.Sprint(len(first)), line: "POST locks/l?lease=" + lease}
		token := write(200, acquire.line).field("token")
		write(409, "POST locks/l?ttl=1h")
		write(409, "POST locks/l?ttl=1h&wait=1s")
		write(200, "POST keys/alice?add=1&fence=l="+token)
		write(200, "PUT keys/bob?fence=l="+token, "*")
		write(200, "DELETE locks/l?token="+token)
		first[acquire] = acquire.want(t, c, "n1", http.StatusConflict) // a grant is replayed only while it lasts
		write(200, "POST locks/l?ttl=1h")

		pops := map[string]keyedRequest{} // by the ID of their delivery
		pop := func() string {
			req := keyedRequest{key: fmt.Sprint(len(first)), line: "POST queues/q/pop?visibility=1h"}
			id := write(200, req.line).field("id")
			pops[id] = req
			return id
		}
		kill := func() string {
			id := write(200, "POST queues/q/"+pop()+"/nack?max_attempts=1").field("id")
			return id[strings.Index(id, "-")+1 : strings.Index(id, ".")]
		}
		write(204, "POST queues/q/pop")
		write(200, "POST queues/q?delay=1h late")
		for i := range 6 {
			write(200, fmt.Sprint("POST queues/q ", i))
		}
		write(200, "POST queues/q/"+pop()+"/nack")
		write(200, "POST queues/q/"+pop()+"/nack?delay=1h")
		renewed := pop()
		write(200, "POST queues/q/"+renewed+"/renew?visibility=1h")
		renewedTimer, _ := queue.PrefixOf("q").OwnTimer(renewed)
		write(200, "DELETE queues/q/"+pop())
		write(200, "POST queues/q/dead/"+kill()+"/retry")
		write(200, "DELETE queues/q/dead/"+kill())
		write(200, `POST txn {"then":[{"ack":{"queue":"q","id":"`+pop()+`"}},{"push":{"queue":"other","text":"next"}}]}`)
		delete(pops, renewed)
		for _, req := range pops {
			first[req] = req.want(t, c, "n1", http.StatusNoContent) // a delivery is replayed only while it lasts
		}
		write(200, "POST queues/purged 1")
		write(200, "POST queues/purged/purge")
		write(200, "POST queues/purged 2")

		state := func() string {
			page, err := cl.RangePage(t.Context(), client.IncludeReserved())
			noError(t, err)
			leases, err := cl.Leases(t.Context())
			noError(t, err)

			// A TTL that is restarted gets a new revision. Its estimated end differs between reads.
			for i, kv := range page.KVs {
				if kv.Expiry != nil {
					page.KVs[i].Expiry.At = time.Time{}
				}
				if kv.Key == renewedTimer { // a retried renewal is executed again
					page.KVs[i] = client.KeyValue{Key: kv.Key, CreateRevision: kv.CreateRevision, Expiry: kv.Expiry}
				}
			}
			encoded, err := json.Marshal(page.KVs)
			noError(t, err)
			return fmt.Sprint(string(encoded), len(leases))
		}
		before := state()

		c.Crash("n1")
		for req := range first {
			retry(req, "n3")
		}
		c.StartNode("n1")
		c.WaitReady(time.Minute, "n1")
		for _, change := range []client.ShardChange{{Add: 1}, {Remove: []uint32{1, 2}}} {
			_, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), change, false)
			noError(t, err)
		}
		noError(t, check.AwaitShards(timeoutContext(t, moveTimeout), cl, 3))
		for req := range first {
			retry(req, "n1")
		}

		if after := state(); after != before {
			t.Errorf("after the retries: got %s, want %s", after, before)
		}
		noError(t, check.Replicas(timeoutContext(t, recoverTimeout), cl))
	})
}

// TestIdempotencyKeyScope: a key belongs to one user and one request, and needs no permission of its own.
func TestIdempotencyKeyScope(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2, ClusterKeyFile: gatewayClusterKey(t)}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		for _, user := range []string{"ann", "ben"} {
			newUser(t, c, admin, user, client.Permission{Kind: "write", Prefix: "n"}, client.Permission{Kind: "read", Prefix: "n"})
		}
		withNewToken := func(user, line string) keyedRequest {
			created, err := admin.Admin().CreateToken(t.Context(), user, client.NewToken{})
			noError(t, err)
			return keyedRequest{key: "k", token: created.Token, line: line}
		}

		withNewToken("ann", "POST keys/n?add=1").wantNumber(t, c, "1")
		withNewToken("ben", "POST keys/n?add=1").wantNumber(t, c, "2")
		withNewToken("ann", "POST keys/n?timeout=3s&add=1").wantNumber(t, c, "1")
		for _, other := range []string{"POST keys/n?add=2", "POST keys/n2?add=1", "DELETE keys/n", "POST leases?ttl=1m"} {
			withNewToken("ann", other).want(t, c, "n1", http.StatusUnprocessableEntity)
		}
		withNewToken("root", "PUT keys/a 1").want(t, c, "n1", http.StatusOK)
		withNewToken("root", "PUT keys/a 2").want(t, c, "n1", http.StatusUnprocessableEntity)
		keyedRequest{key: "k", line: "POST keys/n?add=1"}.want(t, c, "n1", http.StatusUnauthorized)
		keyedRequest{key: strings.Repeat("k", 256), line: "POST keys/n?add=1"}.want(t, c, "n1", http.StatusBadRequest)

		// A denial would tell the client that its write was not executed.
		_, err := admin.Admin().SetReadOnly(t.Context(), true)
		noError(t, err)
		req := withNewToken("ann", "POST keys/n?add=1")
		req.want(t, c, "n1", http.StatusGatewayTimeout)
		req.key = "new"
		for range 2 {
			req.want(t, c, "n1", http.StatusForbidden)
		}
	})
}

// TestIdempotencyKeyRetention: a key is honored for ten minutes. A shard that has to drop keys early rejects requests rather
// than repeat one from the last minute.
func TestIdempotencyKeyRetention(t *testing.T) {
	const records = 32
	cfg := Config{Nodes: 1, Shards: 1, Retention: shard.DefaultRetention}
	cfg.Retention.DedupeRecords = records
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		pass := func(minutes int) {
			for range minutes {
				time.Sleep(time.Minute)
				put(t, cl, "tick", "")
			}
		}
		req := keyedRequest{key: "k", line: "POST keys/n?add=1&timeout=1s"}
		req.wantNumber(t, c, "1")
		pass(9)
		req.wantNumber(t, c, "1")
		pass(4)
		req.wantNumber(t, c, "2")

		for i := range records {
			_, err := keyedRequest{key: fmt.Sprint(i), line: "PUT keys/a?timeout=100ms"}.send(t.Context(), c, "n1")
			noError(t, err)
		}
		req.want(t, c, "n1", http.StatusServiceUnavailable)
		pass(1)
		req.key = "new"
		req.wantNumber(t, c, "3")
	})
}

// TestIdempotentRetryOverQuota: a full quota does not reject the retry of a write that was executed.
func TestIdempotentRetryOverQuota(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		requests := []keyedRequest{{key: "put", line: "PUT keys/queue/a"}, {key: "push", line: "POST queues/jobs job"}}
		for _, req := range requests {
			req.want(t, c, "n1", http.StatusOK)
		}
		keyedRequest{line: "DELETE keys/queue/a"}.want(t, c, "n1", http.StatusOK)
		put(t, cl, "queue/b", "")
		_, err := cl.Admin().SetQuota(t.Context(), client.QuotaChange{Prefix: "queue/", Keys: new(uint64(1))})
		noError(t, err)
		time.Sleep(30 * time.Second) // until the keys are counted

		for _, req := range requests {
			req.want(t, c, "n1", http.StatusOK)
			req.key += "-new"
			req.want(t, c, "n1", http.StatusInsufficientStorage)
		}
	})
}

// TestIdempotentLockWait: a retry resumes the place of a wait that a disconnect has interrupted, ahead of later waiters.
func TestIdempotentLockWait(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 3, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		holder, err := cl.AcquireLock(t.Context(), "l", client.LockRequest{TTL: time.Hour})
		noError(t, err)
		req := keyedRequest{key: "k", line: "POST locks/l?ttl=30s&wait=20s"}
		if resp, err := req.send(timeoutContext(t, time.Second), c, "n1"); err == nil {
			t.Fatalf("got %v, want to wait", resp)
		}

		time.Sleep(time.Second)
		_, err = cl.AcquireLock(t.Context(), "l", client.LockRequest{TTL: time.Hour})
		noError(t, err)
		noError(t, cl.ReleaseLock(t.Context(), "l", holder.Token))

		first := req.want(t, c, "n2", http.StatusOK)
		req.line = "POST locks/l?ttl=30s" // a run whose wait is over must not withdraw the grant
		if retried := req.want(t, c, "n3", http.StatusOK); retried != first {
			t.Errorf("got %v, want %v", retried, first)
		}
		keyedRequest{line: "PUT keys/a?fence=l=" + first.field("token")}.want(t, c, "n1", http.StatusOK)
	})
}
