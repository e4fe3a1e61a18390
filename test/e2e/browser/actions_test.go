//go:build browser

package browser

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"sync/atomic"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// resendingProxy sends each write twice, as Chromium and nginx do if a connection closes before the response.
type resendingProxy struct {
	*httptest.Server
	// between is passed to the next write, which calls it after its first attempt.
	between atomic.Pointer[func()]
}

func startResendingProxy(t *testing.T, addr string) *resendingProxy {
	p := &resendingProxy{}
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: addr})
	forward.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(http.StatusBadGateway) }
	p.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			body, _ := io.ReadAll(r.Body) // the node rejects a partial one
			r.Body = io.NopCloser(bytes.NewReader(body))
			forward.ServeHTTP(httptest.NewRecorder(), r)
			if between := p.between.Swap(nil); between != nil {
				(*between)()
			}
			r.Body = io.NopCloser(bytes.NewReader(body))
		}
		forward.ServeHTTP(w, r)
	}))
	t.Cleanup(p.Close)
	return p
}

// clickAround clicks a button, and calls change between the two attempts of its write.
func (proxy *resendingProxy) clickAround(p queuesPage, label string, change func()) {
	p.t.Helper()
	attempted, changed := make(chan struct{}), make(chan struct{})
	defer close(changed)
	proxy.between.Store(new(func() {
		close(attempted)
		<-changed
	}))
	p.click(label)
	<-attempted
	change()
}

// TestActionsHitOnce: an action changes only the object that was shown, even if its request is resent or its question stays open.
func TestActionsHitOnce(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	proxy := startResendingProxy(t, c.Node(0).HTTPAddr)
	p := openQueuesPage(t, c.Client(), proxy.URL+"/ui/#/")
	p.awaitText("No queues.")
	for name, run := range map[string]func(queuesPage, *resendingProxy){
		"dead letters": sparesLaterDeadLetters,
		"release":      reportsResentRelease,
		"next job":     sparesReplacedNextJob,
		"dots":         reachesQueuesNamedWithDots,
	} {
		t.Run(name, func(sub *testing.T) {
			p.t = sub
			defer func() { p.t = t }()
			p.answerQuestions(true)
			run(p, proxy)
		})
	}
}

// sparesLaterDeadLetters: a resent request leaves the jobs alone that have failed since its first attempt.
func sparesLaterDeadLetters(p queuesPage, proxy *resendingProxy) {
	q := p.withDeadLetters("resent", 5)
	failOne := func() { p.failAll(q, 1, func(int) string { return "again" }) }
	p.showQueue("resent")

	proxy.clickAround(p, "Retry all", failOne)
	p.awaitText(`Retried 5 dead letters of queue "resent".`)
	p.wantDepth(q, concurrency.Depth{Waiting: 4, Dead: 1})

	p.awaitFact("Dead letters", "1")
	proxy.clickAround(p, "Drop all", failOne)
	p.awaitText(`Dropped 1 dead letter of queue "resent".`)
	p.wantDepth(q, concurrency.Depth{Waiting: 3, Dead: 1})

	p.awaitColumn("Message", "letter 1")
	p.click("Drop")
	p.awaitText("Dropped job")
	failOne()
	p.awaitColumn("Message", "letter 2")
	p.click("Retry")
	p.awaitText("Retried job")
	p.click("Waiting")
	p.click("Cancel")
	p.awaitText("Canceled job")
	p.wantDepth(q, concurrency.Depth{Waiting: 2})
}

// confirmAfter makes the page send requests while its next question is open, and then confirm. js sends them with send.
func (p queuesPage) confirmAfter(js string) {
	p.eval(`window.confirm = text => {
		const send = (method, path, body) => {
			const request = new XMLHttpRequest()
			request.open(method, "../v1/queues/" + path, false)
			request.send(body)
			return JSON.parse(request.responseText)
		}
		window.question = text
		` + js + `
		return true
	}`)
}

