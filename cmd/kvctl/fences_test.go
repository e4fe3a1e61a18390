package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/server/kvdtest"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// writingCases has each form of the commands that write keys. The placeholders are those of flagCase, and DIR is a fresh directory.
var writingCases = []struct {
	setup   []string
	command string
	stdin   string
}{
	{nil, "put @/a 1", ""},
	{nil, "put @/a 1 --create-only --ttl 1h", ""},
	{someKeys, "put @/a 2 --lease $4", ""},
	{someKeys, "del @/a", ""},
	{someKeys, "del --prefix @/", ""},
	{someKeys, "del --recursive @", ""},
	{someKeys, "del --start @/a --end @/c", ""},
	{nil, "incr @/n", ""},
	{nil, "incr @/n --max 5 --ttl 1h", ""},
	{someKeys, "ttl @/a 1h", ""},
	{someKeys, "ttl @/b --remove", ""},
	{nil, "txn", "\nput @/a 1\nput @/b 2\n"},
	{nil, "txn -f -", `{"then": [{"push": {"queue": "@", "text": "v"}}]}`},
	{nil, "bench put --total 1", ""},
	{nil, "bench get --total 1 --keys 1 --load", ""},
	{nil, "import - --format csv", "key,value\n@/a,1\n"},
	{nil, "import - --format csv --internal", "key,value\n{consul/dc1}k@,1\n{etcd/default}@,1\n"},
	{nil, "import - --format csv --internal", "key,value\n{consul/dc2}k@,1\n{consul/dc3}k@,1\n{consul/dc4}k@,1\n"},
	{[]string{"put @/a 1", "del @/a"}, "backup restore --from-history $1 --prefix @/", ""},
	{[]string{"put @/a 1", "backup create DIR", "del @/a"}, "backup restore DIR --prefix @/", ""},

	{nil, "queue push @ v", ""},
	{nil, "queue push @ v --delay 1h", ""},
	{nil, "queue push @ v --name job", ""},
	{oneJob, "queue push @ w --name job --replace", ""},
	{oneJob, "queue put @ w --name job", ""},
	{oneJob, "queue cancel @ --name job", ""},
	{oneJob, "queue purge @", ""},
	{oneJob, "del --prefix @ --queues", ""},
	{[]string{"queue push @ v", "backup create DIR", "queue purge @"}, "backup restore DIR --prefix @ --queues", ""},
	{oneJob, "queue pause @", ""},
	{[]string{"queue pause @"}, "queue resume @", ""},
	{deadLetter, "queue dead retry @ --all", ""},
	{deadLetter, "queue dead drop @ --all", ""},
}

var deadLetter = []string{"queue push @ v", "queue pop @ --visibility 1h", "queue nack @ $2 --max-attempts 1"}

// unfencedCommands has all other commands, by the reason why no lock fences them. A group stands for its subcommands.
var unfencedCommands = map[string][]string{
	"only reads the cluster": {
		"get", "range", "ls", "watch", "history", "txn list", "export", "status", "top", "ring", "check", "debug", "whoami",
		"queue list", "queue show", "queue depth", "queue dead list", "backup list", "backup verify", "backup prune",
	},
	"needs no cluster":                      {"cert", "context", "version", "completion", "help", "backup drill-folder"},
	"takes, renews or ends a lock or lease": {"lock", "elect", "lease"},
	"takes or settles a delivery":           {"queue pop", "queue work", "queue ack", "queue nack", "queue release", "queue renew"},
	"administers the cluster": {
		"txn resolve", "compact", "node", "shard", "rebalance", "plan", "policy", "quota", "upgrade", "recover", "etcd", "kubernetes", "ui",
		"user", "role", "token", "auth", "tls", "backup create", "backup follow", "backup forget", "backup drill", "mirror",
	},
	"needs --unfenced under a lock": {"zookeeper copy"},
}

