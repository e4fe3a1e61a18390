//go:build browser

package browser

import (
	"fmt"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// searchAll submits a text in the top bar.
func (p *tab) searchAll(text string) {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf(`{ const e = document.querySelector(".bar input"); if (e) { e.value = %s; e.form.requestSubmit() }; e != null }`, quoteJS(text)))
}

// TestSearch: the top bar finds each kind of thing by a part of its name. It opens a sole match, and lists several.
func TestSearch(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	cl := c.Client()
	session, err := concurrency.NewSession(cl)
	noError(t, err)
	queues := []string{"billing"}
	for i := range 60 {
		queues = append(queues, fmt.Sprintf("a-billing-%02d", i))
	}
	for _, name := range queues {
		noError(t, session.Queue(name).Push(ctx, nil))
	}
	failing := session.Queue("a-billing-59", concurrency.MaxAttempts(1))
	message, err := failing.Pop(ctx)
	noError(t, err)
	noError(t, failing.Nack(ctx, message.ID))
	// The exact match comes first, and then the queues with dead letters.
	rows := slices.Concat(queues[:1], []string{"a-billing-59 (1 dead letter)"}, queues[1:60])
	noError(t, session.Close(ctx))
	lease := jsonapi.LeaseID(requestLock(t, cl, "billing/nightly", client.LockRequest{}).Lease)
	for _, key := range []string{"app/billing/rate", "billing", "gone"} {
		_, err := cl.Put(ctx, key, nil)
		noError(t, err)
	}
	for _, key := range []string{"billing", "gone"} {
		_, err := cl.Delete(ctx, key)
		noError(t, err)
	}

	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/overview")
	for text, address := range map[string]string{
		"NIGHT":         "lock/billing%2Fnightly",
		" billing-58\t": "queue/a-billing-58",
		"billing-59":    "queue/a-billing-59",
		"g/rate":        "keys/app%2Fbilling%2Frate",
		"gone":          "keys/gone",
		lease[3:]:       "lease/" + lease,
		c.Node(0).Name:  "nodes/" + c.Node(0).Name,
	} {
		page.searchAll(text)
		page.awaitTrue("location.hash === " + quoteJS("#/"+address))
	}

	page.searchAll("billing")
	page.awaitCells("Locks", "Lock", "billing/nightly")
	page.awaitCells("Keys", "Key", "billing (deleted)", "app/billing/rate")
	page.awaitCells("Queues", "Queue", rows[:25]...)
	page.awaitTrue(`[...document.querySelectorAll("main h2")].map(e => e.innerText).join() === "Locks,Queues,Keys"`)
	page.checkFit("search")
	page.pageTable("Queues")
	page.awaitCells("Queues", "Queue", rows[25:50]...)
	page.pageTable("Queues")
	page.awaitCells("Queues", "Queue", rows[50:]...)

	page.searchAll("missing")
	page.awaitText("No node, lock, queue, lease or key has this text in its name.")
	page.checkFit("search without matches")
	page.typeInto(".new-key textarea", "created")
	page.click("Create")
	page.awaitTrue(`location.hash === "#/keys/missing" && document.querySelector("main pre")?.innerText === "created"`)
}

// TestSearchForJobs: the search finds a job by its name or ID, and in a queue that it does not cover, lets the user look it up.
func TestSearchForJobs(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	p := openQueuesPage(t, c.Client(), "http://"+c.Node(0).HTTPAddr+"/ui/#/")
	pushJob := func(queue, name string) {
		_, err := p.queue(queue).PushJob(ctx, name, []byte("value of "+name))
		noError(t, err)
	}
	pushJob("index", "page/17")
	p.failAll(p.queue("index"), 1, func(int) string { return "" })
	pushJob("index", "page/18")
	pushJob("mail", "page/17")
	pushJob("zone", "page/19")
	nearID, err := p.queue("mail").Enqueue(ctx, []byte("near"))
	noError(t, err)
	farID, err := p.queue("zone").Enqueue(ctx, []byte("far"))
	noError(t, err)
	p.pushMany(30, func(tx *client.Tx, i int) error { return p.queue(fmt.Sprint("other-", i)).PushTx(tx, nil) })
	awaitValue := func(value string) {
		p.awaitTrue(`document.querySelector("[data-key=allValue] pre")?.innerText === ` + quoteJS(value))
	}

	for text, value := range map[string]string{"page/18 ": "value of page/18", nearID: "near"} {
		p.searchAll(text)
		awaitValue(value)
	}
	p.searchAll("page/17")
	p.awaitCells("Jobs", "Job", "page/17 (dead in queue index)", "page/17 (pending in queue mail)")
	p.checkFit("search for a job")

	for text, value := range map[string]string{"page/19": "value of page/19", farID: "far"} {
		p.searchAll(text)
		p.awaitText("Looking for a job?")
		p.eval(`document.querySelector("[name=queue]").value = "zone "`)
		p.click("Find the job")
		awaitValue(value)
	}
}

// TestSearchWithQueuePermission: a user with the permission for single queues finds those and their jobs, and nothing else.
func TestSearchWithQueuePermission(t *testing.T) {
	t.Parallel()
	c, root, _ := startWithAuthentication(t)
	for _, name := range []string{"mail", "mail-eu", "payroll"} {
		_, err := concurrency.NewQueue(root, name).PushJob(t.Context(), "welcome", []byte("for "+name))
		noError(t, err)
	}
	page := startBrowser(t).openTab("https://" + c.Node(0).HTTPAddr + "/ui/")
	page.logIn(addUserWith(t, root, "mailer", append(queueGrants("queue", "mail"), queueGrants("queue", "idle")...)...))
	page.awaitText("Log out")

	for _, test := range []struct{ text, want string }{
		{"mail", "for mail"},
		{"idle", "This queue has no messages"},
		{" AI ", "for mail"},
		{"payroll", "or key that you may see has this text"},
		{"welcome", "Cancel this job"},
		{"mail-eu", "or key that you may see has this text"},
	} {
		page.searchAll(test.text)
		page.awaitText(test.want)
	}
}
