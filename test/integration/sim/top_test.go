package sim

import (
	"context"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// scrapeMetrics returns the metrics of all nodes, as the holder of a token gets them.
func scrapeMetrics(t *testing.T, c *Cluster, token string) string {
	t.Helper()
	dial := func(ctx context.Context, _, addr string) (net.Conn, error) {
		return c.Net.Host("prometheus").Dial(ctx, addr)
	}
	web := &http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}

	var metrics strings.Builder
	for _, name := range c.Names() {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+net.JoinHostPort(name, HTTPPort)+"/metrics", nil)
		if err != nil {
			t.Fatal(err)
		}
		req.Header.Set("Authorization", "Bearer "+token)
		resp, err := web.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		_, err = io.Copy(&metrics, resp.Body)
		_ = resp.Body.Close()
		if err != nil {
			t.Fatal(err)
		}
	}
	return metrics.String()
}

// TestAllShardLoadByPrefix: top and the metrics count each untagged range and watch once, and no tagged one. They name only the
// prefixes that the caller may read.
func TestAllShardLoadByPrefix(t *testing.T) {
	withShards(t, 3, time.Millisecond, func(t *testing.T, c *Cluster) {
		ctx, cancel := context.WithCancel(t.Context())
		var watching sync.WaitGroup
		defer func() { cancel(); watching.Wait() }()
		admin := c.EnableAccessControl(ctx)
		if _, err := admin.Admin().UpdateRole(ctx, client.RoleChange{Name: "public", Grant: []client.Permission{{Kind: "read", Prefix: "public/"}}}); err != nil {
			t.Fatal(err)
		}
		user, err := admin.Admin().UpdateUser(ctx, client.UserChange{Name: "ops", Create: true, AddRoles: []string{"operate", "public"}, Token: new(client.NewToken)})
		if err != nil {
			t.Fatal(err)
		}

		for _, prefix := range []string{"public/", "public/", "secret/", "public/{web}/"} {
			revision := put(t, admin, "k", "")
			if _, err := listKeys(ctx, admin, prefix, client.AtRevision(revision)); err != nil {
				t.Fatal(err)
			}
			watching.Go(func() {
				for _, err := range admin.Watch(ctx, client.Prefix(prefix), client.FromRevision(revision+1)) {
					if ctx.Err() == nil {
						t.Errorf("the watch of %s returned an update, or %v", prefix, err)
					}
				}
			})
		}
		time.Sleep(time.Second)

		nodes, err := c.Connect("ops", client.Config{Token: user.Token}).Admin().Top(ctx)
		if err != nil {
			t.Fatal(err)
		}
		want := []jsonapi.AllShardLoad{{Prefix: "public/", RequestsPerSecond: 0.2, Watches: 2}, {Others: true, RequestsPerSecond: 0.1, Watches: 1}}
		if got := jsonapi.NewTop(nodes).AllShards; !slices.Equal(got, want) {
			t.Errorf("top shows %+v, want %+v", got, want)
		}

		metrics := scrapeMetrics(t, c, user.Token)
		for _, line := range []string{
			`kvd_all_shard_requests_total{op="range",prefix="public/*"} 2`, `kvd_all_shard_requests_total{op="range",prefix="(others)"} 1`,
			`kvd_all_shard_watches{prefix="public/*"} 2`,
		} {
			if !strings.Contains(metrics, line+"\n") {
				t.Errorf("the metrics lack %s", line)
			}
		}
		if strings.Contains(metrics, "secret/") {
			t.Error("the metrics name a prefix that the caller may not read")
		}
	})
}
