//go:build browser

package browser

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/server/gateway/web/diagnostics"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// awaitSeconds waits until the page shows a duration in a pattern's group, and returns it.
func (p *tab) awaitSeconds(pattern string) time.Duration {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf("(window.found = document.body?.innerText.match(%s)) != null", quoteJS(pattern)))
	d, err := time.ParseDuration(p.eval(`found[1] + found[2]`).(string))
	noError(p.t, err)
	return d
}

// TestOutage: the dashboard tells how long a node has been unreachable, also without a quorum and after restarts. Its own failed requests
// raise no alarm, and it suggests no node that is dead or that the browser cannot reach.
func TestOutage(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Dir: inmemory.TempDir(t)})
	_, err := c.Client().Put(t.Context(), "key", []byte("survivor"))
	noError(t, err)
	ui := "http://" + c.Node(0).HTTPAddr + "/ui/#/"
	browser := startBrowser(t)
	page := browser.openTab(ui + "overview")
	page.awaitText("Replica placement")

	c.Kill(2)
	killed := time.Now()
	c.Kill(1)
	page.awaitText("The cluster is unavailable.")
	page.goTo(ui + "keys/key")
	page.awaitText("Failed to load this page")
	if text := page.text(); strings.Contains(text, "Try another node") {
		t.Errorf("the page suggests a dead node:\n%s", text)
	}
	wantDowntime := func(route, pattern string) {
		t.Helper()
		// A page may show the previous sample of 5 s, and rounds to minutes from two minutes on.
		want := min(time.Since(killed)-5*time.Second, 2*time.Minute)
		page.leavePage()
		page.goTo(ui + route)
		if got := page.awaitSeconds(pattern); got < want || got > time.Since(killed)+2*time.Second {
			t.Errorf("%s: n3 is unreachable for %v, want about %v", route, got, time.Since(killed))
		}
	}
	const finding, notice = `n3: unreachable for (\d+) (s|m)`, `n3\s+Unreachable for (\d+) (s|m)`
	wantDowntime("overview", finding)

	c.StartNode(1)
	page.awaitText("they cannot tolerate another failure")
	wantDowntime("overview", finding)
	wantDowntime("nodes", notice)
	page.checkFit("outage nodes")

	metrics, err := c.Client().Admin().Metrics(t.Context())
	noError(t, err)
	for _, series := range metrics[0].Figures {
		isAlarm := series.Name == "gateway_failed_http" || series.Name == "failed" || series.Name == "kvd_gateway_request_duration_seconds"
		if isAlarm && slices.ContainsFunc(series.Values, func(v float32) bool { return v > 0 }) {
			t.Errorf("n1 has %s %v, want none of the dashboard's requests", series.Name, series.Values)
		}
	}

	// Without n1, no node has seen n3 fail.
	page.goTo(ui + "overview")
	page.awaitText("KvdNodeDown")
	c.Kill(0)
	page.awaitText("This node is unreachable.")
	want := "n2"
	if *behindNginx {
		want = ""
	}
	if got := page.eval(`[...document.querySelectorAll(".alarm a")].map(a => a.innerText).join()`); got != want {
		t.Errorf("the page suggests the nodes %q, want %q", got, want)
	}
	c.StartNode(0)
	page.awaitText("n3: unreachable for at least ")
	page.checkFit("outage overview")
}

// TestCurrentRate: the chart's legend shows the rate of a benchmark while that runs, and says what it measures.
func TestCurrentRate(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Dir: inmemory.TempDir(t)})
	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/")
	page.awaitText("10 s averages")
	const writes = `Number(document.querySelectorAll("[data-key=Requests] .legend b")[1]?.innerText.replace("/s", ""))`

	// Like 'kvctl bench put --rate 300', this does not wait for responses.
	ctx, stop := context.WithCancel(t.Context())
	var load sync.WaitGroup
	defer load.Wait()
	defer stop()
	cl := c.Client()
	load.Go(func() {
		for due := time.Now(); ctx.Err() == nil; due = due.Add(time.Second / 300) {
			time.Sleep(time.Until(due))
			load.Go(func() { _, _ = cl.Put(ctx, "key", nil) }) // fails after stop
		}
	})
	page.awaitTrue(`Math.abs(` + writes + ` - 300) <= 30 && /last [1-3] s/.test(document.querySelector("[data-key=Requests] .legend").innerText)`)
	page.checkFit("rates")

	stop()
	page.awaitTrue(writes + ` === 0`)
}

