package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/coordination"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keys"
	"github.com/kvd-io/kvd/server/kvdtest"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// flagCase is one form of a command, with the flags that must change its outcome. In all of its texts, "@" stands for a fresh
// name, and $N for the first word that step N of the setup has printed.
type flagCase struct {
	setup   []string
	command string
	flags   []string
	probe   []string // commands that show the effects
}

var (
	someKeys  = []string{"put @/a 0", "put @/a 1", "put @/b 2 --ttl 150m", "lease grant 210m"}
	keyProbe  = []string{"range --prefix @", "ttl @/a", "ttl @/b", "ttl @/new"}
	oneJob    = []string{"queue push @ v --name job"}
	takenJob  = []string{"queue push @ v", "queue pop @"}
	deadJobs  = slices.Repeat([]string{"queue push @ v", "queue pop @ --max-attempts 1 -- false"}, 2)
	jobProbe  = []string{"queue depth @", "queue list @", "queue dead list @"}
	readFlags = []string{"--stale", "--revision $1", "--as-of 5m", "--keyspace consul"}
)

var flagCases = []flagCase{
	{someKeys, "get @/a", slices.Concat(readFlags, []string{"--trace"}), nil},
	{someKeys, "put @/b 3", []string{
		"--create-only", "--if-revision 1", "--prev", "--lease $4", "--ttl 270m", "--keep-ttl", "--fence l=1", "--from-file FILE", "--trace",
	}, keyProbe},
	{someKeys, "del @/a", []string{
		"--prefix @", "--start @", "--end @", "--all", "--if-revision 1", "--prev", "--fence l=1", "--trace",
	}, keyProbe},
	{someKeys, "del @", []string{"--recursive"}, keyProbe},
	{someKeys, "del --prefix @/", []string{"--start @", "--end @", "--all", "--recursive", "--if-revision 1", "--prev", "--fence l=1"}, keyProbe},
	{oneJob, "del --start queue/{@ --end queue/{@~", []string{"--internal"}, jobProbe},
	{oneJob, "del --prefix @", []string{"--queues", "--queues=false"}, jobProbe},
	{oneJob, "range --prefix queue/{@} --count-only", []string{"--internal"}, nil},
	{someKeys, "range --prefix @/", slices.Concat(readFlags, []string{
		"--prefix @/a", "--start @/b", "--end @/b", "--limit 1", "--reverse", "--keys-only", "--count-only", "--token x", "--trace",
	}), nil},
	{someKeys, "range --prefix @/ --count-only", slices.Concat(readFlags, []string{
		"--start @/b", "--end @/b", "--limit 1", "--reverse", "--keys-only", "--token x", "--trace",
	}), nil},
	{someKeys, "range --prefix @/ --revision $1", []string{"--snapshot", "--stale", "--as-of 5m"}, nil},
	{someKeys, "ls @", []string{"--limit 1", "--keyspace consul"}, nil},
	{someKeys, "history @/a", []string{"--limit 1", "--keyspace consul"}, nil},
	{someKeys, "incr @/new", []string{"--by 2", "--ttl 270m", "--ensure-ttl 270m", "--min 5", "--max 0", "--fence l=1", "--trace"}, keyProbe},
	{someKeys, "ttl @/b", []string{"--remove", "--if-revision 1"}, keyProbe},
	{someKeys, "ttl @/b 270m", []string{"--remove", "--if-revision 1"}, keyProbe},
	{nil, "txn -f FILE", []string{"--file missing", "--fence l=1", "--trace"}, nil},
	{nil, "compact 2h", []string{"--keep 1h"}, nil},

	{slices.Concat(someKeys, []string{"del @/a"}), "watch --prefix @/ --from-revision $1 --limit 4 --timeout 2s", []string{
		"--prefix @/b", "--start @/b", "--end @/b", "--from-revision $2", "--initial", "--prev", "--puts-only", "--deletes-only",
		"--progress 1s", "--limit 1", "--keyspace consul", "--until $2", "--times",
	}, nil},
	{someKeys, "watch --prefix @/ --since $1 --until now", []string{"--since $2", "--until $2", "--from-revision $2", "--initial"}, nil},
	{someKeys, "watch @/a --from-revision $2 --limit 1 -o json", []string{"--prev", "--prefix @", "--start @", "--end @"}, nil},
	{someKeys, "watch @/a --from-revision $2 --limit 1 -- cat", []string{"--prev", "--progress 1s"}, nil},

	{nil, "queue push @ v", []string{
		"--priority 1", "--print-id", "--delay 1h", "--at 2100-01-01T00:00:00Z", "--name job", "--replace", "--from-file FILE",
	}, jobProbe},
	{oneJob, "queue push @ w --name job", []string{"--replace"}, jobProbe},
	{oneJob, "queue pop @", []string{"--visibility 1s", "--backoff 0", "--max-backoff 1s"}, []string{"queue pop @ --wait 3s"}},
	{[]string{"queue push @ v --delay 1s"}, "queue pop @", []string{"--wait 10s"}, nil},
	{oneJob, "queue pop @ --backoff 1m -- false", []string{"--max-attempts 1", "--backoff 0", "--max-backoff 1s"}, jobProbe},
	{[]string{"queue push @ v", "queue push @ w", "queue pop @"}, "queue pop @", []string{"--max-in-flight 1"}, jobProbe},
	{takenJob, "queue nack @ $2", []string{"--delay 1h", "--max-attempts 1", "--reason why"}, jobProbe},
	{takenJob, "queue nack @ $2 --max-attempts 1", []string{"--reason why"}, jobProbe},
	{takenJob, "queue renew @ $2", []string{"--visibility 1s"}, []string{"queue pop @ --wait 3s"}},
	{oneJob, "queue cancel @", []string{"--name job"}, jobProbe},
	{takenJob, "queue cancel @ $2", []string{"--running"}, jobProbe},
	{[]string{"queue push @ v --name job", "queue pop @"}, "queue cancel @ --name job", []string{"--running"}, jobProbe},
	{oneJob, "queue put @ w --name job", []string{"--priority 1", "--delay 1h", "--at 2100-01-01T00:00:00Z", "--name other", "--from-file FILE"}, jobProbe},
	{oneJob, "queue show @", []string{"--name job"}, nil},
	{oneJob, "queue list --prefix @", []string{"--prefix @x"}, nil},
	{[]string{"queue push @ v", "queue push @ w"}, "queue list @", []string{"--dead", "--state taken", "--limit 1", "--token x"}, nil},
	{deadJobs, "queue dead list @", []string{"--limit 1", "--token x"}, nil},
	{deadJobs, "queue dead retry @", []string{"--all"}, jobProbe},
	{deadJobs, "queue dead drop @", []string{"--all"}, jobProbe},
	{deadJobs, "queue dead retry @ --all", []string{"--up-to-revision 1"}, jobProbe},
	{deadJobs, "queue dead drop @ --all", []string{"--up-to-revision 1"}, jobProbe},
	{oneJob, "queue cancel @ --name job", []string{"--up-to-revision 1"}, jobProbe},

	{[]string{"lease grant 1h"}, "lease keep-alive $1 -o table", []string{"--once"}, nil},
	{[]string{"lease grant 1h", "lease grant 1h"}, "lease list --limit 1 -o json", []string{"--limit 2", "--token x"}, nil},
	{nil, "lock @ -- true", []string{"--name other"}, nil},
	{nil, "lock @ --try -- true", []string{"--wait 1s"}, nil},
	{nil, "lock release @", []string{"--token 1", "--force"}, nil},
	{nil, "elect @ --observe &", []string{"--ttl 1m"}, nil},
	{nil, "elect @ &", []string{"--observe"}, nil},
	{[]string{"lock @ --shared &"}, "lock @ --wait 200ms -- true", []string{"--shared", "--try", "--wait 0"}, nil},
	{nil, "lock @ &", []string{"--ttl 270m"}, []string{"lock show @", "lease ttl LEASE"}},
	{nil, "elect @ v &", []string{"--ttl 270m"}, []string{"lock show @", "lease ttl LEASE"}},
}

