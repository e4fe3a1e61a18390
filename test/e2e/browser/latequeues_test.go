//go:build browser

package browser

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// virtualWorkers are the workers of a virtualCluster. Only its steps may use them.
type virtualWorkers struct {
	running sync.WaitGroup
	cancels []context.CancelFunc
}

// start pushes jobs, and runs a worker with default options for them.
func (w *virtualWorkers) start(cl *client.Client, name string, jobs int, handle func(context.Context, concurrency.Message) error) error {
	ctx, cancel := context.WithCancel(context.Background())
	w.cancels = append(w.cancels, cancel)
	q := concurrency.NewQueue(cl, name, concurrency.Worker(name+"-1:4711"))
	err := pushJobs(q, jobs)
	w.running.Go(func() {
		_ = q.Work(ctx, handle, concurrency.Grace(0), concurrency.OnError(func(concurrency.Message, error) {})) // the page shows whether it works
	})
	return err
}

func (w *virtualWorkers) stop(*sim.Cluster, *client.Client) error {
	for _, cancel := range w.cancels {
		cancel()
	}
	w.running.Wait()
	return nil
}

func pushJobs(q *concurrency.Queue, count int) (err error) {
	for i := range count {
		err = errors.Join(err, q.Push(context.Background(), fmt.Append(nil, "job ", i)))
	}
	return err
}

func hang(ctx context.Context, _ concurrency.Message) error {
	<-ctx.Done()
	return ctx.Err()
}

// awaitLate waits until the overview lists these statuses, each with the links of its line.
func (p *tab) awaitLate(lines string) {
	p.t.Helper()
	p.awaitTrue(`[...document.querySelectorAll(".late > div")].map(e => [...e.querySelectorAll("dt, a")].map(e => e.innerText).join(" ")).join("; ") === ` +
		quoteJS(lines))
}

// TestLateQueues: the overview names each late queue long before its alert, and leads to the cause.
func TestLateQueues(t *testing.T) {
	t.Parallel()
	withVirtualCluster(t, func(v *virtualCluster) {
		p := queuesPage{tab: startBrowser(t).openTab(v.ui + "overview"), ui: v.ui}
		p.awaitText("The cluster is healthy.")
		var workers virtualWorkers
		defer v.do(workers.stop)
		noError(t, v.do(func(_ *sim.Cluster, cl *client.Client) error {
			ctx := context.Background()
			mail := concurrency.NewQueue(cl, "mail", concurrency.MaxAttempts(1))
			err := pushJobs(mail, 1)
			old, popErr := mail.Pop(ctx)
			err = errors.Join(err, popErr, mail.Fail(ctx, old.ID, 0, "an old error"))

			crashed := concurrency.NewQueue(cl, "crashed")
			err = errors.Join(err, pushJobs(crashed, 4))
			_, popErr = crashed.PopMany(ctx, 4)

			return errors.Join(err, popErr,
				workers.start(cl, "mail", 6, func(context.Context, concurrency.Message) error { return errors.New("card declined") }),
				workers.start(cl, "images", 3, hang),
				workers.start(cl, "fine", 3, func(context.Context, concurrency.Message) error { return nil }),
				pushJobs(concurrency.NewQueue(cl, "unserved"), 1),
				concurrency.NewQueue(cl, "reports").Pause(ctx))
		}))

		v.advance(t, 3*time.Minute)
		p.awaitLate("Failing mail; No worker unserved crashed; Behind images; Paused reports")
		p.checkFit("late queues")
		p.click("crashed")
		p.awaitFact("Status", "No worker")
		p.awaitColumn("Worker", "Timed out", "Timed out", "Timed out", "Timed out")
		p.checkFit("queue without a worker")
		p.answerQuestions(false)
		p.click("Cancel")
		p.awaitTrue(`question.endsWith("This deletes it.")`)

		v.advance(t, 17*time.Minute)
		p.click("Queues")
		p.awaitCells("Queues", "Queue", "mail", "crashed", "unserved", "images", "reports")
		p.awaitCells("Queues", "Status", "Failing", "No worker", "No worker", "Behind", "Paused")
		p.awaitCells("Queues", "Last error", "card declined")
		p.awaitFact("Late queues", "5")
		p.checkFit("list of late queues")

		// A phone has no table, but can sort.
		p.emulateScreen(390, false)
		p.sortTable("Queues", "Oldest")
		p.awaitTrue(`["images", "unserved", "crashed"].includes(document.querySelector("[data-head=Queue]").innerText)`)
		p.emulateScreen(1280, false)

		p.click("Overview")
		p.awaitText("KvdQueueFailing\n queue mail: every attempt has failed for")
		p.eval(`document.querySelector("[data-key=KvdQueueFailing] a").click()`)
		p.awaitFact("Status", "Failing")
		p.awaitFirstCell("Last error", "card declined\non mail-1:4711")
		p.awaitFact("Last error", "card declined")
		p.awaitText("UTC on mail-1:4711")
		p.checkFit("failing queue")
		p.eval(`document.querySelector("[data-head=ID] a").click()`)
		p.awaitFact("Worker", "mail-1:4711")
		p.awaitFact("Queue", "Failing")
		p.checkFit("failing job")
	})
}

