//go:build browser

package browser

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/server/gateway/web/diagnostics"
)

// TestLoadingAndCharts: the overview claims nothing about data that is still loading. Once it arrives, the axes have
// units and round ticks, and a latency spike does not flatten the chart.
func TestLoadingAndCharts(t *testing.T) {
	t.Parallel()
	c := healthyCluster()
	c.Nodes[0] = busyNodeSamples("n1")
	statusReady, restReady := make(chan struct{}), make(chan struct{})
	node := fakeNode(t, func(path string) any {
		ready := restReady
		if path == "findings" || path == "cluster" || path == "whoami" {
			ready = statusReady
		}
		select {
		case <-ready:
		case <-t.Context().Done():
		}
		return apiResponse(c, path)
	})

	page := startBrowser(t).openTab(node.URL + "/ui/")
	page.awaitTrue(`document.querySelector("main")?.innerText === "Loading…"`)

	close(statusReady)
	page.awaitText("The cluster is healthy.")
	text := strings.Join(strings.Fields(page.text()), " ")
	for _, want := range []string{"p99 latency –", "Last backup –", "Moves and replication Loading…", "Metrics Loading…"} {
		if !strings.Contains(text, want) {
			t.Errorf("while loading, the page shows %q, want it to contain %q", text, want)
		}
	}
	page.screenshot("loading")

	close(restReady)
	page.awaitText("p99 latency\n4 ms")
	page.eval(`window.labels = (chart, axis) => [...document.querySelectorAll("[data-key=" + chart + "] text." + axis)].map(e => e.textContent)`)
	page.awaitTrue(`labels("Requests", "y").join(" ") === "0/s 1,000/s 2,000/s 3,000/s"`)
	page.awaitTrue(`labels("Latency", "y").join() === "1 ms,10 ms,100 ms,1 s,10 s"`)
	page.awaitTrue(`{ const minutes = labels("Latency", "x").map(time => Number(time.slice(-2)))
		minutes.length >= 3 && minutes[0] % 15 === 0 && minutes.every((m, i) => m === (minutes[0] + 15 * i) % 60) }`)
}

// TestNodeCharts: the page of a node charts that node's own requests and resources.
func TestNodeCharts(t *testing.T) {
	t.Parallel()
	c := healthyCluster()
	c.Nodes[0] = busyNodeSamples("n1")
	c.Nodes[1] = busyNodeSamples("n2")
	for _, series := range c.Nodes[1].Figures {
		for i := range series.Values {
			series.Values[i] /= 2
		}
	}
	pages := fakeNode(t, func(path string) any { return apiResponse(c, path) }).Config.Handler
	node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if hour, ok := diagnostics.SummarizeNodeHour(c.Nodes, r.URL.Query().Get("node")); ok {
			_ = json.NewEncoder(w).Encode(hour) // fails if the page was closed
			return
		}
		pages.ServeHTTP(w, r)
	}))
	t.Cleanup(node.Close)

	page := startBrowser(t).openTab(node.URL + "/ui/#/nodes")
	const readings = `[...document.querySelectorAll(".legend b")].map(e => e.innerText).join(" ")`
	page.click("n1")
	page.awaitTrue(readings + ` === "3,000/s 900/s 2 ms 4 ms 0/s 0/s 40% 900 MiB 2 ms"`)
	page.click("All nodes")
	page.click("n2")
	page.awaitTrue(readings + ` === "1,500/s 450/s 2 ms 4 ms 0/s 0/s 20% 450 MiB 2 ms"`)
	page.checkFit("node charts")
}