// TestEveryFlagCounts: each flag of a data command changes its output or its effects, if only into an error.
func TestEveryFlagCounts(t *testing.T) {
	if testing.Short() {
		t.Skip("runs each flag against a node")
	}
	node := kvdtest.Start(t, kvdtest.Shards(2))
	file := filepath.Join(t.TempDir(), "txn.json")
	if err := os.WriteFile(file, []byte(`{"then":[{"put":{"key":"k","text":"v"}}]}`), 0o600); err != nil {
		t.Fatal(err)
	}

	var names atomic.Int64
	for _, c := range flagCases {
		t.Run(c.command, func(t *testing.T) {
			// kvctl reaps all children of its process, so only one COMMAND may run at a time.
			if !strings.Contains(fmt.Sprint(c), " -- ") {
				t.Parallel()
			}
			outcome := func(flag string) string {
				s := flagScene{t: t, node: node, words: []string{"@", fmt.Sprintf("name%08d", names.Add(1)), "FILE", file}}
				return s.outcome(c, flag)
			}

			without := outcome("")
			if again := outcome(""); again != without {
				t.Fatalf("got two outcomes without a flag:\n%s\n%s", without, again)
			}
			for _, flag := range c.flags {
				if outcome(flag) == without {
					t.Errorf("%s is ignored:\n%s", flag, without)
				}
			}
		})
	}
}