// TestHourLongAlerts: a forgotten pause and a hung job raise their alerts after an hour, whose links lead to the buttons that end them.
func TestHourLongAlerts(t *testing.T) {
	t.Parallel()
	withVirtualCluster(t, func(v *virtualCluster) {
		var workers virtualWorkers
		defer v.do(workers.stop)
		noError(t, v.do(func(_ *sim.Cluster, cl *client.Client) error {
			images := concurrency.NewQueue(cl, "images")
			return errors.Join(workers.start(cl, "images", 1, hang), images.PushWith(context.Background(), nil, concurrency.PushDelay(24*time.Hour)))
		}))
		p := queuesPage{tab: startBrowser(t).openTab(v.ui + "queue/reports"), ui: v.ui}
		p.awaitFact("Status", "Empty")
		p.answerQuestions(true)
		p.click("Pause")
		p.awaitFact("Status", "Paused")

		v.advance(t, 59*time.Minute)
		p.click("Overview")
		p.awaitText("All shards are available, but a queue is late.")
		p.awaitLate("Paused reports")

		v.advance(t, 3*time.Minute)
		p.awaitText("All shards are available, but 2 alerts need attention.")
		p.awaitText("KvdQueuePaused\n queue reports: paused for ")
		p.awaitText("KvdJobHung\n queue images: a job has been running for ")
		p.checkFit("hour-long alerts")

		p.eval(`document.querySelector("[data-key=KvdJobHung] a").click()`)
		p.awaitColumn("Worker", "images-1:4711")
		p.click("Cancel")
		p.awaitText("Canceled job")
		p.click("Overview")
		p.awaitText("KvdQueuePaused")
		p.eval(`document.querySelector("[data-key=KvdQueuePaused] a").click()`)
		p.click("Resume")
		p.awaitFact("Status", "Empty")

		v.advance(t, 20*time.Second)
		p.click("Overview")
		p.awaitText("The cluster is healthy.")
		p.awaitLate("")
	})
}

