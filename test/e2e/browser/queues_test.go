//go:build browser

package browser

import (
	"bytes"
	"context"
	"fmt"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// queuesPage is a tab, and a session on the cluster that it shows.
type queuesPage struct {
	*tab
	ui      string
	client  *client.Client
	session *concurrency.Session
}

func openQueuesPage(t *testing.T, cl *client.Client, ui string) queuesPage {
	t.Helper()
	session, err := concurrency.NewSession(cl)
	noError(t, err)
	t.Cleanup(func() { _ = session.Close(context.Background()) }) // the cluster ends too
	return queuesPage{startBrowser(t).openTab(ui + "waits"), ui, cl, session}
}

// queue returns a queue whose jobs have one attempt, and do not time out.
func (p queuesPage) queue(name string) *concurrency.Queue {
	return p.session.Queue(name, concurrency.MaxAttempts(1), concurrency.Visibility(time.Hour), concurrency.Worker("web-1:4711"))
}

// pushMany calls push for each number below count, in few transactions.
func (p queuesPage) pushMany(count int, push func(tx *client.Tx, i int) error) {
	p.t.Helper()
	const batch = 250
	for start := 0; start < count; start += batch {
		_, err := p.client.Transact(p.t.Context(), func(tx *client.Tx) (err error) {
			for i := start; i < min(start+batch, count) && err == nil; i++ {
				err = push(tx, i)
			}
			return err
		})
		noError(p.t, err)
	}
}

// failAll turns the first count waiting messages into dead letters.
func (p queuesPage) failAll(q *concurrency.Queue, count int, reason func(i int) string) {
	p.t.Helper()
	for done := 0; done < count; {
		messages, err := q.PopMany(p.t.Context(), min(256, count-done))
		noError(p.t, err)
		var outcomes []concurrency.Outcome
		for _, m := range messages {
			outcomes = append(outcomes, concurrency.Outcome{ID: m.ID, Action: concurrency.ActionFail, Reason: reason(done), MaxAttempts: 1})
			done++
		}
		_, err = q.Settle(p.t.Context(), outcomes...)
		noError(p.t, err)
	}
}

// withDeadLetters returns a queue whose dead letters have the values "letter 0", "letter 1" and so on.
func (p queuesPage) withDeadLetters(name string, count int) *concurrency.Queue {
	p.t.Helper()
	q := p.queue(name)
	p.pushMany(count, func(tx *client.Tx, i int) error { return q.PushTx(tx, fmt.Append(nil, "letter ", i)) })
	p.failAll(q, count, func(i int) string { return fmt.Sprintf("error %d.", i) })
	return q
}

func (p queuesPage) showQueue(name string) {
	p.t.Helper()
	p.goTo(p.ui + "queue/" + url.PathEscape(name))
	p.awaitTrue(`document.querySelector(".toolbar nav > b")?.innerText === ` + quoteJS(name) + ` && document.querySelector(".tabs") != null`)
}

func (p queuesPage) awaitFact(title, value string) {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf(`[...document.querySelectorAll(".facts dt")].find(e => e.innerText === %s)?.nextSibling.innerText === %s`,
		quoteJS(title), quoteJS(value)))
}

func (p queuesPage) awaitFirstCell(heading, text string) {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf(`document.querySelector("[data-head='%s']")?.innerText === %s`, heading, quoteJS(text)))
}

func (p queuesPage) wantDepth(q *concurrency.Queue, want concurrency.Depth) {
	p.t.Helper()
	got, err := q.Depth(p.t.Context())
	noError(p.t, err)
	if got != want {
		p.t.Errorf("%s has the messages %+v, want %+v", q.Name(), got, want)
	}
}

// answerQuestions makes the page confirm or decline all actions. The variable "question" has the last one.
func (p queuesPage) answerQuestions(yes bool) {
	p.eval(fmt.Sprintf(`window.confirm = text => { window.question = text; return %t }`, yes))
}

// TestQueuePages follows an operator through the pages of queues and jobs.
func TestQueuePages(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	p := openQueuesPage(t, c.Client(), "http://"+c.Node(0).HTTPAddr+"/ui/#/")
	for _, test := range []struct {
		name string
		run  func(queuesPage)
	}{
		{"all queues", findsQueueWithDeadLetters},
		{"all dead letters", reachesAllDeadLetters},
		{"clicks", retriesOnlyClickedLetter},
		{"large values", previewsLargeValues},
		{"named job", followsNamedJob},
		{"unnamed job", followsUnnamedJob},
	} {
		t.Run(test.name, func(sub *testing.T) {
			p.t = sub
			defer func() { p.t = t }()
			test.run(p)
		})
	}
}

