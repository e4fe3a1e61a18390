//go:build languages

package languages

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// The workers below are the same program. Its variables are NAME, MODE (queue, prefix or dead), HANDLERS and LIMIT. It prints the queue,
// value and name of each job. A job "fail" fails, "quit" gives up, "commit" is acknowledged in a transaction, and one that begins with
// "hold" lasts until a file of that name exists.

const pythonTenantWorker = `
import asyncio, os, sys, time
import kvd
env = os.environ
options = dict(as_prefix=env["MODE"] != "queue", dead=env["MODE"] == "dead", concurrency=int(env["HANDLERS"]), max_in_flight=int(env["LIMIT"]))
def begin(job):
    os.write(1, f"run {job.queue.removesuffix('/.dead')} {job.text} {job.name or ''}\n".encode())
    if job.text == "fail":
        raise RuntimeError("declined")
    if job.text == "quit" and not options["dead"]:
        raise kvd.GiveUp("declined")
def is_held(job):
    return job.text.startswith("hold") and not os.path.exists(job.text)
def commit(tx, job):
    tx.put("done", job.queue)
    tx.ack(job.queue, job)

def handle(job):
    begin(job)
    while is_held(job):
        time.sleep(0.05)
    if job.text == "commit":
        client.transact(lambda tx: commit(tx, job))

async def handle_async(job):
    async def commit_async(tx):
        commit(tx, job)
    begin(job)
    while is_held(job):
        await asyncio.sleep(0.05)
    if job.text == "commit":
        await client.transact(commit_async)

client = getattr(kvd, sys.argv[1])(env["URLS"].split(","), token=env["KVCTL_TOKEN"])
if isinstance(client, kvd.Client):
    client.work(env["NAME"], handle, **options)
else:
    asyncio.run(client.work(env["NAME"], handle_async, **options))`

const javaScriptTenantWorker = `
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
const { Client, GiveUp } = await import(process.argv[1]);
const { NAME, MODE, HANDLERS, LIMIT, URLS, KVCTL_TOKEN } = process.env;
const client = new Client(URLS.split(","), { token: KVCTL_TOKEN });
async function handle(job) {
  console.log("run", job.queue.replace("/.dead", ""), job.text, job.name ?? "");
  if (job.text === "fail") throw new Error("declined");
  if (job.text === "quit" && MODE !== "dead") throw new GiveUp("declined");
  while (job.text.startsWith("hold") && !existsSync(job.text)) await sleep(50);
  if (job.text !== "commit") return;
  await client.transact((tx) => {
    tx.put("done", job.queue);
    tx.ack(job.queue, job);
  });
}
await client.work(NAME, handle, { asPrefix: MODE !== "queue", dead: MODE === "dead", concurrency: +HANDLERS, maxInFlight: +LIMIT });`

// A command must leave the ack to kvctl.
const shellTenantWorker = `
case $MODE in
  queue) set -- "$NAME" ;;
  prefix) set -- --prefix "$NAME" ;;
  dead) set -- --prefix "$NAME" --dead ;;
esac
exec "$0" queue work "$@" --concurrency "$HANDLERS" --max-in-flight "$LIMIT" --grace 0 -- sh -c '
  echo "run $KVD_QUEUE_NAME $KVD_QUEUE_VALUE $KVD_QUEUE_JOB"
  case $KVD_QUEUE_VALUE in
    fail) exit 1 ;;
    quit) [ "$MODE" = dead ] || exit 65 ;;
    hold*) until [ -e "$KVD_QUEUE_VALUE" ]; do sleep 0.1; done ;;
  esac'`

const (
	tenantsPrefix = "hooks/"
	// The workers' user may consume the queues under allowedPrefix and these two, but not secretQueue.
	allowedPrefix = tenantsPrefix + "allowed/"
	revokedQueue  = tenantsPrefix + "{revoked}"
	singleQueue   = "{single}/jobs"
	secretQueue   = tenantsPrefix + "{secret}"

	// probedTenants are enough to cover both shards.
	probedTenants = 8
)

