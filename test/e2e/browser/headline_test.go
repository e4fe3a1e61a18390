//go:build browser

package browser

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/gateway/web/diagnostics"
)

// healthyCluster returns the state of a healthy cluster with three nodes and two shards.
func healthyCluster() *diagnostics.Cluster {
	c := &diagnostics.Cluster{Health: client.Health{Healthy: true, Serving: true}, Members: &client.Members{}}
	for _, id := range []string{"n1", "n2", "n3"} {
		c.Health.Status.Nodes = append(c.Health.Status.Nodes, client.NodeStatus{ID: id, Alive: true})
		c.Members.Nodes = append(c.Members.Nodes, client.Member{ID: id, State: "in"})
		c.Nodes = append(c.Nodes, client.NodeMetrics{Node: id, Every: 10 * time.Second})
	}
	for id := range uint32(2) {
		s := client.ShardStatus{ID: id + 1, Leader: "n1", Slots: 8192}
		for _, n := range c.Health.Status.Nodes {
			s.Replicas = append(s.Replicas, client.ReplicaStatus{Node: n.ID, Role: "follower"})
		}
		c.Health.Status.Shards = append(c.Health.Status.Shards, s)
	}
	return c
}

// setNodesDown changes the state of a healthyCluster to that after the failure of some nodes.
func setNodesDown(c *diagnostics.Cluster, ids ...string) {
	c.Health.Healthy = false
	for _, id := range ids {
		index := int(id[1] - '1')
		c.Health.Status.Nodes[index].Alive = false
		for _, s := range c.Health.Status.Shards {
			s.Replicas[index].Role = ""
		}
	}
	if len(ids) > 1 {
		for i := range c.Health.Status.Shards {
			c.Health.Status.Shards[i].Leader = ""
		}
		c.Members = nil
	}
}

// apiResponse returns the response of a node in that cluster to a request below /v1/.
func apiResponse(c *diagnostics.Cluster, path string) any {
	switch path {
	case "cluster":
		return jsonapi.NewClusterHealth(c.Health)
	case "findings":
		return diagnostics.Diagnose(c)
	case "samples":
		return diagnostics.SummarizeHour(c.Nodes)
	case "plan":
		if c.Members != nil {
			return jsonapi.NewMembers(*c.Members)
		}
		return nil
	case "archives":
		return map[string]any{"archives": jsonapi.NewArchives(c.Archives).Archives, "standbys": diagnostics.FindStandbys(c.Archives)}
	case "whoami":
		return map[string]string{"mode": "off"}
	}
	return nil
}

