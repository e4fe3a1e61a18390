//go:build languages

package languages

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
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

// Each language has a program that runs all recipes concurrently until SIGTERM. Its environment has NAME, KVD_TOKEN, KVD_CA,
// and KVD_ENDPOINTS or KVD_GRPC_ENDPOINTS. It prints a line for each step:
//
//	session               it has created, renewed or updated app/sessions/NAME
//	rate N                it has incremented app/rate/shared to N
//	job BODY              it has run a job, which it counts in app/done/BODY; "poison" fails, and "slow..." outlasts its visibility
//	leader TOKEN          it holds app/leader, and has written the token to app/reign
//	observed OWNER TOKEN  it has seen a new leader
//	config N              it has seen this value of app/config/version
//	transfer              it has moved 1 from app/accounts/hot to app/accounts/NAME
//	order ID PRODUCT HOW  it has placed an order, which was paid, left unpaid or sold-out
//	expired               it has handled the payment timeout of an order
//	tick                  it has run the recurring job, which increments app/ticks/DUE
//	submitted N           it has submitted its Nth task for the customer NAME
//	task                  it has run a task, which it appends to app/log/CUSTOMER
//	batch ID              it has started a batch of the items a, bad and c, whose results are in upper case, except that bad fails
//	merged                it has counted a complete batch in app/merged/ID
//	answered ID RESULT    it has awaited a job, whose result is its ID in upper case
//	specified             it has changed the spec of the object NAME
//	reconciled            it has copied the spec of an object to app/applied/OBJECT
//	sent                  it has run a job of the rate-limited queue "emails"
var recipeSteps = []string{"session", "rate", "job", "leader", "observed", "config", "transfer", "order", "expired", "tick", "submitted", "task"}

// workflowSteps are the steps that the programs of the latest release lack.
var workflowSteps = []string{"batch", "merged", "answered", "specified", "reconciled", "sent"}

// scenarioPrograms returns the programs of the working tree, and those of the latest release with its own clients.
func scenarioPrograms(t *testing.T) map[string][]string {
	released := cluster.LatestSource(t)
	typeScript := filepath.Join(released, "client/typescript")
	run(t, typeScript, "ln", "-sfn", example(t, "../client/typescript/node_modules"), "node_modules")
	run(t, typeScript, "npm", "run", "--silent", "build")

	programs := make(map[string][]string)
	for prefix, source := range map[string]string{"": example(t, ".."), "released-": released} {
		binary := filepath.Join(t.TempDir(), "recipes")
		run(t, source, "go", "build", "-trimpath", "-o", binary, "./examples/recipes")
		python := filepath.Join(source, "client/python")
		programs[prefix+"go"] = []string{binary}
		programs[prefix+"python"] = []string{installPython(t, python), "-B", filepath.Join(python, "recipes/scenario.py")}
		programs[prefix+"typescript"] = []string{"node", filepath.Join(source, "client/typescript/dist/recipes/scenario.js")}
	}
	// The Python client of 1.5 needs a cluster whose upgrade is not finalized; see TestReleasedClients.
	delete(programs, "released-python")
	return programs
}

// shellWorkers returns kvctl workers for the queue "jobs". They print the step "job", but cannot count it together with their ack.
func shellWorkers(t *testing.T) map[string][]string {
	const job = `case $KVD_QUEUE_VALUE in poison) echo "this job always fails" >&2; exit 1 ;; slow*) sleep 12 ;; esac; echo "job $KVD_QUEUE_VALUE"`
	const args = `jobs --visibility 10s --max-attempts 5 -- sh -c "$1"`
	return map[string][]string{
		"kvctl": {"sh", "-c", `exec "$0" queue work --concurrency 2 ` + args, filepath.Join(filepath.Dir(cluster.Build(t)), "kvctl"), job},
		"released-kvctl": {
			"sh", "-c", `trap 'exit 0' TERM; while :; do "$0" queue pop --wait 10s ` + args + `; done`, cluster.BuildLatestKvctl(t), job,
		},
	}
}

const (
	openingBalance = 1_000_000
	// progressTimeout is far below the four minutes for which a client could wait on a hung node.
	progressTimeout = 90 * time.Second

	scenarioUsers = `
users:
  root: {roles: [admin], token-file: root}
  app: {roles: [app], token-file: app}
roles:
  app: {read: [app/], write: [app/], lock: [app/], queue: [jobs, timeouts, ticks, customers, parts, merges, tasks, objects, emails]}
`
)

type scenario struct {
	t        *testing.T
	dir      string
	cluster  *cluster.Cluster
	admin    *client.Client
	session  *concurrency.Session
	queue    *concurrency.Queue
	programs map[string]*exec.Cmd // those that run all recipes
	shells   map[string]*exec.Cmd // see shellWorkers
	jobs     []string             // those that must run
	removed  []string             // those that must not be counted
	version  int
}

