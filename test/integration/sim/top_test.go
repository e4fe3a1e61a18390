package sim

import (
	"context"
	"fmt"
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

// TestTopNamesHotKeys: top names a key with many reads, and one that transactions write last. It hides the keys that the caller may
// not read, also in requests in flight, but not their load.
func TestTopNamesHotKeys(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		ctx := t.Context()
		admin := c.EnableAccessControl(ctx)
		_, err := admin.Admin().UpdateRole(ctx, client.RoleChange{Name: "public", Grant: []client.Permission{{Kind: "read", Prefix: "public/"}}})
		noError(t, err)
		user, err := admin.Admin().UpdateUser(ctx, client.UserChange{Name: "ops", Create: true, AddRoles: []string{"operate", "public"}, Token: new(client.NewToken)})
		noError(t, err)

		// A sample has 256 bytes of a key, which would end within a character of this one.
		long := "public/" + strings.Repeat("я", 200)
		for i := range 100 {
			_, err := admin.GetWithInfo(ctx, long)
			noError(t, err)
			time.Sleep(5 * time.Millisecond)
			putBoth(t, admin, fmt.Sprint("secret/order/", i), "secret/latest")
			time.Sleep(5 * time.Millisecond)
		}

		c.setSyncDelays(time.Second)
		defer c.setSyncDelays(0)
		var slowPut sync.WaitGroup
		defer slowPut.Wait()
		slowPut.Go(func() { put(t, admin, "secret/slow", "") })
		time.Sleep(100 * time.Millisecond)

		topFor := func(cl *client.Client) (top jsonapi.Top, keys []string) {
			nodes, err := cl.Admin().Top(ctx)
			noError(t, err)
			top = jsonapi.NewTop(nodes)
			for _, k := range top.Keys {
				keys = append(keys, k.RawKey)
			}
			return top, keys
		}
		restricted, keys := topFor(c.Connect("ops", client.Config{Token: user.Token}))
		if want := []string{long[:255]}; !slices.Equal(keys, want) {
			t.Errorf("the operator sees the hot keys %q, want %q", keys, want)
		}
		if text := fmt.Sprintf("%+v", restricted); strings.Contains(text, "secret") || len(restricted.UnderWay) != 1 {
			t.Errorf("the operator sees %s, want one request in flight and no secret key", text)
		}
		if !slices.ContainsFunc(restricted.Prefixes, func(e jsonapi.LoadEntry) bool { return e.Prefix == "" && e.Share > 0.4 }) {
			t.Errorf("the operator sees the prefixes %+v, want half of the load under the others", restricted.Prefixes)
		}

		full, keys := topFor(admin)
		if want := []string{long[:255], "secret/latest"}; !slices.Equal(keys, want) {
			t.Errorf("the administrator sees the hot keys %q, want %q", keys, want)
		}
		if len(full.UnderWay) != 1 || full.UnderWay[0].Key != "secret/slow" {
			t.Errorf("the administrator sees the requests %+v, want the slow put", full.UnderWay)
		}
	})
}