// TestTenantWorkers: "Many queues" and "A limit per queue" in docs/using/workers.md hold in each client that has a worker loop, and in kvctl.
func TestTenantWorkers(t *testing.T) {
	t.Setenv("PYTHONPATH", example(t, "../client/python"))
	for name, command := range map[string][]string{
		"python":     {debianPython, "-B", "-c", pythonTenantWorker, "Client"},
		"asyncio":    {debianPython, "-B", "-c", pythonTenantWorker, "AsyncClient"},
		"typescript": {"node", "--input-type=module", "-e", javaScriptTenantWorker, example(t, "../client/typescript/lib/kvd.js")},
		"kvctl":      {"sh", "-c", shellTenantWorker, filepath.Join(filepath.Dir(cluster.Build(t)), "kvctl")},
	} {
		t.Run(name, func(t *testing.T) {
			s := newTenantScene(t, command)
			s.push(secretQueue, "hidden")
			s.checkTurns()

			s.startWorker(tenantsPrefix, "prefix", 10 /* handlers */, 2 /* limit */)
			s.checkLimits()
			s.checkNamesAndDelays()
			s.checkDeadLetters()
			if name != "kvctl" {
				s.checkAckInTransaction()
			}
			s.checkStuckQueues()
			s.checkFailovers()

			s.awaitDepth(secretQueue, concurrency.Depth{Waiting: 1})
			if strings.Contains(s.output(), "secret") {
				t.Error("a worker has learned the name of a queue that its user may not consume")
			}
		})
	}
}

// tenantScene is a cluster with authentication, and the workers of one client.
type tenantScene struct {
	t       *testing.T
	cluster *cluster.Cluster
	admin   *client.Client
	command []string
	dir     string // of the workers
	token   string // likewise
	probes  int
}

func readWrite(prefix string) []client.Permission {
	return []client.Permission{{Kind: "read", Prefix: prefix}, {Kind: "write", Prefix: prefix}}
}

func newTenantScene(t *testing.T, command []string) *tenantScene {
	s := &tenantScene{t: t, command: command, dir: t.TempDir()}
	rootToken, users := secure.NewToken(), filepath.Join(s.dir, "users.yaml")
	writeFile(t, filepath.Join(s.dir, "root.token"), []byte(rootToken))
	writeFile(t, filepath.Join(s.dir, "output"), nil)
	writeFile(t, users, []byte("users:\n  root: {roles: [admin], token-file: root.token}\n"))
	s.cluster = cluster.Start(t, cluster.Options{Nodes: 3, Shards: 2, Args: []string{"--initial-users", users}})
	s.admin = s.cluster.Connect(client.Config{Token: rootToken, Timeout: cluster.WaitTimeout})
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(s.output())
		}
	})

	grants := slices.Concat(
		readWrite("queue/"+allowedPrefix), readWrite(concurrency.QueuePrefix(revokedQueue)), readWrite(concurrency.QueuePrefix(singleQueue)), readWrite("done"))
	s.must(s.admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "worker", RawPrefixes: true, Grant: grants}))
	change := client.UserChange{Name: "worker", Create: true, AddRoles: []string{"worker"}, Token: new(client.NewToken)}
	user, err := s.admin.Admin().UpdateUser(t.Context(), change)
	s.must(user, err)
	s.token = user.Token
	return s
}