// TestScenario: the recipes of all languages and kvctl workers, current and released, share a cluster with TLS and tokens. Each makes
// progress while any node is paused, killed or stopped, and the results add up. Use "make test-recipes".
func TestScenario(t *testing.T) {
	s := startScenario(t)
	c := s.cluster
	s.awaitProgress("all nodes run")
	s.check(s.queue.Push(t.Context(), []byte("poison")))

	for node, stop := range []func(int){c.Kill, c.Stop, c.Kill} {
		s.putWhileRunning()
		s.cancelWhileRunning()
		c.Pause(node)
		s.awaitProgress(fmt.Sprint("node ", node, " is paused"))
		c.Resume(node)
		c.WaitHealthy(cluster.WaitTimeout)

		// The clients have moved on to the next node.
		next := (node + 1) % 3
		stop(next)
		s.pauseQueue()
		s.awaitProgress(fmt.Sprint("node ", next, " is stopped"))
		c.StartNode(next)
		c.WaitHealthy(cluster.WaitTimeout)
	}

	s.put("app/rate/shared", 0) // removes the TTL
	s.awaitProgress("the counter was reset")
	s.eventually(s.checkDrained)
	all := maps.Clone(s.programs)
	maps.Copy(all, s.shells)
	for _, program := range all {
		s.check(program.Process.Signal(syscall.SIGTERM))
	}
	for name, program := range all {
		timer := time.AfterFunc(progressTimeout, func() { _ = program.Process.Kill() })
		if err := program.Wait(); err != nil {
			t.Errorf("%s: got %v after SIGTERM, want status 0", name, err)
		}
		timer.Stop()
	}

	s.checkCounts()
	s.checkRemoved()
	s.checkLeaders()
	s.checkOrders()
	s.checkTicks()
	s.checkTasks()
	s.checkBatches()
	s.checkAnswers()
	s.checkObjects()
	s.checkDeadLetter()
	s.eventually(s.checkExpired)
}

func startScenario(t *testing.T) *scenario {
	commands := scenarioPrograms(t)
	s := &scenario{t: t, dir: t.TempDir(), programs: map[string]*exec.Cmd{}, shells: map[string]*exec.Cmd{}}
	root, app := secure.NewToken(), secure.NewToken()
	for name, text := range map[string]string{"root": root, "app": app, "users.yaml": scenarioUsers} {
		writeFile(t, filepath.Join(s.dir, name), []byte(text))
	}
	c := cluster.Start(t, cluster.Options{Nodes: 3, Shards: 3, TLS: true, Args: []string{"--initial-users", filepath.Join(s.dir, "users.yaml")}})
	s.cluster = c
	s.admin = c.Connect(client.Config{Token: root, Timeout: progressTimeout})
	session, err := concurrency.NewSession(s.admin)
	s.check(err)
	t.Cleanup(func() { _ = session.Close(t.Context()) })
	s.session = session
	s.queue = session.Queue("jobs")
	s.put("app/accounts/hot", openingBalance)
	s.put("app/config/version", 0)
	for product, items := range openingStock {
		s.put("app/stock/"+product, items)
	}

	var urls []string
	for node := range 3 {
		urls = append(urls, "https://"+c.Node(node).HTTPAddr)
	}
	ca := filepath.Join(c.TLSDir, "ca.crt")
	for name, command := range commands {
		s.put("app/accounts/"+name, 0)
		s.programs[name] = s.startProgram(name, command, "NAME="+name, "KVD_TOKEN="+app, "KVD_CA="+ca, "NODE_EXTRA_CA_CERTS="+ca,
			"KVD_ENDPOINTS="+strings.Join(urls, ","), "KVD_GRPC_ENDPOINTS="+strings.Join(c.Endpoints(), ","))
	}
	for name, command := range shellWorkers(t) {
		s.shells[name] = s.startProgram(name, command, "KVCTL_TOKEN="+app, "KVCTL_CA="+ca, "KVCTL_ENDPOINTS="+strings.Join(c.Endpoints(), ","))
	}
	return s
}

func (s *scenario) startProgram(name string, command []string, env ...string) *exec.Cmd {
	out, err := os.Create(filepath.Join(s.dir, name))
	s.check(err)
	defer out.Close()

	program := exec.CommandContext(s.t.Context(), command[0], command[1:]...)
	program.Env = append(os.Environ(), env...)
	program.Stdout = out
	program.Stderr = new(strings.Builder)
	dumpStacksAtEnd(program)
	s.check(program.Start())
	s.t.Cleanup(func() {
		_ = program.Wait()
		if s.t.Failed() {
			s.t.Logf("stderr of %s:\n%s", name, program.Stderr)
		}
	})
	return program
}

func (s *scenario) check(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *scenario) eventually(condition func() error) {
	s.t.Helper()
	poll.Eventually(s.t, progressTimeout, 300*time.Millisecond, condition)
}

func (s *scenario) put(key string, number int) {
	_, err := s.admin.Put(s.t.Context(), key, fmt.Append(nil, number))
	s.check(err)
}

func (s *scenario) newJob(kind string) string {
	job := fmt.Sprint(kind, len(s.jobs))
	s.jobs = append(s.jobs, job)
	return job
}