// findsQueueWithDeadLetters: the order and the filter cover 10,000 queues, and long names are not clipped.
func findsQueueWithDeadLetters(p queuesPage) {
	p.awaitText("No queues.")
	p.pushMany(10_000, func(tx *client.Tx, i int) error { return p.queue(fmt.Sprintf("tenant-%04d", i)).PushTx(tx, nil) })
	p.failAll(p.queue("tenant-7777"), 1, func(int) string { return "" })
	long := "orders/" + strings.Repeat("send", 50)
	for _, name := range []string{long + "-invoice", long + "-receipt", "bin\xff", "tenant-9000"} {
		noError(p.t, p.queue(name).Push(p.t.Context(), []byte("for "+name[:3])))
	}

	p.awaitText("1–25 of 10,003")
	p.sortTable("Queues", "Waiting")
	p.awaitFirstCell("Queue", "tenant-9000")
	p.awaitFact("Dead letters", "1")
	p.sortTable("Queues", "Dead letters")
	p.awaitFirstCell("Queue", "tenant-7777")
	p.checkFit("queues")
	p.click("Next")
	p.awaitFirstCell("Queue", "tenant-0021")

	p.filterTable("Queues", "ANT-9999")
	p.awaitColumn("Queue", "tenant-9999")
	p.filterTable("Queues", "orders/")
	p.awaitColumn("Queue", long+"-invoice", long+"-receipt")
	p.checkFit("long queue names")
	p.awaitTrue(`[...document.querySelectorAll("[data-key='table Queues'] :is(.wide, b)")]
		.every(e => e.scrollHeight <= e.clientHeight && e.scrollWidth <= e.clientWidth)`)
	p.filterTable("Queues", "bin")
	p.click("bin‹0xFF›")
	p.awaitColumn("Message", "for bin")
}

// reachesAllDeadLetters: pages and the filter reach each of 10,000 dead letters, and the page follows changes by other clients.
func reachesAllDeadLetters(p queuesPage) {
	q := p.withDeadLetters("mail/out", 10_000)
	p.showQueue("mail/out")
	p.awaitText("1–25 of 10,000")
	p.awaitText("kvctl queue cancel mail/out ID")
	p.click("Next")
	p.awaitFirstCell("Message", "letter 25")
	p.checkFit("dead letters")

	p.search("Error 9998.")
	p.awaitColumn("Message", "letter 9998")
	p.search("letter 9999")
	p.awaitColumn("Message", "letter 9999")
	p.eval(`document.querySelector("[data-head=ID] a").click()`)
	p.awaitFact("State", "Dead letter")
	p.click("mail/out")
	p.awaitColumn("Message", "letter 9999")
	p.search("")

	p.answerQuestions(true)
	p.click("Pause")
	p.awaitFact("Status", "Paused")
	p.wantDepth(q, concurrency.Depth{Dead: 10_000, Paused: true})
	p.click("Resume")
	p.awaitText(`Resumed queue "mail/out".`)
	p.wantDepth(q, concurrency.Depth{Dead: 10_000})
	p.click("Retry all")
	p.awaitText(`Retried 10,000 dead letters of queue "mail/out".`)
	p.wantDepth(q, concurrency.Depth{Waiting: 10_000})

	q = p.withDeadLetters("few", 500)
	p.showQueue("few")
	p.awaitText("1–25 of 500")
	_, err := q.RetryDeadLetters(p.t.Context(), concurrency.DeadSet{All: true})
	noError(p.t, err)
	p.awaitText("No dead letters.")
	p.awaitFact("Waiting", "500")

	p.failAll(q, 100, func(int) string { return "" })
	p.awaitFact("Dead letters", "100")
	p.click("Drop all")
	p.awaitText(`Dropped 100 dead letters of queue "few".`)
	p.wantDepth(q, concurrency.Depth{Waiting: 400})
}