// TestHeadline: the headline of the overview names the worst problem, or says that the cluster is healthy.
func TestHeadline(t *testing.T) {
	t.Parallel()
	browser := startBrowser(t)
	setMetric := func(name string, upTo float64, v float32) func(*diagnostics.Cluster) {
		return func(c *diagnostics.Cluster) {
			c.Nodes[0].Figures = []client.TimeSeries{{Name: name, UpTo: upTo, Values: []float32{v}}}
		}
	}
	shard2 := func(c *diagnostics.Cluster) *client.ShardStatus { return &c.Health.Status.Shards[1] }

	for _, test := range []struct {
		name   string
		change func(*diagnostics.Cluster)
		texts  []string
	}{
		{"well", func(*diagnostics.Cluster) {}, []string{"The cluster is healthy.", "Fault tolerance\n1 node", "No replica or slot moves"}},
		{"calls fail", func(c *diagnostics.Cluster) { shard2(c).FailedCalls = 57 }, []string{"Requests to shard 2 are failing.", "KvdCallsFail"}},
		{"calls are slow", func(c *diagnostics.Cluster) {
			shard2(c).SlowestCall = 4 * time.Second
		}, []string{"Requests to shard 2 are taking up to 4 s.", "led by n1", "Max latency"}},
		{"calls have failed", setMetric("failed", 0, 5), []string{"Requests failed at a rate of 0.5/s in the latest 10 s sample."}},
		{"calls were slow", setMetric("seconds", 6.5536, 5), []string{"Latency is high: p99 was 6.5 s in the latest 10 s sample."}},
		{"a disk is slow", func(c *diagnostics.Cluster) {
			n := &c.Health.Status.Nodes[1]
			n.Slow = "the disk is slow: 3 of the last 64 log writes took 713ms on average. Other nodes lead until it has been fast for 30s"
			n.Warnings = []string{n.Slow}
		}, []string{"All shards are available, but n2 is slow.", "KvdDiskSlow"}},
		{"a node is dead", func(c *diagnostics.Cluster) {
			setNodesDown(c, "n3")
		}, []string{"they cannot tolerate another failure.", "KvdNodeDown", "Bring n3 back online"}},
		{"two nodes are dead", func(c *diagnostics.Cluster) {
			setNodesDown(c, "n2", "n3")
		}, []string{"The cluster is unavailable.", "KvdNoLeader", "Bring n2 and n3 back online"}},
		{"a new shard fails while it gets slots", func(c *diagnostics.Cluster) {
			c.Health.Status.Shards = append(c.Health.Status.Shards, client.ShardStatus{ID: 3, Receiving: true, Replicas: []client.ReplicaStatus{{Node: "n1"}}})
		}, []string{"1 of 3 shards is unavailable.", "KvdNoLeader"}},
		{"an upgrade waits", func(c *diagnostics.Cluster) {
			for i := range c.Health.Status.Nodes {
				c.Health.Status.Nodes[i].FeatureLevel = 1
			}
		}, []string{"The cluster is healthy.", "kvctl upgrade finish"}},
	} {
		c := healthyCluster()
		test.change(c)
		page := browser.openTab(fakeNode(t, func(path string) any { return apiResponse(c, path) }).URL + "/ui/")
		for _, text := range test.texts {
			page.awaitText(text)
		}

		text := page.text()
		if healthy := strings.HasPrefix(test.texts[0], "The cluster is healthy."); strings.Contains(text, "The cluster is healthy.") != healthy ||
			(strings.Contains(text, "No replica or slot moves") && len(page.eval("[...document.querySelectorAll('.lost')].join()").(string)) > 0) {
			t.Errorf("%s: the page contradicts itself:\n%s", test.name, text)
		}
		page.screenshot("headline " + test.name)
		page.close()
	}
}

// TestGroupedWarnings: what several nodes report appears once, on the overview and on the nodes page. A finding links to
// its runbook.
func TestGroupedWarnings(t *testing.T) {
	t.Parallel()
	const (
		openPorts = "anyone who can reach this node's ports can read and modify all data"
		expiring  = "token a1B2c3D4e5 of user cart expires at 2030-01-31T14:03:00Z"
	)
	c := healthyCluster()
	for i := range c.Health.Status.Nodes {
		n := &c.Health.Status.Nodes[i]
		n.Warnings = []string{openPorts, expiring}
		n.WarningAlerts = map[string]string{expiring: "KvdTokenExpires"}
	}

	page := startBrowser(t).openTab(fakeNode(t, func(path string) any { return apiResponse(c, path) }).URL + "/ui/")
	wantOnce := func(name string) {
		for _, text := range []string{openPorts, expiring} {
			if got := strings.Count(page.text(), text[1:]); got != 1 {
				t.Errorf("%s shows %q %d times, want once", name, text, got)
			}
		}
		page.checkFit("grouped " + name)
	}
	page.awaitText("n1 n2 n3: " + openPorts)
	page.awaitText("KvdTokenExpires")
	page.eval(`document.querySelector(".findings details").open = true`)
	page.awaitTrue(`document.querySelector(".manual a").href.endsWith("/alerts.md#kvdtokenexpires")`)
	wantOnce("overview")

	page.click("Nodes")
	page.awaitText("n1, n2 and n3")
	wantOnce("nodes")
}

