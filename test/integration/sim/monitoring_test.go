package sim

import (
	"context"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
)

// observations returns the number of observations in all series of a histogram.
func observations(t *testing.T, c *Cluster, node, name string) (count uint64) {
	families, err := c.registries[node].Gather()
	noError(t, err)
	for _, family := range families {
		for _, m := range family.GetMetric() {
			if family.GetName() == name {
				count += m.GetHistogram().GetSampleCount()
			}
		}
	}
	return count
}

// TestIdleBackupRarelyCheckpoints: following an idle cluster costs few checkpoints, also once its history is being compacted.
func TestIdleBackupRarelyCheckpoints(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		_, err := cl.Put(t.Context(), "key", nil)
		noError(t, err)
		ctx, cancel := context.WithCancel(t.Context())
		var following sync.WaitGroup
		defer following.Wait()
		defer cancel()
		backup := archive.New(archive.FolderStore(t.TempDir()))
		following.Go(func() { backup.Follow(ctx, cl, archive.FollowOptions{Location: "/archive"}) })
		time.Sleep(time.Minute)

		for period := range 3 {
			before := observations(t, c, "n1", "kvd_store_checkpoint_seconds")
			time.Sleep(5 * time.Minute)
			got := observations(t, c, "n1", "kvd_store_checkpoint_seconds") - before
			if got > 20 {
				t.Errorf("period %d: got %d checkpoints in 5 minutes, want at most 20", period, got)
			}
		}
	})
}

// TestGatewayOutcomes: the metrics tell an outage from a client's mistake, and count expired sessions.
func TestGatewayOutcomes(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1, Etcd: true, Consul: true}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		app := c.HTTPClient("app")
		defer app.CloseIdleConnections()
		check := func(method, target, body, outcome string) {
			t.Helper()
			before := c.Metric("n1", "kvd_gateway_requests_total", outcome)
			req, _ := http.NewRequest(method, "http://n1:"+target, strings.NewReader(body))
			resp, err := app.Do(req)
			noError(t, err)
			resp.Body.Close()
			if got := c.Metric("n1", "kvd_gateway_requests_total", outcome) - before; got != 1 {
				t.Errorf("%s (%s): got %v requests with the outcome %s, want 1", target, resp.Status, got, outcome)
			}
		}
		checkPuts := func(outcome string) {
			check(http.MethodPut, HTTPPort+"/v1/keys/a", "", outcome)
			check(http.MethodPut, ConsulPort+"/v1/kv/a", "", outcome)
			check(http.MethodPost, EtcdPort+"/v3/kv/put", `{"key": "YQ=="}`, outcome)
		}

		checkPuts("ok")
		check(http.MethodGet, ConsulPort+"/v1/kv/a?index=1", "", "ok")
		if got := observations(t, c, "n1", "kvd_gateway_request_duration_seconds"); got != 3 {
			t.Errorf("got %d latencies, want 3 for the puts and none for the blocking query", got)
		}
		check(http.MethodGet, HTTPPort+"/v1/keys/missing", "", "rejected")
		check(http.MethodPut, ConsulPort+"/v1/session/create", `{"TTL": "soon"}`, "rejected")
		check(http.MethodPost, EtcdPort+"/v3/kv/put", "{}", "rejected")

		check(http.MethodPost, EtcdPort+"/v3/lease/grant", `{"TTL": 5}`, "ok")
		time.Sleep(10 * time.Second)
		expired := 0.0
		for _, name := range c.Names() {
			expired += c.Metric(name, "kvd_leases_expired_total", "")
		}
		if expired != 1 {
			t.Errorf("got %v expired leases, want 1", expired)
		}

		c.Crash("n2")
		c.Crash("n3")
		checkPuts("failed")

		// The dashboard's own requests raise no alert.
		failures := c.Metric("n1", "kvd_gateway_requests_total", "failed")
		req, _ := http.NewRequest(http.MethodGet, "http://n1:"+HTTPPort+"/v1/keys/a", nil)
		req.Header.Set("Kvd-Dashboard", "1")
		resp, err := app.Do(req)
		noError(t, err)
		resp.Body.Close()
		if got := c.Metric("n1", "kvd_gateway_requests_total", "failed"); resp.StatusCode < http.StatusInternalServerError || got != failures {
			t.Errorf("got %s and %v failures, want an error and still %v", resp.Status, got, failures)
		}
	})
}