// retriesOnlyClickedLetter: a row stays under the pointer after its action, and the page keeps its position.
func retriesOnlyClickedLetter(p queuesPage) {
	q := p.withDeadLetters("clicks", 30)
	p.showQueue("clicks")
	p.awaitText("1–25 of 30")
	const button = `document.querySelectorAll("tbody tr")[20].querySelector("button")`
	box := p.eval(`{ const e = ` + button + `; e.scrollIntoView({ block: "center" }); e.getBoundingClientRect().toJSON() }`).(map[string]any)
	scrolled := p.eval("scrollY")
	mouse := func(event string, x, y float64) {
		p.call(p.tab.session, "Input.dispatchMouseEvent", map[string]any{"type": event, "x": x, "y": y, "button": "left", "clickCount": 1}, nil)
	}
	click := func(offset float64) {
		for _, event := range []string{"mouseMoved", "mousePressed", "mouseReleased"} {
			mouse(event, box["x"].(float64)+offset, box["y"].(float64)+10)
		}
	}

	click(5)
	p.awaitText(`("letter 20").`)
	p.awaitTrue(button + `.disabled && ` + button + `.getBoundingClientRect().y === ` + fmt.Sprint(box["y"]))
	click(20)
	p.screenshot("retried letter")
	mouse("mouseMoved", 1, 1)
	p.awaitTrue(`!document.querySelector("tbody").innerText.includes("letter 20")`)
	p.wantDepth(q, concurrency.Depth{Waiting: 1, Dead: 29})
	if got := p.eval("scrollY"); got != scrolled {
		p.t.Errorf("the page has scrolled from %v to %v", scrolled, got)
	}

	p.answerQuestions(false)
	p.click("Drop")
	p.awaitTrue(`question.includes('("letter 0")?')`)
	p.answerQuestions(true)
	p.click("Drop")
	p.awaitText("Dropped job")
	p.awaitFirstCell("Message", "letter 1")
	p.wantDepth(q, concurrency.Depth{Waiting: 1, Dead: 28})
}

// previewsLargeValues: a list loads only previews but searches whole values, and a job's page loads its whole value once.
func previewsLargeValues(p queuesPage) {
	const count, size = 30, 1_000_000
	const reason = `<img src=x onerror="document.title='evil'"><b>declined</b>`
	q := p.queue("large")
	for i := range count - 1 {
		noError(p.t, q.Push(p.t.Context(), fmt.Appendf(bytes.Repeat([]byte("x"), size), " end %d.", i)))
	}
	_, err := q.PushJob(p.t.Context(), "<i>photo</i>", bytes.Repeat([]byte{0xff, 0xd8}, size/2))
	noError(p.t, err)
	p.failAll(q, count, func(int) string { return reason + strings.Repeat("y", 900) })
	const received = `performance.getEntriesByType("resource").filter(e => e.name.includes("/queues/large/"))`
	const largeResponses = received + `.filter(e => e.decodedBodySize > 100_000).length`
	p.eval(`performance.clearResourceTimings(); performance.setResourceTimingBufferSize(10_000)`)

	p.showQueue("large")
	p.awaitText("1–25 of 30")
	p.search("end 28.")
	p.awaitTrue(`document.querySelectorAll("tbody tr").length === 1 && !document.body.innerText.includes("Searching")`)
	p.checkFit("large dead letter")
	p.awaitTrue(largeResponses + ` === 0`)
	p.eval(`document.querySelector("[data-head=ID] a").click()`)
	p.click("Show all")
	p.awaitText("xxx end 28.")
	p.awaitTrue(received + `.filter(e => e.name.includes("/messages/")).length > 3 && document.body.innerText.includes("xxx end 28.")`)
	p.awaitTrue(largeResponses + ` === 1`)

	p.click("large")
	p.awaitText("Retry all")
	p.search("<I>PHOTO")
	p.awaitColumn("Name", "<i>photo</i>")
	p.eval(`document.querySelector("[data-head=ID] a").click()`)
	p.awaitText("1,000,000 bytes, binary")
	p.awaitText(reason + strings.Repeat("y", 900))
	p.checkFit("binary job")
	p.eval(`URL.createObjectURL = blob => { window.downloaded = blob; return "#" }; HTMLAnchorElement.prototype.click = new Proxy(HTMLElement.prototype.click,
		{ apply: (click, link) => link.download || click.call(link) })`)
	p.click("Download")
	p.awaitTrue(`downloaded.arrayBuffer().then(b => b.byteLength === 1e6 && new Uint16Array(b).every(pair => pair === 0xd8ff))`)
}

