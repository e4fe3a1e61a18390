//go:build browser

package browser

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/gateway/web/diagnostics"
	"github.com/kvd-io/kvd/test/harness/testnode"
)

const (
	manyNodes  = 100
	manyShards = 1000
	manyKeys   = 10_000_000
)

// fakeNode serves the real pages of the dashboard. Below /v1/ it serves the responses of the function `respond`. If that
// returns nil, it serves the error of a node without a majority.
func fakeNode(t *testing.T, respond func(path string) any) *httptest.Server {
	t.Helper()
	n := testnode.Open(t, testnode.Config(t))
	pages, err := n.OpenWeb(n)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(pages.Close)

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		path, api := strings.CutPrefix(r.URL.Path, "/v1/")
		if !api {
			pages.ServeHTTP(w, r)
			return
		}

		w.Header().Set("Content-Type", "application/json")
		v := respond(path)
		if v == nil {
			w.WriteHeader(http.StatusServiceUnavailable)
			v = map[string]any{"error": map[string]string{"reason": "unavailable", "message": "no majority"}}
		}
		_ = json.NewEncoder(w).Encode(v) // fails if the page was closed
	}))
	t.Cleanup(server.Close)
	return server
}

// fakeLargeCluster serves a node of a cluster whose first `down` nodes are unreachable.
func fakeLargeCluster(t *testing.T, nodes, shards, down int) *httptest.Server {
	t.Helper()
	node := func(i int) string { return fmt.Sprintf("kvd-%d", i%nodes) }
	h := client.Health{Healthy: down == 0, Serving: true}
	h.Status.ClusterID = "5f3a9c1e7b2d4086"

	var members client.Members
	samples := make([]client.NodeMetrics, nodes)
	for i := range nodes {
		alive := i >= down
		h.Status.Nodes = append(h.Status.Nodes, client.NodeStatus{ID: node(i), Alive: alive, Version: "v2", ClientAddr: node(i) + ".kvd.svc:7400"})
		m := client.Member{ID: node(i), State: "in", Zone: fmt.Sprint("zone-", i%3), Replicas: 30, Wanted: 30, Leads: 10, Bytes: 1 << 30}
		if !alive {
			m.State = jsonapi.StateUnreachable
			m.Heard = time.Minute
			m.Note = "its replicas will be replaced in 9 minutes"
		}
		members.Nodes = append(members.Nodes, m)
		samples[i] = busyNodeSamples(node(i))
	}

	for i := range shards {
		s := client.ShardStatus{ID: uint32(i + 1), Slots: 16384 / shards, Keys: uint64(manyKeys / shards), BytesInUse: uint64(1000+i) << 20}
		alive := 0
		for r := range 3 {
			role := client.ReplicaStatus{Node: node(i + r), Role: "follower"}
			if (i+r)%nodes < down {
				role.Role = ""
			} else {
				alive++
				if alive == 2 {
					s.Leader, role.Role = role.Node, "leader"
				}
			}
			s.Replicas = append(s.Replicas, role)
		}
		h.Status.Shards = append(h.Status.Shards, s)
	}

	names := make([]client.Entry, 25) // one page
	for i := range names {
		names[i] = client.Entry{Name: fmt.Sprintf("user-%07d/", i), Folder: true}
	}
	directory := jsonapi.Folder{Entries: jsonapi.NewEntries(names), More: true, NextToken: "more"}
	responses := map[string]any{
		"cluster": jsonapi.NewClusterHealth(h), "plan": jsonapi.NewMembers(members), "samples": diagnostics.SummarizeHour(samples),
		"findings": diagnostics.Diagnose(&diagnostics.Cluster{Health: h, Nodes: samples, Members: &members}),
		"archives": jsonapi.Archives{Archives: []jsonapi.Archive{}}, "whoami": map[string]string{"mode": "off"},
		"keys": directory, "usage": directory, "top": jsonapi.NewTop(nil),
	}
	return fakeNode(t, func(path string) any { return responses[path] })
}