// TestFindingNamesQueue: the finding leads to the queues with dead letters among 60, but names them only to those who may read them.
func TestFindingNamesQueue(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c, root, token := startWithAuthentication(t)
	session, err := concurrency.NewSession(root)
	noError(t, err)
	defer session.Close(ctx)
	for i := range 60 {
		noError(t, session.Queue(fmt.Sprint("tenant/", i)).Push(ctx, []byte("poison")))
	}
	noError(t, session.Queue("tenant\xff").Push(ctx, []byte("for a binary name")))
	for _, name := range []string{"tenant/57", "tenant\xff"} {
		queue := session.Queue(name, concurrency.MaxAttempts(1))
		message, err := queue.Pop(ctx)
		noError(t, err)
		noError(t, queue.Nack(ctx, message.ID))
	}
	viewer, err := root.Admin().UpdateUser(ctx, client.UserChange{Name: "viewer", Create: true, AddRoles: []string{"view"}, Token: &client.NewToken{}})
	noError(t, err)

	page := startBrowser(t).openTab("https://" + c.Node(0).HTTPAddr + "/ui/")
	page.logIn(token)
	page.awaitText("queue tenant/57: 1 dead letter")
	page.checkFit("finding of a queue")
	page.click("tenant/57")
	page.awaitText("poison")
	page.click("Overview")
	page.click(`"tenant\xff"`)
	page.awaitText("for a binary name")

	page.click("Log out")
	page.logIn(viewer.Token)
	page.awaitText("viewer")
	page.click("Overview")
	page.awaitText("queues whose names are not available to you: 2 dead letters")
	if html := page.eval("document.documentElement.outerHTML").(string); strings.Contains(html, "tenant") {
		t.Errorf("the page names the queue to a viewer: %s", html)
	}

	page.click("Shards")
	page.awaitText("require the operate permission")
	page.click("Nodes")
	page.awaitText("Memory budget")
	if text := page.text(); strings.Contains(text, "kvctl node drain") {
		t.Errorf("the page offers a viewer to drain a node:\n%s", text)
	}
}

// TestFindingLinks: each kind of object in a finding is a link to its page.
func TestFindingLinks(t *testing.T) {
	t.Parallel()
	const (
		token = "token a1B2c3D4e5 of user cart expires at 2030-01-31T14:03:00Z"
		lease = "a lease limit is reached, the limit of 2 leases in shard 2: revoke unused leases"
	)
	c := healthyCluster()
	setNodesDown(c, "n3")
	n := &c.Health.Status.Nodes[0]
	n.Warnings = []string{token, lease}
	n.WarningAlerts = map[string]string{token: "KvdTokenExpires", lease: "KvdLeaseLimit"}
	n.WarningUsers = map[string]string{token: "cart"}
	n.WarningShards = map[string]uint32{lease: 2}
	c.Nodes[0].Figures = []client.TimeSeries{{Name: "dead_letters", Values: []float32{5}}}
	c.Nodes[0].ByObject = map[string]map[string]float64{"dead_letters": {"queue": 3}}
	c.Archives = []client.ArchiveReport{{Archive: "mirror west", Revision: 2, Follows: true}, {Archive: "s3://old", Revision: 1, Follows: true}}
	for i := range 30 {
		c.Archives = append(c.Archives, client.ArchiveReport{Archive: fmt.Sprint("/backups/", i)})
	}
	slices.Reverse(c.Archives)

	page := startBrowser(t).openTab(fakeNode(t, func(path string) any { return apiResponse(c, path) }).URL + "/ui/")
	page.awaitTrue(`document.querySelector("a[href='#/access/cart']") != null`) // the first draw may precede the viewer's identity
	wants := map[string]string{
		"KvdNodeDown":     "[#/nodes/n3 n3]: unreachable",
		"KvdNoSpare":      "all shards: one failure away from losing quorum · [#/shards/ Shards]",
		"KvdTokenExpires": "[#/nodes/n1 n1]: token a1B2c3D4e5 of user [#/access/cart cart] expires",
		"KvdLeaseLimit":   "the limit of 2 leases in shard [#/shards/2 2]:",
		"KvdDeadLetters":  "queue [#/queue/queue?state=dead queue]: 3 dead letters; other queues: 2 dead letters · [#/queues/ Queues]",
		"KvdBackupOld":    "[#/backups/s3%3A%2F%2Fold s3://old]: the latest",
		"KvdMirrorBehind": "standby [#/backups/west west] is",
	}
	for _, finding := range diagnostics.FindProblems(c) {
		page.awaitText(finding.Alert)
		got := page.eval(`[...document.querySelector("[data-key=` + finding.Alert + `] summary").childNodes]
			.map(e => e.hash ? "[" + e.hash + " " + e.textContent + "]" : e.textContent).join("")`).(string)
		if want, ok := wants[finding.Alert]; !ok || !strings.Contains(got, want) {
			t.Errorf("got %q, want it to contain %q", got, want)
		}
		delete(wants, finding.Alert)
	}
	if len(wants) > 0 {
		t.Errorf("these findings are missing: %v", wants)
	}
	page.checkFit("findings")

	page.click("s3://old")
	page.awaitColumn("Location", "s3://old")
	page.search("")
	page.awaitText("1–25 of 31")
	page.awaitColumn("Standby", "west")
	page.checkFit("many backups")
}
