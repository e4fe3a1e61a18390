//go:build browser

package browser

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// failingScript fails like a Python program whose traceback is longer than a reason.
const failingScript = `exec >&2
echo 'Traceback (most recent call last):'
for i in $(seq "$(cat)"); do printf '  File "/app/mailer.py", line %d, in send\n    return deliver(job["to"])\n' "$i"; done
echo "KeyError: 'to'"
exit 1`

// TestPagesAgreeWithKvctl: the pages show the error and the worker of a command that has failed, and kvctl takes the IDs that they show.
func TestPagesAgreeWithKvctl(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	p := openQueuesPage(t, c.Client(), "http://"+c.Node(0).HTTPAddr+"/ui/#/")
	command := func(args ...string) *exec.Cmd {
		args = append([]string{"--endpoints", c.Endpoints()[0]}, args...)
		return exec.CommandContext(ctx, filepath.Join(filepath.Dir(cluster.Build(t)), "kvctl"), args...)
	}
	kvctl := func(args ...string) string {
		t.Helper()
		out, err := command(args...).CombinedOutput()
		if err != nil {
			t.Fatalf("kvctl %q: %v: %s", args, err, out)
		}
		return string(out)
	}
	shown := func(selector string) string {
		t.Helper()
		p.awaitTrue(`document.querySelector(` + quoteJS(selector) + `) != null`)
		return p.eval(`document.querySelector(` + quoteJS(selector) + `).innerText`).(string)
	}

	const summary = "exit status 1: KeyError: 'to'"
	q := p.session.Queue("mail", concurrency.Visibility(time.Hour), concurrency.Worker("web-1:4711"))
	// failOnce pushes a job for each length of a traceback, and runs a worker until all have failed.
	failOnce := func(backoff string, frames ...string) {
		for _, count := range frames {
			noError(t, q.Push(ctx, []byte(count)))
		}
		worker := command("queue", "work", "mail", "--backoff", backoff, "--", "sh", "-c", failingScript)
		noError(t, worker.Start())
		poll.Eventually(t, pageTimeout, 10*time.Millisecond, func() error {
			if depth, err := q.Depth(ctx); depth != (concurrency.Depth{Delayed: uint64(len(frames))}) {
				return fmt.Errorf("got %+v and %w, want only delayed jobs", depth, err)
			}
			return nil
		})
		noError(t, q.Pause(ctx)) // so that it cannot take a job again
		noError(t, worker.Process.Signal(os.Interrupt))
		_ = worker.Wait() // any exit status is fine
		noError(t, q.Resume(ctx))
	}
	failOnce("1h", "2", "40")
	if got := kvctl("queue", "list", "mail", "--state", "delayed"); strings.Count(got, summary) != 2 {
		t.Errorf("kvctl lists %s, want two jobs with %q", got, summary)
	}
	p.awaitCells("Queues", "Last error", summary)
	p.click("mail")
	p.awaitTrue(`[...document.querySelectorAll("[data-head='Last error']")].filter(e => /^` + summary + `\non .+:\d+$/.test(e.innerText)).length === 2`)
	p.checkFit("tracebacks")
	kvctl("queue", "cancel", "mail", shown("[data-head=ID]"))
	p.wantDepth(q, concurrency.Depth{Delayed: 1})
	kvctl("queue", "purge", "mail")

	// A running job keeps the end of its last error, and its worker, if it is dead-lettered.
	failOnce("2s", "40")
	_, err := q.Pop(ctx)
	noError(t, err)
	p.click("Taken")
	p.awaitColumn("Worker", "web-1:4711")
	p.eval(`document.querySelector("[data-head=ID] a").click()`)
	p.awaitFact("Worker", "web-1:4711")
	failedOn := shown("[data-key='allLast error'] header .soft")
	kvctl(strings.Fields(shown(".tasks > :last-child code"))[1:]...)
	p.awaitFact("State", "Waiting")
	_, err = q.Pop(ctx)
	noError(t, err)
	p.answerQuestions(true)
	p.click("Dead-letter")
	p.awaitFact("State", "Dead letter")
	p.awaitFact("Worker", strings.TrimPrefix(failedOn, "on "))
	p.awaitTrue(`/^dead-lettered in the dashboard: exit status 1: .*KeyError: 'to'$/s.test(document.querySelector("pre").innerText)`)
	p.awaitText("dead-lettered in the dashboard: " + summary)
	p.checkFit("dead letter with a traceback")

	kvctl("queue", "dead", "retry", "mail", shown(".path b"))
	p.awaitFact("State", "Waiting")
	p.failAll(q, 1, func(int) string { return "again" })
	p.click("mail")
	p.click("Dead letters")
	p.awaitFirstCell("Last error", "again\non web-1:4711")
	kvctl("queue", "dead", "drop", "mail", shown("[data-head=ID]"))
	p.wantDepth(q, concurrency.Depth{})

	requestLock(t, p.client, "nightly", client.LockRequest{Owner: "cron"})
	p.goTo(p.ui + "lock/nightly")
	kvctl("lease", "revoke", shown("[data-head=Lease]"))
	p.awaitText("No client holds this lock.")
}