// TestConsistentPage: when a node comes back, the page updates its state and the finding that it is down at the same time.
func TestConsistentPage(t *testing.T) {
	t.Parallel()
	before, after := healthyCluster(), healthyCluster()
	setNodesDown(before, "n2")
	var back atomic.Bool
	server := fakeNode(t, func(path string) any {
		if !back.Load() {
			return apiResponse(before, path)
		}
		return apiResponse(after, path)
	})

	page := startBrowser(t).openTab(server.URL + "/ui/")
	page.awaitText("KvdNodeDown")
	page.eval(`{ window.wrong = []; new MutationObserver(() => { const text = document.body.innerText
		if (text.includes("KvdNodeDown") !== text.includes("Node n2 is unreachable")) wrong.push(text) })` +
		`.observe(document, { childList: true, subtree: true, characterData: true }) }`)

	back.Store(true)
	page.awaitText("The cluster is healthy.")
	if contradictions := page.eval("wrong.join()"); contradictions != "" {
		t.Errorf("the page contradicted itself:\n%v", contradictions)
	}
}

// TestOutdatedPage: while the node behind the page hangs or is dead, the top of the page says that its data is old.
func TestOutdatedPage(t *testing.T) {
	t.Parallel()
	var hangs atomic.Bool
	resume := make(chan struct{})
	c := healthyCluster()
	node := fakeNode(t, func(path string) any {
		if hangs.Load() {
			<-resume
		}
		return apiResponse(c, path)
	})
	page := startBrowser(t).openTab(node.URL + "/ui/")
	page.awaitText("The cluster is healthy.")

	const markedAsOld = `document.querySelector("main.old") != null && ` +
		`document.querySelector(".alarm").getBoundingClientRect().bottom <= document.querySelector("main").getBoundingClientRect().top + 1`
	hangs.Store(true)
	page.awaitText("This node is responding slowly. Showing data from")
	page.awaitTrue(markedAsOld)

	hangs.Store(false)
	close(resume)
	page.awaitTrue("!document.querySelector('main.old') && document.querySelector('.alarm').hidden")

	node.CloseClientConnections()
	node.Close()
	page.awaitText("This node is unreachable. Showing data from")
	page.awaitTrue(markedAsOld)
	page.screenshot("outdated page")
}

// TestProxyPath: a proxy can serve the dashboard below another path.
func TestProxyPath(t *testing.T) {
	t.Parallel()
	c := healthyCluster()
	node := fakeNode(t, func(path string) any { return apiResponse(c, path) })
	proxy := httptest.NewServer(http.StripPrefix("/tools/kvd", node.Config.Handler))
	defer proxy.Close()
	startBrowser(t).openTab(proxy.URL + "/tools/kvd/ui/").awaitText("The cluster is healthy.")
}

// TestConnectionLabel: the page tells the browser's connection from the one between a proxy and the node.
func TestConnectionLabel(t *testing.T) {
	t.Parallel()
	want := map[bool]string{false: "Unencrypted\nUsers", true: "Unencrypted\nto a proxy, and TLS from there to the node"}
	if *behindNginx {
		want = map[bool]string{false: "TLS\nto a proxy, and unencrypted from there to the node", true: "TLS\nUsers"}
	}

	browser := startBrowser(t)
	for nodeSeesTLS, text := range want {
		responses := map[string]any{
			"whoami": map[string]any{"mode": "off", "tls": nodeSeesTLS},
			"access": map[string][]any{"users": {}, "roles": {}},
		}
		node := fakeNode(t, func(path string) any { return responses[path] })
		browser.openTab(node.URL + "/ui/#/access").awaitText("Your connection\n" + text)
	}
}

// TestProxyErrorPage: a proxy's rejection appears as its status, and not as the source of its error page.
func TestProxyErrorPage(t *testing.T) {
	t.Parallel()
	node := fakeNode(t, func(string) any { return nil })
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !strings.HasPrefix(r.URL.Path, "/v1/") {
			node.Config.Handler.ServeHTTP(w, r)
			return
		}
		w.WriteHeader(http.StatusRequestURITooLong)
		_, _ = w.Write([]byte("<html><body>414</body></html>")) // fails if the page was closed
	}))
	defer proxy.Close()
	startBrowser(t).openTab(proxy.URL + "/ui/#/keys").awaitText("A proxy has responded with status 414.")
}