func (s *scenario) push(kind string) { s.check(s.queue.Push(s.t.Context(), []byte(s.newJob(kind)))) }

// steps returns the arguments in a program's lines for one kind of step.
func (s *scenario) steps(name, step string) (args []string) {
	out, err := os.ReadFile(filepath.Join(s.dir, name))
	s.check(err)
	for line := range strings.Lines(string(out)) {
		if rest, ok := strings.CutPrefix(line, step); ok && strings.HasSuffix(line, "\n") {
			args = append(args, strings.TrimSpace(rest))
		}
	}
	return args
}

// awaitProgress supplies work until each program has made each step twice, because the first may have begun before the fault.
func (s *scenario) awaitProgress(situation string) {
	s.t.Helper()
	began := time.Now()
	before := map[[2]string]int{}
	for name := range s.programs {
		steps := recipeSteps
		if !strings.HasPrefix(name, "released-") {
			steps = slices.Concat(recipeSteps, workflowSteps)
		}
		for _, step := range steps {
			before[[2]string{name, step}] = len(s.steps(name, step))
		}
	}
	for name := range s.shells {
		before[[2]string{name, "job"}] = len(s.steps(name, "job"))
	}

	s.eventually(func() (err error) {
		s.version++
		s.put("app/config/version", s.version)
		s.push("job")
		s.check(s.session.Queue("emails").Push(s.t.Context(), []byte("hello")))
		for recipe, count := range before {
			if len(s.steps(recipe[0], recipe[1])) < count+2 {
				err = errors.Join(err, fmt.Errorf("%s: no progress of %v", situation, recipe))
			}
		}
		return err
	})
	s.t.Logf("%s: all recipes have progressed after %v", situation, time.Since(began).Round(time.Second))
}

// checkDrained succeeds if only the poison job is left, and each program has seen every version since its start once, in order.
func (s *scenario) checkDrained() error {
	depth, err := s.queue.Depth(s.t.Context())
	s.check(err)
	if depth != (concurrency.Depth{Dead: 1}) {
		return fmt.Errorf("got the messages %+v, want one dead letter", depth)
	}

	for name := range s.programs {
		versions := s.steps(name, "config")
		for i, version := range versions {
			if version != strconv.Itoa(s.version-len(versions)+1+i) {
				return fmt.Errorf("%s: got the versions %v, want all up to %d", name, versions, s.version)
			}
		}
	}
	return nil
}

// checkCounts checks that each job and each transfer was applied exactly once, or that kvctl has run the job.
func (s *scenario) checkCounts() {
	want := map[string]int{"app/accounts/hot": openingBalance}
	for _, job := range s.jobs {
		want["app/done/"+job] = 1
	}
	counted := s.values("app/done/")
	for name := range s.shells {
		jobs := s.steps(name, "job")
		s.t.Logf("%s: %d jobs", name, len(jobs))
		for _, job := range jobs {
			if counted[job] == "" {
				delete(want, "app/done/"+job)
			}
		}
	}
	for name := range s.programs {
		transfers := len(s.steps(name, "transfer"))
		want["app/accounts/"+name] = transfers
		want["app/accounts/hot"] -= transfers
		s.t.Logf("%s: %d transfers, %d jobs, %d terms", name, transfers, len(s.steps(name, "job")), len(s.steps(name, "leader")))
	}

	for key, number := range want {
		if kv, err := s.admin.Get(s.t.Context(), key); string(kv.Value) != strconv.Itoa(number) {
			s.t.Errorf("%s: got %q (%v), want %d", key, kv.Value, err, number)
		}
	}
}

// checkLeaders checks that all programs agree on the owner of each token, and that no leader has written after its successor.
func (s *scenario) checkLeaders() {
	owners := map[string]string{}
	claim := func(owner, token string) {
		if other := owners[token]; other != "" && other != owner {
			s.t.Errorf("token %s belongs to both %s and %s", token, owner, other)
		}
		owners[token] = owner
	}
	for name := range s.programs {
		for _, token := range s.steps(name, "leader") {
			claim(name, token)
		}
		for _, leader := range s.steps(name, "observed") {
			owner, token, _ := strings.Cut(leader, " ")
			claim(owner, token)
		}
	}

	var tokens []uint64
	for version, err := range s.admin.History(s.t.Context(), "app/reign") {
		s.check(err)
		token, err := strconv.ParseUint(string(version.Value), 10, 64)
		s.check(err)
		tokens = append(tokens, token)
	}
	slices.Reverse(tokens)
	if len(tokens) == 0 || !slices.IsSorted(tokens) {
		s.t.Errorf("got writes with the tokens %v, want them in ascending order", tokens)
	}
}

// checkExpired succeeds once no session or counter is left.
func (s *scenario) checkExpired() error {
	for _, prefix := range []string{"app/sessions/", "app/rate/"} {
		left, err := s.admin.Count(s.t.Context(), client.Prefix(prefix))
		s.check(err)
		if left.Count > 0 {
			return fmt.Errorf("%d keys under %s have not expired", left.Count, prefix)
		}
	}
	return nil
}
