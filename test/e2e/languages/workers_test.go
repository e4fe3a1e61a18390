//go:build languages

package languages

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestWorkersPage: each worker of the manual sends, postpones, abandons or retries a webhook, according to its response.
func TestWorkersPage(t *testing.T) {
	hooks := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		status, _ := strconv.Atoi(r.URL.Path[1:])
		w.WriteHeader(status)
	}))
	defer hooks.Close()

	dir := newNodeProject(t)
	run(t, dir, "npm", "install", "--install-links", example(t, "../client/typescript"))
	writeFile(t, filepath.Join(dir, "worker.ts"), []byte(listings(t, "workers", "ts")[0]+
		`await sendWebhooks(new (await import("kvd")).Client([process.env.URL!]));`))
	compileTypeScript(t, dir, "worker.ts")
	python := "import http.client, os, urllib.parse\nfrom collections.abc import Callable\nimport kvd\n" + listings(t, "workers", "python")[0] + `
def post(url):
    parts = urllib.parse.urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc)
    connection.request("POST", parts.path)
    return connection.getresponse().status
send_webhooks(kvd.Client([os.environ["URL"]]), post)`

	c := cluster.Start(t, cluster.Options{Nodes: 1})
	session, err := concurrency.NewSession(c.Client())
	if err != nil {
		t.Fatal(err)
	}
	defer session.Close(t.Context())
	q := session.Queue("webhooks")
	t.Setenv("URL", httpEndpoints(c)[0])
	t.Setenv("KVCTL_ENDPOINTS", c.Endpoints()[0])
	t.Setenv("PATH", filepath.Dir(cluster.Build(t))+string(os.PathListSeparator)+os.Getenv("PATH"))

	for language, command := range map[string][]string{
		"python":     {installPython(t, example(t, "../client/python")), "-c", python},
		"typescript": {"node", filepath.Join(dir, "worker.js")},
		"kvctl":      {"sh", "-c", "exec " + listings(t, "workers", "sh")[0]},
	} {
		t.Run(language, func(t *testing.T) {
			if _, err := q.Purge(t.Context()); err != nil {
				t.Fatal(err)
			}
			for _, status := range []string{"200", "429", "410", "500"} {
				if err := q.Push(t.Context(), []byte(hooks.URL+"/"+status)); err != nil {
					t.Fatal(err)
				}
			}

			worker := exec.CommandContext(t.Context(), command[0], command[1:]...)
			if err := worker.Start(); err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = worker.Wait() })
			poll.Eventually(t, progressTimeout, 100*time.Millisecond, func() error { return checkWebhooks(t, q) })
		})
	}
}

// TestPythonShutdown: with the manual's signal handler, a process pool terminates a task that hangs, and SIGTERM stops the worker.
func TestPythonShutdown(t *testing.T) {
	program := "import multiprocessing, os, signal, sys, threading, time\nimport kvd\n" + listings(t, "workers", "python")[1] + `
started = multiprocessing.get_context("fork").Event()
def hang():
    started.set()
    time.sleep(3600)
def handle(job):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        pool.apply_async(hang)
        started.wait()
    os.kill(os.getpid(), signal.SIGTERM)
client = kvd.Client(sys.argv[1:])
client.push("jobs", "")
client.work("jobs", handle, stop=stop)
print(client.purge("jobs"))`

	c := cluster.Start(t, cluster.Options{Nodes: 1})
	if got := run(t, example(t, "../client/python"), debianPython, "-B", "-c", program, httpEndpoints(c)[0]); got != "0\n" {
		t.Errorf("got %q jobs left, want 0", got)
	}
}

func checkWebhooks(t *testing.T, q *concurrency.Queue) error {
	var got strings.Builder
	for _, state := range []concurrency.MessageState{concurrency.StateWaiting, concurrency.StateTaken, concurrency.StateDelayed, concurrency.StateDead} {
		page, err := q.List(t.Context(), state, 10, "" /* token */)
		if err != nil {
			return err
		}
		for _, m := range page.Messages {
			fmt.Fprintf(&got, "%s %s %d %s\n", state, filepath.Base(string(m.Value)), m.Attempts, m.Reason)
		}
	}

	want := regexp.MustCompile(`^delayed 500 [1-4] .*\ndelayed 429 0 \ndead 410 1 .*the endpoint is gone\n$`)
	if !want.MatchString(got.String()) {
		return fmt.Errorf("got the jobs %q, want %s", &got, want)
	}
	return nil
}
