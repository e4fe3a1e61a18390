package sim

import (
	"net/http"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// startHTTPWait sends a request in the background. The status is 0 if the connection fails.
func startHTTPWait(t *testing.T, c *Cluster, node, line string) <-chan keyedResponse {
	done := make(chan keyedResponse, 1)
	go func() {
		resp, _ := keyedRequest{line: line}.send(t.Context(), c, node)
		done <- resp
	}()
	time.Sleep(10 * time.Millisecond)
	return done
}

func wantHTTPWait(t *testing.T, wait <-chan keyedResponse, status int) keyedResponse {
	t.Helper()
	resp := <-wait
	if resp.status != status {
		t.Fatalf("got %v, want status %d", resp, status)
	}
	return resp
}

// TestHTTPWaitsDoNotBlockPush: more waiters than a host has concurrency slots do not block a push, which wakes the first consumer.
func TestHTTPWaitsDoNotBlockPush(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		keyedRequest{line: "POST locks/job?ttl=1m"}.want(t, c, "n1", http.StatusOK)
		var consumers, contenders [200]<-chan keyedResponse
		for i := range consumers {
			consumers[i] = startHTTPWait(t, c, "n1", "POST queues/jobs/pop?wait=8s")
			contenders[i] = startHTTPWait(t, c, "n1", "POST locks/job?ttl=1m&wait=8s")
		}

		keyedRequest{line: "POST queues/jobs?timeout=1s job"}.want(t, c, "n1", http.StatusOK)
		wantHTTPWait(t, consumers[0], http.StatusOK)
		for _, wait := range consumers[1:] {
			wantHTTPWait(t, wait, http.StatusNoContent)
		}
		for _, wait := range contenders {
			wantHTTPWait(t, wait, http.StatusConflict)
		}
	})
}

// TestHTTPWaitOutlastsTTL: a lock is granted with a full TTL, after a wait that is longer than the TTL.
func TestHTTPWaitOutlastsTTL(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		keyedRequest{line: "POST locks/job?ttl=9s"}.want(t, c, "n1", http.StatusOK)
		keyedRequest{line: "POST locks/job?ttl=6s&wait=20s"}.want(t, c, "n1", http.StatusOK)
		time.Sleep(5800 * time.Millisecond)
		keyedRequest{line: "POST locks/job?ttl=6s"}.want(t, c, "n1", http.StatusConflict)
		keyedRequest{line: "POST locks/job?ttl=6s&wait=1s"}.want(t, c, "n1", http.StatusOK)
	})
}

// TestHTTPWaitResumes: a retry keeps its place in a lock's queue, and one release or timeout ends all attempts.
func TestHTTPWaitResumes(t *testing.T) {
	for name, interrupt := range map[string]func(*Cluster, string){"crash": (*Cluster).Crash, "stop": (*Cluster).StopNode} {
		t.Run(name, func(t *testing.T) {
			withSettledCluster(t, Config{Nodes: 3, Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
				send := func(line string) keyedResponse { return keyedRequest{line: line}.want(t, c, "n2", http.StatusOK) }
				holder := send("POST locks/job?ttl=5m")
				acquire := "POST locks/job?lease=" + send("POST leases?ttl=5m&lock=job").field("lease")
				startHTTPWait(t, c, "n1", acquire+"&owner=patient&wait=1m")
				startHTTPWait(t, c, "n1", acquire+"&owner=impatient&wait=1m")
				time.Sleep(time.Second)
				last := startHTTPWait(t, c, "n2", "POST locks/job?ttl=5m&wait=1m")
				interrupt(c, "n1")

				keyedRequest{line: acquire + "&owner=impatient&wait=1s"}.want(t, c, "n2", http.StatusConflict)
				retry := startHTTPWait(t, c, "n3", acquire+"&owner=patient&wait=10s")
				time.Sleep(time.Second)
				send("DELETE locks/job?token=" + holder.field("token"))
				send("DELETE locks/job?token=" + wantHTTPWait(t, retry, http.StatusOK).field("token"))
				wantHTTPWait(t, last, http.StatusOK)
			})
		})
	}
}

// TestHTTPWaitStaleRetry: an attempt that times out on a partitioned node does not release the lock that a later one holds.
func TestHTTPWaitStaleRetry(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 3, Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		send := func(line string) keyedResponse { return keyedRequest{line: line}.want(t, c, "n2", http.StatusOK) }
		holder := send("POST locks/job?ttl=5m")
		acquire := "POST locks/job?owner=me&wait=20s&lease=" + send("POST leases?ttl=5m&lock=job").field("lease")
		startHTTPWait(t, c, "n1", acquire)
		time.Sleep(time.Second)
		stale := startHTTPWait(t, c, "n1", acquire)
		timedOut := time.After(20 * time.Second)
		time.Sleep(time.Second)

		c.Net.Partition([]string{"n1"}, c.NamesExcept("n1"))
		send("DELETE locks/job?token=" + holder.field("token"))
		token := send(acquire).field("token")
		<-timedOut
		c.Net.Heal()
		<-stale
		send("PUT keys/report?fence=job=" + token)
	})
}