// flagScene runs a flagCase once.
type flagScene struct {
	t     *testing.T
	node  *kvdtest.Cluster
	words []string // placeholders and their values
}

var (
	// variableOutput matches names, IDs, revisions and times, except their hours.
	variableOutput = regexp.MustCompile(`[-0-9T:.]{19,}Z|[0-9a-f.-]{8,}|\b[0-9.]+ ?m?s\b|[0-9]+m[0-9.]+s|_s":[0-9.]+| +`)
	leaseID        = regexp.MustCompile(`\b[0-9a-f]{16}\b`)
)

func (s *flagScene) outcome(c flagCase, flag string) string {
	ctx := poll.Context(s.t)
	for i, step := range c.setup {
		out := strings.Fields(s.run(ctx, step))
		s.words = append(s.words, fmt.Sprint("$", i+1), out[0])
	}

	// The flag must precede COMMAND.
	command, isBackground := strings.CutSuffix(c.command, " &")
	before, after, hasCommand := strings.Cut(command, " -- ")
	command = before + " " + flag
	if hasCommand {
		command += " -- " + after
	}
	if isBackground {
		command += " &"
	}

	text := s.run(ctx, command)
	for _, probe := range c.probe {
		out := s.run(ctx, probe)
		if ids := leaseID.FindAllString(out, -1); len(ids) > 0 {
			s.words = append(s.words, "LEASE", ids[len(ids)-1])
		}
		text += out
	}
	if ctx.Err() != nil {
		s.t.Fatalf("with %q, the commands did not end:\n%s", flag, text)
	}
	return variableOutput.ReplaceAllString(text, " ")
}

// run returns the output and the exit status of a command. If that ends in "&", it only waits for its first line.
func (s *flagScene) run(ctx context.Context, command string) string {
	command, isBackground := strings.CutSuffix(strings.NewReplacer(s.words...).Replace(command), " &")
	if isBackground {
		r, w := newPipe(s.t)
		wait := startKvctl(ctx, s.t, s.node, command, nil, w, w)
		s.t.Cleanup(func() { wait() })
		if err := r.SetReadDeadline(time.Now().Add(poll.Timeout())); err != nil {
			s.t.Fatal(err)
		}
		line, err := bufio.NewReader(r).ReadString('\n')
		if err != nil {
			s.t.Fatal(err)
		}
		return line
	}

	var stdout, stderr strings.Builder
	args := append([]string{"--endpoints", s.node.Endpoints()[0]}, strings.Fields(command)...)
	status := program.Run(ctx, args, nil /* stdin */, &stdout, &stderr, []string{"PATH=" + os.Getenv("PATH")})
	return fmt.Sprint(stdout.String(), stderr.String(), "status ", status, "\n")
}

// TestEveryFlagIsListed: flagCases has each flag of the commands for keys and coordination.
func TestEveryFlagIsListed(t *testing.T) {
	root := program.Root()
	covered := map[string]bool{"kvctl ls --internal": true} // it changes only the listing of the whole cluster: see folders.txtar
	// A worker runs until it gets a signal: see TestQueueWork in test/e2e/process. It shares the last five flags with 'queue pop'.
	for _, flag := range strings.Fields("prefix concurrency time-limit grace snooze dead visibility max-attempts max-in-flight backoff max-backoff") {
		covered["kvctl queue work --"+flag] = true
	}
	for _, c := range flagCases {
		cmd, _, err := root.Find(strings.Fields(c.command))
		if err != nil {
			t.Fatal(err)
		}
		for _, flag := range c.flags {
			covered[cmd.CommandPath()+" "+strings.Fields(flag)[0]] = true
		}
	}

	var check func(*cobra.Command)
	check = func(cmd *cobra.Command) {
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if name := cmd.CommandPath() + " --" + f.Name; !covered[name] && f.Name != "help" {
				t.Errorf("add %s to flagCases", name)
			}
		})
		for _, sub := range cmd.Commands() {
			check(sub)
		}
	}
	for _, cmd := range root.Commands() {
		isDataCommand := slices.Contains([]string{keys.Group.Title, coordination.Group.Title}, cmd.GroupID) && cmd.Name() != "bench"
		if isDataCommand {
			check(cmd)
		}
	}
}