// followsNamedJob: the page of a job shows each of its states, its worker and its next job, and leads to the job that replaces it.
func followsNamedJob(p queuesPage) {
	ctx, q := p.t.Context(), p.queue("index")
	_, err := q.PushJob(ctx, "page/17", []byte(`{"text":"old"}`))
	noError(p.t, err)
	p.answerQuestions(true)
	p.goTo(p.ui + "job/index/name=page%252F17")
	p.awaitFact("State", "Waiting")
	p.awaitText(`"text": "old"`)

	_, err = q.Pop(ctx)
	noError(p.t, err)
	p.awaitFact("Worker", "web-1:4711")
	p.awaitFact("Attempts", "1")
	p.click("Release")
	p.awaitFact("State", "Waiting")
	_, err = q.Pop(ctx)
	noError(p.t, err)
	p.click("Dead-letter")
	p.awaitText("dead-lettered in the dashboard")
	p.click("Retry")
	p.awaitText(`Retried job "page/17".`)

	m, err := q.Pop(ctx)
	noError(p.t, err)
	for _, value := range []string{"newer", "newest"} {
		_, err = q.PutJob(ctx, "page/17", []byte(value), concurrency.PushDelay(3*time.Hour+30*time.Minute))
		noError(p.t, err)
		p.awaitTrue(`[...document.querySelectorAll("[data-key='allNext job'] pre")].map(e => e.innerText).join() === ` + quoteJS(value))
	}
	p.checkFit("taken job")

	noError(p.t, q.Ack(ctx, m.ID))
	p.awaitText("This job is no longer in the queue")
	p.checkFit("finished job")
	p.click("Show the job that has its name now")
	p.awaitTrue(`/Due\sin 3 h (30|2\d) min/.test(document.body.innerText)`)
	p.awaitText("newest")
	p.click("Cancel")
	p.awaitText(`Canceled job "page/17".`)
	p.wantDepth(q, concurrency.Depth{})
}

// followsUnnamedJob: a job without a name has a page too, which follows it through a timeout and into the companion.
func followsUnnamedJob(p queuesPage) {
	ctx, q := p.t.Context(), p.queue("resize")
	noError(p.t, q.PushWith(ctx, []byte("tomorrow.jpg"), concurrency.PushDelay(24*time.Hour)))
	noError(p.t, q.Push(ctx, []byte("photo.jpg")))
	p.answerQuestions(true)
	p.showQueue("resize")
	p.awaitColumn("Message", "photo.jpg")
	p.click("Delayed")
	p.awaitColumn("Message", "tomorrow.jpg")
	p.click("Cancel")
	p.awaitText("No delayed messages.")
	p.click("Waiting")
	p.awaitColumn("Message", "photo.jpg")
	p.eval(`document.querySelector("[data-head=ID] a").click()`)
	p.awaitFact("State", "Waiting")

	_, err := p.session.Queue("resize", concurrency.Visibility(concurrency.MinVisibility)).Pop(ctx)
	noError(p.t, err)
	p.awaitFact("State", "Timed out")
	m, err := p.session.Queue("resize", concurrency.Visibility(time.Hour)).Pop(ctx)
	noError(p.t, err)
	p.awaitFact("Attempts", "2")
	noError(p.t, q.Fail(ctx, m.ID, 0, "out of memory"))
	p.awaitFact("State", "Dead letter")

	companion := p.session.Queue("resize", concurrency.DeadLetters(), concurrency.Visibility(time.Hour))
	_, err = companion.Pop(ctx)
	noError(p.t, err)
	p.awaitText("{resize}/.dead")
	p.awaitFact("State", "Taken")
	p.click("Cancel")
	p.awaitTrue(`question.includes("aborts its handler")`)
	p.awaitText("This job is no longer in the queue")
	p.wantDepth(companion, concurrency.Depth{})
}

// queueGrants returns what 'kvctl role grant' grants for a permission on a queue.
func queueGrants(permission, queue string) (grants []client.Permission) {
	for _, g := range kvdpb.QueueGrants(permission, queue) {
		grants = append(grants, client.Permission{Kind: g.Kind.DisplayName(), Prefix: string(g.Prefix)})
	}
	return grants
}