func (s *tenantScene) must(_ any, err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

// startWorker starts a worker that runs until the end of the test, or until stop.
func (s *tenantScene) startWorker(name, mode string, handlers, limit int) (stop func()) {
	output, err := os.OpenFile(filepath.Join(s.dir, "output"), os.O_WRONLY|os.O_APPEND, 0)
	s.must(output, err)
	defer output.Close()

	worker := exec.CommandContext(s.t.Context(), s.command[0], s.command[1:]...)
	worker.Dir = s.dir
	worker.Stdout = output
	worker.Stderr = output
	worker.Env = append(os.Environ(), "NAME="+name, "MODE="+mode, fmt.Sprint("HANDLERS=", handlers), fmt.Sprint("LIMIT=", limit),
		"URLS="+strings.Join(httpEndpoints(s.cluster), ","), "KVCTL_ENDPOINTS="+strings.Join(s.cluster.Endpoints(), ","), "KVCTL_TOKEN="+s.token)
	worker.Cancel = func() error { return worker.Process.Signal(syscall.SIGTERM) } // kvctl then ends its commands
	s.must(nil, worker.Start())

	stop = func() {
		_ = worker.Cancel()
		_ = worker.Wait()
	}
	s.t.Cleanup(stop)
	return stop
}

func (s *tenantScene) output() string {
	data, err := os.ReadFile(filepath.Join(s.dir, "output"))
	s.must(data, err)
	return string(data)
}

func tenant(id any) string { return fmt.Sprintf("%s{%v}", allowedPrefix, id) }

func (s *tenantScene) queue(name string) *concurrency.Queue {
	return concurrency.NewQueue(s.admin, name)
}

func (s *tenantScene) push(name string, values ...string) {
	s.t.Helper()
	s.must(s.admin.Transact(s.t.Context(), func(tx *client.Tx) (err error) {
		for _, value := range values {
			err = errors.Join(err, s.queue(name).PushTx(tx, []byte(value)))
		}
		return err
	}))
}

// release ends the jobs with a value that begins with "hold".
func (s *tenantScene) release(value string) { writeFile(s.t, filepath.Join(s.dir, value), nil) }

// runLine returns the beginning of what a worker prints for a job.
func runLine(queue, value string) string { return "run " + queue + " " + value + " " }

func (s *tenantScene) runs(queue, value string) int {
	return strings.Count(s.output(), runLine(queue, value))
}

func (s *tenantScene) awaitRuns(queue, value string, count int) {
	s.t.Helper()
	event := fmt.Sprintf("%d runs of %s in %s", count, value, queue)
	poll.Eventually(s.t, progressTimeout, 20*time.Millisecond, poll.True(event, func() bool { return s.runs(queue, value) >= count }))
}

func (s *tenantScene) awaitDepth(name string, want concurrency.Depth) {
	s.t.Helper()
	poll.Eventually(s.t, progressTimeout, 50*time.Millisecond, func() error {
		got, err := s.queue(name).Depth(s.t.Context())
		if err == nil && got != want {
			return fmt.Errorf("%s has the jobs %+v, want %+v", name, got, want)
		}
		return err
	})
}

// probe checks that the workers find new queues on all shards. By then, they have also had their chance at the earlier ones.
func (s *tenantScene) probe() {
	s.t.Helper()
	first := s.probes
	s.probes += probedTenants
	for i := first; i < s.probes; i++ {
		s.push(tenant(i), "probe")
	}
	for i := first; i < s.probes; i++ {
		s.awaitRuns(tenant(i), "probe", 1)
	}
}

// checkTurns: one handler gives all queues a turn before a backlog ends, and follows the priorities within each.
func (s *tenantScene) checkTurns() {
	flood, ranked := tenant("flood"), tenant("ranked")
	s.push(flood, append(slices.Repeat([]string{"early"}, 60), "last")...)
	s.push(ranked, "low")
	s.must(nil, s.queue(ranked).PushWith(s.t.Context(), []byte("high"), concurrency.Priority(9)))
	order := [][2]string{{runLine(ranked, "high"), runLine(ranked, "low")}, {runLine(ranked, "low"), runLine(flood, "last")}}
	for i := range probedTenants {
		s.push(tenant(i), "turn")
		order = append(order, [2]string{runLine(tenant(i), "turn"), runLine(flood, "last")})
	}

	stop := s.startWorker(tenantsPrefix, "prefix", 1 /* handlers */, 2 /* limit */)
	defer stop()
	s.awaitDepth(flood, concurrency.Depth{})
	output := s.output()
	for _, pair := range order {
		if before, _, found := strings.Cut(output, pair[1]); !found || !strings.Contains(before, pair[0]) {
			s.t.Fatalf("got no %q before %q", pair[0], pair[1])
		}
	}
}

// checkLimits: two workers together keep the limit of a queue, under a prefix or alone, and a job in backoff has no slot.
func (s *tenantScene) checkLimits() {
	limited := tenant("limited")
	defer s.startWorker(allowedPrefix, "prefix", 10 /* handlers */, 2 /* limit */)()
	for range 2 {
		defer s.startWorker(singleQueue, "queue", 10 /* handlers */, 1 /* limit */)()
	}
	limits := map[string]int{limited: 2, singleQueue: 1}
	for name, limit := range limits {
		s.push(name, "fail", "hold-limit", "hold-limit", "hold-limit", "hold-limit")
		s.awaitRuns(name, "hold-limit", limit)
	}
	s.probe()

	for name, limit := range limits {
		if got := s.runs(name, "hold-limit"); got != limit {
			s.t.Errorf("%s runs %d jobs, want %d", name, got, limit)
		}
	}
	s.release("hold-limit")
	for name := range limits {
		s.awaitRuns(name, "hold-limit", 4)
		s.must(s.queue(name).Purge(s.t.Context()))
	}
}

// checkNamesAndDelays: tenants can use the same name, whose next job waits for the running one. A delayed job wakes the worker.
func (s *tenantScene) checkNamesAndDelays() {
	ctx, names := s.t.Context(), []string{tenant("a"), tenant("b")}
	for _, name := range names {
		s.must(s.queue(name).PushJob(ctx, "page", []byte("hold-name")))
		s.awaitRuns(name, "hold-name", 1)
	}
	s.must(s.queue(names[0]).PutJob(ctx, "page", []byte("next")))
	s.must(nil, s.queue(names[1]).PushWith(ctx, []byte("soon"), concurrency.PushDelay(time.Second)))
	s.must(nil, s.queue(names[1]).PushWith(ctx, []byte("late"), concurrency.PushDelay(time.Hour)))
	s.awaitRuns(names[1], "soon", 1)
	if s.runs(names[0], "next") > 0 {
		s.t.Error("two runs of a name overlap")
	}

	s.release("hold-name")
	s.awaitDepth(names[0], concurrency.Depth{})
	s.awaitDepth(names[1], concurrency.Depth{Delayed: 1})
	if want := runLine(names[0], "next") + "page\n"; !strings.Contains(s.output(), want) {
		s.t.Errorf("got no line %q", want)
	}
}

// checkDeadLetters: a job dies in its own queue, and a worker for the prefix's dead letters gets it.
func (s *tenantScene) checkDeadLetters() {
	name := tenant("dead")
	s.push(name, "quit")
	s.awaitDepth(name, concurrency.Depth{Dead: 1})
	defer s.startWorker(tenantsPrefix, "dead", 1 /* handlers */, 2 /* limit */)()
	s.awaitRuns(name, "quit", 2)
	s.awaitDepth(name, concurrency.Depth{})
	s.awaitDepth(name+"/.dead", concurrency.Depth{})
}

func (s *tenantScene) checkAckInTransaction() {
	name := tenant("commit")
	s.push(name, "commit")
	s.awaitDepth(name, concurrency.Depth{})
	if res, err := s.admin.Txn(s.t.Context(), client.Txn{If: []client.Compare{client.IfValue("done", client.Equal, []byte(name))}}); !res.Succeeded {
		s.t.Errorf("got %+v and %v, want the effect of the job", res, err)
	}
}

// checkStuckQueues: the only worker continues next to queues that are paused, purged, full and denied.
func (s *tenantScene) checkStuckQueues() {
	ctx, paused, purged, full := s.t.Context(), tenant("paused"), tenant("purged"), tenant("full")
	for _, name := range []string{paused, full} {
		s.must(nil, s.queue(name).Pause(ctx))
	}
	s.push(paused, "resumed")
	s.push(full, "fail", "fail", "drained")
	s.push(purged, "hold-stuck", "hold-stuck", "dropped")
	s.push(revokedQueue, "hold-stuck", "hold-stuck", "denied")
	s.awaitRuns(purged, "hold-stuck", 2)
	s.awaitRuns(revokedQueue, "hold-stuck", 2)

	s.must(s.queue(purged).Purge(ctx))
	s.must(s.admin.Admin().UpdateRole(ctx, client.RoleChange{Name: "worker", RawPrefixes: true, Revoke: readWrite(concurrency.QueuePrefix(revokedQueue))}))
	s.must(s.admin.Admin().SetQuota(ctx, client.QuotaChange{Prefix: concurrency.QueuePrefix(full), Bytes: new(uint64(1))}))
	poll.Eventually(s.t, progressTimeout, 100*time.Millisecond, poll.True("the quota to be enforced", func() bool {
		return errors.Is(s.queue(full).Push(ctx, []byte("drained")), client.ErrQuota)
	}))
	s.must(nil, s.queue(full).Resume(ctx))
	s.release("hold-stuck")
	s.awaitRuns(full, "drained", 1)
	s.probe()

	if got := s.runs(paused, "resumed") + s.runs(revokedQueue, "denied"); got > 0 {
		s.t.Errorf("%d jobs of the paused and the denied queue have run", got)
	}
	s.awaitDepth(purged, concurrency.Depth{})
	s.awaitDepth(revokedQueue, concurrency.Depth{Waiting: 1, Taken: 2})
	s.must(nil, s.queue(paused).Resume(ctx))
	s.awaitRuns(paused, "resumed", 1)
	s.must(s.queue(full).Purge(ctx))
}

// checkFailovers: the waiting worker is woken after the loss of any node, be that its own or a leader.
func (s *tenantScene) checkFailovers() {
	for node := range s.cluster.Endpoints() {
		s.cluster.Kill(node)
		s.probe()
		s.cluster.StartNode(node)
		s.cluster.WaitHealthy(cluster.WaitTimeout)
	}
}