// TestLargeCluster: with 100 nodes, 1,000 shards and ten million keys, the pages have few rows, and show problems first.
func TestLargeCluster(t *testing.T) {
	t.Parallel()
	browser := startBrowser(t)
	for _, c := range []struct {
		down int
		page string
		text string
	}{
		{0, "overview", "1,000 healthy"},
		{2, "overview", "98 ready"},
		{2, "nodes", "1–25 of 100"},
		{2, "shards", "1–25 of 1,000"},
		{0, "keys", "1–25"},
	} {
		page := browser.openTab(fakeLargeCluster(t, manyNodes, manyShards, c.down).URL + "/ui/#/" + c.page)
		page.awaitText(c.text)
		t.Logf("%s with %d nodes down: %.0f ms, %v elements", c.page, c.down, page.eval("drawn"), page.eval("document.querySelectorAll('*').length"))
		if rows := page.eval("document.querySelectorAll('main tr, main li').length").(float64); rows > 205 {
			t.Errorf("%s has %v rows", c.page, rows)
		}
		page.screenshot(fmt.Sprint("large ", c.page, c.down))
		page.close()
	}
}

// busyNodeSamples returns an hour of steady load with a p99 of 4 ms, and one latency spike of 3 s.
func busyNodeSamples(node string) client.NodeMetrics {
	const length = 360
	steady := func(v float32) []float32 { return slices.Repeat([]float32{v}, length) }
	spike := steady(0)
	spike[length/2] = 100
	out := client.NodeMetrics{
		Node:  node,
		Every: 10 * time.Second,
		Figures: []client.TimeSeries{
			{Name: "seconds", UpTo: 0.004, Values: steady(1000)}, {Name: "seconds", UpTo: 3.2, Values: spike},
		},
	}

	for name, v := range map[string]float32{
		"reads": 30_000, "writes": 9000, "refused": 0, "failed": 0, "process_cpu_seconds_total": 4, "process_resident_memory_bytes": 900 << 20,
		"kvd_store_file_bytes": 30 << 30, "kvd_disk_free_bytes": 70 << 30, "kvd_log_append_seconds_sum": 2, "kvd_log_append_seconds_count": 1000,
		"kvd_memory_budget_bytes": 512 << 20, "kvd_memory_used_bytes": 256 << 20,
		"memory_requests_bytes": 40 << 20, "memory_responses_bytes": 120 << 20, "memory_watches_bytes": 50 << 20, "memory_connections_bytes": 16 << 20,
	} {
		out.Figures = append(out.Figures, client.TimeSeries{Name: name, Values: steady(v)})
	}
	return out
}

// TestLargeTables: with 24 nodes and 256 shards, pages fit the screen, problems come first, and every shard can be
// reached by paging, sorting or filtering.
func TestLargeTables(t *testing.T) {
	t.Parallel()
	ui := fakeLargeCluster(t, 24, 256, 1).URL + "/ui/#/"
	page := startBrowser(t).openTab(ui + "overview")
	for _, text := range []string{"Cluster 5f3a9c1e", "23 of 24", "256 of 256", "Keys\n9,999,872", "Data size\n281.9 GiB", "31 under-replicated"} {
		page.awaitText(text)
	}
	page.checkFit("24 nodes overview")
	page.goTo(ui + "nodes")
	page.awaitText("kvd-23.kvd.svc")
	page.awaitText("256.0 MiB\t512.0 MiB\t40.0 MiB\t120.0 MiB\t50.0 MiB\t16.0 MiB\t30.0 MiB") // the memory budget
	page.checkFit("24 nodes nodes")
	page.goTo(ui + "shards")
	page.awaitText("1–25 of 256")
	page.checkFit("24 nodes shards")

	const shardIDs = `[...document.querySelectorAll("[data-head=Shard]")].map(e => e.innerText).join()`
	page.awaitTrue(shardIDs + `.startsWith("1,23,24,25,47,")`)
	page.click("Data size")
	page.awaitTrue(shardIDs + `.startsWith("256,255,")`)
	page.click("Next")
	page.eval(`document.querySelector(".footer").textContent = ""`)
	page.awaitText("Last updated") // the order and the page survive a refresh
	page.awaitTrue(shardIDs + `.startsWith("231,230,")`)
	page.search("kvd-1")
	page.awaitText("1–25 of 32") // excludes kvd-10 to kvd-19
	page.goTo(ui + "shards/25")
	page.awaitTrue(shardIDs + ` === "25"`)
}