// addUserWith creates a user with a role of its own, and returns its token.
func addUserWith(t *testing.T, root *client.Client, name string, grants ...client.Permission) string {
	t.Helper()
	_, err := root.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "of-" + name, Grant: grants})
	noError(t, err)
	user, err := root.Admin().UpdateUser(t.Context(), client.UserChange{Name: name, Create: true, AddRoles: []string{"of-" + name}, Token: &client.NewToken{}})
	noError(t, err)
	return user.Token
}

// TestQueuePermissions: each role sees only its queues, is told that there may be others, and is offered only what it may do.
func TestQueuePermissions(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c, root, _ := startWithAuthentication(t)
	p := openQueuesPage(t, root, "https://"+c.Node(0).HTTPAddr+"/ui/#/")
	jobs := p.withDeadLetters("jobs", 2)
	secretID, err := p.queue("{jobs}/payroll").Enqueue(ctx, []byte("salary"))
	noError(t, err)
	_, err = p.session.Queue("jobs", concurrency.DeadLetters(), concurrency.Visibility(time.Hour)).Pop(ctx)
	noError(t, err)
	letters, err := jobs.Dead(ctx, 1)
	noError(t, err)

	for _, role := range []struct {
		name    string
		grants  []client.Permission
		buttons string // "" if it may not read the queue
	}{
		{"viewer", []client.Permission{{Kind: "view"}}, ""},
		{"producer", queueGrants("queue-push", "jobs"), ""},
		{"reader", []client.Permission{{Kind: "read", Prefix: concurrency.QueuePrefix("jobs")}}, "none"},
		{"worker", queueGrants("queue", "jobs"), "Pause,Retry all,Drop all,Retry,Drop"},
	} {
		p.logIn(addUserWith(t, root, role.name, role.grants...))
		p.awaitText("Log out")
		p.goTo(p.ui + "waits")

		if role.buttons == "" {
			p.awaitText("No queues that you may see.")
			p.awaitText("in 0 queues that you may see")
			p.goTo(p.ui + "job/jobs/" + letters[0].ID)
			p.awaitText("Permission required")
		} else {
			const buttons = `[...document.querySelectorAll("main :is(.toolbar > button, .actions button)")].map(e => e.innerText).join() || "none"`
			p.awaitColumn("Queue", "jobs", "{jobs}/.dead")
			p.showQueue("jobs")
			p.awaitColumn("Message", "letter 1")
			p.awaitTrue("(" + buttons + ") === " + quoteJS(role.buttons))
			p.showQueue("{jobs}/.dead")
			p.awaitColumn("Message", "letter 0")
			p.awaitTrue(fmt.Sprintf("(%s).includes('Cancel') === %t", buttons, role.name == "worker"))
			p.goTo(p.ui + "job/jobs/" + secretID)
			p.awaitText("This job is no longer in the queue")
		}
		p.goTo(p.ui + "job/" + url.PathEscape("{jobs}/payroll/"+secretID))
		p.awaitText("Permission required")
		p.click("Log out")
	}
}

// TestListRecovers: a list that fails to load says so and shows the age of its rows, and recovers without a click.
func TestListRecovers(t *testing.T) {
	t.Parallel()
	var waiting atomic.Pointer[map[string]any]
	serve := func(name string) {
		message := map[string]any{"id": name, "push_id": name, "name": name, "size": 0, "since": "2030-01-31T09:00:00Z"}
		waiting.Store(&map[string]any{"messages": []any{message}})
	}
	node := fakeNode(t, func(path string) any {
		if page := waiting.Load(); page != nil && path == "queues/jobs/waiting" {
			return page
		}
		return map[string]any{"whoami": map[string]string{"mode": "off"}, "queues/jobs": jsonapi.Depth{Waiting: 1}}[path]
	})

	page := startBrowser(t).openTab(node.URL + "/ui/#/queue/jobs")
	page.awaitText("Failed to load this list. The cluster did not respond (no majority).")
	serve("first")
	page.awaitColumn("Name", "first")
	waiting.Store(nil)
	page.awaitText("Failed to load this list.")
	page.awaitText("As of ")
	page.awaitColumn("Name", "first")
	page.checkFit("failed list")
	serve("second")
	page.awaitColumn("Name", "second")
	page.awaitTrue(`!/Failed|As of/.test(document.body.innerText)`)
}