// TestTenantQueues: 5,000 queues can be read as one prefix with their totals and the worst of them, and are not scanned at each refresh.
func TestTenantQueues(t *testing.T) {
	t.Parallel()
	withVirtualCluster(t, func(v *virtualCluster) {
		noError(t, v.do(func(_ *sim.Cluster, cl *client.Client) error {
			ctx := context.Background()
			for batch := range 20 {
				_, err := cl.Transact(ctx, func(tx *client.Tx) (err error) {
					for i := range 250 {
						err = errors.Join(err, concurrency.NewQueue(cl, fmt.Sprintf("app/mail/%04d", 250*batch+i)).PushTx(tx, nil))
					}
					return err
				})
				if err != nil {
					return err
				}
			}
			time.Sleep(2 * time.Minute)

			worst := concurrency.NewQueue(cl, "app/mail/4321")
			err := errors.Join(pushJobs(concurrency.NewQueue(cl, "billing"), 7), concurrency.NewQueue(cl, "app/mail/0017").Pause(ctx))
			for range 3 {
				m, popErr := worst.Pop(ctx)
				err = errors.Join(err, popErr, worst.Fail(ctx, m.ID, 0, "mailbox full"))
			}
			time.Sleep(20 * time.Second)
			return err
		}))

		p := queuesPage{tab: startBrowser(t).openTab(v.ui + "overview"), ui: v.ui}
		p.awaitText("Late queues")
		p.checkFit("overview of tenants")
		const scans = `performance.getEntriesByType("resource").filter(e => e.name.includes("/v1/queues"))`
		p.awaitTrue(scans + `.length === 0 && document.querySelectorAll(".late a").length === 8`)

		p.eval(`document.querySelector(".late [href='#/queues/']").click()`)
		p.awaitColumn("Prefix", "app/mail/")
		p.awaitColumn("Queues", "5,000")
		p.awaitColumn("Late", "1 failing\n4,998 no worker\n1 paused")
		p.awaitFirstCell("Worst queue", "app/mail/4321\nmailbox full")
		p.awaitFact("Waiting messages", "5,007")
		p.checkFit("prefixes")

		p.click("app/mail/")
		p.awaitText("1–25 of 5,000")
		p.awaitFact("Waiting messages", "5,000")
		p.awaitFirstCell("Queue", "app/mail/4321")
		p.checkFit("prefix")
		p.awaitTrue(scans + `.length >= 3`)
		starts := scans + `.map(e => e.startTime)`
		if rest := p.eval(starts + `[2] - ` + starts + `[1]`).(float64); rest < 5000 {
			t.Errorf("the page has scanned the queues again after %.0f ms, want at least 5,000", rest)
		}
		t.Logf("the scans took %v ms", p.eval(scans+`.map(e => Math.round(e.duration)).join()`))
	})
}

// TestLateQueuesOfOthers: a viewer learns that a queue is late, but not its name.
func TestLateQueuesOfOthers(t *testing.T) {
	t.Parallel()
	c, root, _ := startWithAuthentication(t)
	for _, name := range []string{"payroll", "mail"} {
		noError(t, concurrency.NewQueue(root, name).Pause(t.Context()))
	}
	page := startBrowser(t).openTab("https://" + c.Node(0).HTTPAddr + "/ui/")
	page.logIn(addUserWith(t, root, "viewer", client.Permission{Kind: "view"}))
	page.awaitText("at least 2 queues that you may not see")

	page.click("Log out")
	page.logIn(addUserWith(t, root, "mailer", append(queueGrants("queue", "mail"), client.Permission{Kind: "view"})...))
	page.awaitLate("Paused mail and at least 1 more")
}

// TestQueueAddresses: links and reloads lead to the list that they name, and a wrong address does not pass for a working queue.
func TestQueueAddresses(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	p := openQueuesPage(t, c.Client(), "http://"+c.Node(0).HTTPAddr+"/ui/#/")
	for i := range 25 {
		requestLock(t, p.client, fmt.Sprint("lock-", i), client.LockRequest{})
	}
	const name = "odd?state=dead"
	noError(t, p.withDeadLetters(name, 1).PushWith(t.Context(), []byte("later"), concurrency.PushDelay(time.Hour)))
	reload := func() {
		p.eval(`window.isOld = true; location.reload()`)
		p.awaitTrue(`!window.isOld`)
	}

	p.click(name)
	p.awaitColumn("Message", "letter 0")
	p.click("Delayed")
	p.awaitColumn("Message", "later")
	reload()
	p.awaitColumn("Message", "later")
	p.eval(`document.querySelector("[data-head=ID] a").click()`)
	p.awaitFact("State", "Delayed")
	p.click(name)
	p.awaitColumn("Message", "later")
	reload()
	p.awaitColumn("Message", "later")

	isInView := func(title string) string { return tableJS(title) + `?.getBoundingClientRect().top < innerHeight / 2` }
	p.click("Queues")
	p.awaitTrue(isInView("Queues"))
	p.goTo(p.ui + "lease/1")
	p.click("Leases")
	p.awaitTrue(isInView("Leases"))
	p.checkFit("list of leases")

	for page, list := range map[string]string{"queue/": "Queues", "job": "Queues", "lease/": "Leases", "lock/": "Locks"} {
		p.goTo(p.ui + "queue/mial")
		p.awaitFact("Status", "Empty")
		p.goTo(p.ui + page)
		p.awaitTrue(isInView(list) + ` && !document.body.innerText.includes("NaN")`)
	}
	p.goTo(p.ui + "queue/mial")
	p.awaitText("a mistyped name looks the same")
	p.checkFit("mistyped queue")
}