// TestActionsSpareWhatWasNotShown: an action leaves the dead letters and the next job that appear while its question is open.
func TestActionsSpareWhatWasNotShown(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	p := openQueuesPage(t, c.Client(), "http://"+c.Node(0).HTTPAddr+"/ui/#/")
	ctx, q := p.t.Context(), p.withDeadLetters("open", 3)
	p.pushMany(42, func(tx *client.Tx, _ int) error { return q.PushTx(tx, nil) })
	failMore := func(count int) {
		p.confirmAfter(fmt.Sprintf(`const { messages } = send("POST", "open/batch/pop?count=%d")
			send("POST", "open/settle", JSON.stringify({ jobs: messages.map(({ id }) => ({ id, outcome: "fail", max_attempts: 1 })) }))`, count))
	}
	p.showQueue("open")
	p.click("Dead letters")
	p.awaitFact("Dead letters", "3")

	failMore(40)
	p.click("Drop all")
	p.awaitText(`Dropped 3 dead letters of queue "open".`)
	p.awaitTrue(`question.includes("has 3 dead letters")`)
	p.wantDepth(q, concurrency.Depth{Waiting: 2, Dead: 40})

	p.awaitFact("Dead letters", "40")
	failMore(2)
	p.click("Retry all")
	p.awaitText(`Retried 40 dead letters of queue "open".`)
	p.wantDepth(q, concurrency.Depth{Waiting: 40, Dead: 2})

	q = p.queue("running")
	_, err := q.PushJob(ctx, "page", nil)
	noError(p.t, err)
	_, err = q.Pop(ctx)
	noError(p.t, err)
	for _, page := range []struct{ route, text string }{{"queue/running", "web-1:4711"}, {"job/running/name=page", "Release it"}} {
		p.goTo(p.ui + page.route)
		p.awaitText(page.text)
		p.confirmAfter(`send("PUT", "running/job?job=page", "unseen")`)
		p.click("Cancel")
		p.awaitText("the job has got a next job meanwhile")
		p.eval(`document.querySelector(".results").replaceChildren()`)
		p.wantDepth(q, concurrency.Depth{Taken: 1, Delayed: 1})
	}
	p.awaitRefresh()
	p.answerQuestions(true)
	p.click("Cancel")
	p.awaitText(`Canceled job "page".`)
	p.wantDepth(q, concurrency.Depth{})
}

// reportsResentRelease: a release that has succeeded is not reported as a failure.
func reportsResentRelease(p queuesPage, _ *resendingProxy) {
	requestLock(p.t, p.client, "resent", client.LockRequest{Owner: "stuck"})
	requestLock(p.t, p.client, "resent", client.LockRequest{Owner: "next"})
	p.goTo(p.ui + "lock/resent")
	p.click("Release")
	p.awaitText(`Released lock "resent" held by "stuck"`)
	p.awaitCells("Holders", "Owner", "next")
}

// sparesReplacedNextJob: a next job has no ID, but Cancel still does not hit another job that has taken its name.
func sparesReplacedNextJob(p queuesPage, _ *resendingProxy) {
	ctx, q := p.t.Context(), p.queue("successors")
	_, err := q.PushJob(ctx, "page", nil)
	noError(p.t, err)
	m, err := q.Pop(ctx)
	noError(p.t, err)
	_, err = q.PutJob(ctx, "page", []byte("shown"))
	noError(p.t, err)
	noError(p.t, q.Ack(ctx, m.ID))
	p.goTo(p.ui + "job/successors/name=page")
	p.awaitFact("State", "Next job")

	p.confirmAfter(`send("PUT", "successors/job?job=page", "unseen")`)
	p.click("Cancel")
	p.awaitText(`Failed to cancel job "page".`)
	p.wantDepth(q, concurrency.Depth{Waiting: 1})

	m, err = q.Pop(ctx)
	noError(p.t, err)
	_, err = q.PutJob(ctx, "page", []byte("shown again"))
	noError(p.t, err)
	noError(p.t, q.Ack(ctx, m.ID))
	p.goTo(p.ui + "job/successors/name=page")
	p.awaitText("shown again")
	p.awaitFact("State", "Next job")
	p.answerQuestions(true)
	p.click("Cancel")
	p.awaitText(`Canceled job "page".`)
	p.wantDepth(q, concurrency.Depth{})
}

// reachesQueuesNamedWithDots: in a path, such a name would lead to other queues.
func reachesQueuesNamedWithDots(p queuesPage, _ *resendingProxy) {
	for _, name := range []string{".", ".."} {
		q := p.withDeadLetters(name, 1)
		p.showQueue(name)
		p.click("Pause")
		p.awaitText(fmt.Sprintf("Paused queue %q.", name))
		p.wantDepth(p.queue("pause"), concurrency.Depth{})
		p.wantDepth(q, concurrency.Depth{Dead: 1, Paused: true})
		p.awaitColumn("Message", "letter 0")
	}
}
