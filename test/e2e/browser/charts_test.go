//go:build browser

package browser

import (
	"strings"
	"testing"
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
	for _, want := range []string{"p99 latency –", "Last backup –", "Replication status Loading…", "Metrics Loading…"} {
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