// TestEveryCommandIsClassified: a new command has to be listed as fenced, or with the reason why it is not.
func TestEveryCommandIsClassified(t *testing.T) {
	root := program.Root()
	find := func(command string) *cobra.Command {
		cmd, _, err := root.Find(strings.Fields(command))
		if err != nil {
			t.Fatal(err)
		}
		return cmd
	}
	var writing, unfenced []*cobra.Command
	for _, c := range writingCases {
		writing = append(writing, find(c.command))
	}
	for _, commands := range unfencedCommands {
		for _, command := range commands {
			unfenced = append(unfenced, find(command))
		}
	}

	var check func(*cobra.Command)
	check = func(cmd *cobra.Command) {
		if slices.Contains(unfenced, cmd) {
			return
		}
		if !cmd.HasSubCommands() && !slices.Contains(writing, cmd) {
			t.Errorf("add %s to writingCases or unfencedCommands", cmd.CommandPath())
		}
		for _, sub := range cmd.Commands() {
			check(sub)
		}
	}
	check(root)
}

// scopeScene runs kvctl against a cluster.
type scopeScene struct {
	t    *testing.T
	node *kvdtest.Cluster
}

func (s scopeScene) run(fences, command, stdin string) (status int, stdout, stderr string) {
	var out, errs strings.Builder
	args := append([]string{"--endpoints", s.node.Endpoints()[0], "--timeout", poll.Timeout().String()}, strings.Fields(command)...)
	env := []string{"PATH=" + os.Getenv("PATH")}
	if fences != "" {
		env = append(env, "KVD_FENCES="+fences)
	}
	status = program.Run(s.t.Context(), args, strings.NewReader(stdin), &out, &errs, env)
	return status, out.String(), errs.String()
}

func (s scopeScene) runOK(fences, command, stdin string) string {
	s.t.Helper()
	status, stdout, stderr := s.run(fences, command, stdin)
	if status != cli.ExitOK {
		s.t.Fatalf("%s: got status %d and %s, want success", command, status, stderr)
	}
	return strings.TrimSpace(stdout)
}

// TestEveryWriteIsFenced: a writing command succeeds while the lock in its environment is held. Afterward it changes nothing, and
// its error names the lock and the opt-out, with which it succeeds again.
func TestEveryWriteIsFenced(t *testing.T) {
	node := kvdtest.Start(t, kvdtest.Shards(2))
	ended := scopeScene{t, node}.runOK("", "lock nightly --ttl 1h -- printenv KVD_FENCES", "")
	cluster, _, _ := strings.Cut(ended, ":")
	token := (&flagScene{t: t, node: node}).run(t.Context(), "lock nightly --ttl 1h &")
	held := fmt.Sprintf("%s:%s:nightly", cluster, strings.TrimSpace(token))

	names := 0
	for _, c := range writingCases {
		t.Run(c.command, func(t *testing.T) {
			s := scopeScene{t, node}
			prepare := func() (name, command, stdin string) {
				names++
				name = fmt.Sprintf("name%08d", names)
				words := []string{"@", name, "DIR", filepath.Join(t.TempDir(), "backup")}
				expand := func(text string) string { return strings.NewReplacer(words...).Replace(text) }
				for i, step := range c.setup {
					out := strings.Fields(s.runOK("", expand(step), ""))
					words = append(words, fmt.Sprint("$", i+1), out[0])
				}
				return name, expand(c.command), expand(c.stdin)
			}
			_, command, stdin := prepare()
			s.runOK(held, command, stdin)

			name, command, stdin := prepare()
			state := func() string {
				_, keys, _ := s.run("", "range --prefix "+name, "")
				_, jobs, _ := s.run("", "range --prefix queue/{"+name+"}/", "")
				_, history, _ := s.run("", "history "+name+"/a", "") // a TTL change adds a version
				return keys + jobs + history
			}
			before := state()
			status, _, stderr := s.run(ended, command, stdin)
			if status != cli.ExitConditionFailed || !strings.Contains(stderr, `lock "nightly"`) || !strings.Contains(stderr, "--unfenced") {
				t.Errorf("after the scope: got status %d and %s, want status 3, the lock and --unfenced", status, stderr)
			}
			if after := state(); after != before {
				t.Errorf("after the scope, the command has changed\n%s\nto\n%s", before, after)
			}
			s.runOK(ended, command+" --unfenced", stdin)
		})
	}
}

// TestWorkerOutlivesLock: a worker whose commands are fenced exits, instead of turning its queue into dead letters.
func TestWorkerOutlivesLock(t *testing.T) {
	s := scopeScene{t, kvdtest.Start(t)}
	ended := s.runOK("", "lock nightly --ttl 1h -- printenv KVD_FENCES", "")
	script := exitScript(t, cli.ExitConditionFailed)
	s.runOK("", "queue push jobs first", "")

	status, _, stderr := s.run(ended, "queue work jobs --visibility 1h --max-attempts 1 -- sh "+script, "")
	if status != cli.ExitConditionFailed || !strings.Contains(stderr, `lock "nightly"`) {
		t.Errorf("got status %d and %s, want status 3 and the lock", status, stderr)
	}
	if got := s.runOK("", "queue pop jobs", ""); !strings.HasSuffix(got, "first") {
		t.Errorf("got %q, want the job", got)
	}
}

// TestPopOutlivesLock: a command that exits with status 3 uses up an attempt, unless a lock around it is gone.
func TestPopOutlivesLock(t *testing.T) {
	s := scopeScene{t, kvdtest.Start(t)}
	ended := s.runOK("", "lock nightly --ttl 1h -- printenv KVD_FENCES", "")
	cluster, _, _ := strings.Cut(ended, ":")
	token := (&flagScene{t: t, node: s.node}).run(t.Context(), "lock nightly --ttl 1h &")
	held := fmt.Sprintf("%s:%s:nightly", cluster, strings.TrimSpace(token))

	for queue, c := range map[string]struct {
		fences     string
		exit       int
		isReleased bool
	}{
		"fenced":   {ended, cli.ExitConditionFailed, true},
		"failed":   {ended, cli.ExitFailed, false},
		"held":     {held, cli.ExitConditionFailed, false},
		"unlocked": {"", cli.ExitConditionFailed, false},
	} {
		s.runOK("", "queue push "+queue+" first", "")
		status, _, stderr := s.run(c.fences, "queue pop "+queue+" --visibility 1h --max-attempts 1 -- sh "+exitScript(t, c.exit), "")
		if status != c.exit {
			t.Errorf("%s: got status %d and %s, want status %d", queue, status, stderr, c.exit)
		}
		_, next, _ := s.run("", "queue pop "+queue, "")
		if got := strings.Contains(next, "first"); got != c.isReleased {
			t.Errorf("%s: the job is available again: %v, want %v", queue, got, c.isReleased)
		}
	}
}

// exitScript returns the path of a shell script that exits with a status.
func exitScript(t *testing.T, status int) string {
	t.Helper()
	script := filepath.Join(t.TempDir(), "exit.sh")
	if err := os.WriteFile(script, fmt.Append(nil, "exit ", status), 0o600); err != nil {
		t.Fatal(err)
	}
	return script
}

// TestZooKeeperCopyUnderLock: a copy cannot be fenced, so under a lock it starts only with the opt-out.
func TestZooKeeperCopyUnderLock(t *testing.T) {
	s := scopeScene{t, kvdtest.Start(t)}
	fences := s.runOK("", "lock nightly --ttl 1h -- printenv KVD_FENCES", "")

	// The missing file ends a copy that has started, before it connects.
	node := s.node.Endpoints()[0]
	logins := filepath.Join(t.TempDir(), "missing")
	command := fmt.Sprintf("zookeeper copy %s/a %s/b --from-logins %s", node, node, logins)
	if status, _, stderr := s.run(fences, command, ""); status != cli.ExitUsage || !strings.Contains(stderr, "--unfenced") {
		t.Errorf("got status %d and %s, want status 2 and --unfenced", status, stderr)
	}
	if _, _, stderr := s.run(fences, command+" --unfenced", ""); !strings.Contains(stderr, logins) {
		t.Errorf("with --unfenced: got %s, want the error about %s", stderr, logins)
	}
}
