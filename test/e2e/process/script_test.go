package process

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"
	"go.yaml.in/yaml/v3"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// runScripts runs the scripts in testdata/script, which call kvctl as users do. The documentation of package testscript
// describes their syntax, and scriptCommands the commands that are added here.
//
// All scripts run concurrently and share the cluster c, so each uses keys with its own prefix. A script that needs an
// empty cluster starts one.
func runScripts(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	testscript.Run(t, testscript.Params{
		Dir:  "testdata/script",
		Cmds: scriptCommands,
		Setup: func(env *testscript.Env) error {
			env.Values[scriptKey{}] = &scriptState{t: env.T().(testing.TB), started: make(map[string]*kvctlProcess)}
			env.Setenv("PATH", filepath.Dir(cluster.Build(t))+string(os.PathListSeparator)+os.Getenv("PATH"))
			env.Setenv("KVCTL_ENDPOINTS", strings.Join(c.Endpoints(), ","))
			env.Setenv("NOBODY", loopback.Free(t, 1)[0]) // an endpoint without a node
			return nil
		},
	})
}

// scriptCommands extends testscript's built-in commands.
var scriptCommands = map[string]func(ts *testscript.TestScript, neg bool, args []string){
	// kvctl ARGS... runs kvctl, which has to succeed.
	"kvctl": func(ts *testscript.TestScript, neg bool, args []string) {
		if neg {
			ts.Fatalf("kvctl has an exact exit status: use status N kvctl")
		}
		runKvctl(ts, args).wantStatus(scriptOf(ts).t, statusOK)
	},
	// status N kvctl ARGS... runs kvctl, which has to fail with exit status N and a single line with advice.
	"status": func(ts *testscript.TestScript, _ bool, args []string) {
		status, err := strconv.Atoi(args[0])
		ts.Check(err)
		runKvctl(ts, args[2:]).wantStatus(scriptOf(ts).t, status)
	},
	// until REGEXP kvctl ARGS... runs kvctl repeatedly until its output matches.
	"until": func(ts *testscript.TestScript, _ bool, args []string) {
		pattern := regexp.MustCompile("(?m)" + args[0])
		eventually(scriptOf(ts).t, func() bool {
			a := runKvctl(ts, args[2:])
			return pattern.MatchString(a.stdout) || pattern.MatchString(a.stderr)
		})
	},
	// while REGEXP kvctl ARGS... runs kvctl repeatedly as long as its stdout matches. The last run must succeed.
	"while": func(ts *testscript.TestScript, _ bool, args []string) {
		pattern := regexp.MustCompile("(?m)" + args[0])
		var last kvctlResult
		eventually(scriptOf(ts).t, func() bool {
			last = runKvctl(ts, args[2:])
			return !pattern.MatchString(last.stdout)
		})
		last.wantStatus(scriptOf(ts).t, statusOK)
	},
	// prints TEXT checks that stdout is exactly TEXT, which may contain escapes such as \n and \xff.
	"prints": func(ts *testscript.TestScript, _ bool, args []string) {
		want, err := strconv.Unquote(`"` + strings.ReplaceAll(args[0], `"`, `\"`) + `"`)
		ts.Check(err)
		if got := ts.ReadFile("stdout"); got != want {
			ts.Fatalf("stdout is %q, want %q", got, want)
		}
	},
	// json PATTERN checks that stdout is a JSON object with exactly the fields of PATTERN. PATTERN is YAML. In it, <number>,
	// <string>, <bool> and <list> match any value of that type.
	"json": func(ts *testscript.TestScript, _ bool, args []string) {
		var want any
		ts.Check(yaml.Unmarshal([]byte(strings.Join(args, " ")), &want))
		if err := matchJSON(decodeObject(scriptOf(ts).t, ts.ReadFile("stdout")), want); err != nil {
			ts.Fatalf("stdout%v", err)
		}
	},
	// set NAME [REGEXP] sets $NAME to the first group of REGEXP in stdout or stderr, or to all of stdout.
	"set": func(ts *testscript.TestScript, _ bool, args []string) {
		value := strings.TrimSpace(ts.ReadFile("stdout"))
		if len(args) > 1 {
			found := regexp.MustCompile("(?m)" + args[1]).FindStringSubmatch(value + "\n" + ts.ReadFile("stderr"))
			if found == nil {
				ts.Fatalf("the output does not match %s", args[1])
			}
			value = found[1]
		}
		ts.Setenv(args[0], value)
	},
	// start NAME kvctl ARGS... starts kvctl in the background.
	"start": func(ts *testscript.TestScript, _ bool, args []string) {
		s := scriptOf(ts)
		k := newKvctl(s.t, ts.Getenv("KVCTL_ENDPOINTS"))
		k.env, k.dir = append(k.env, "PATH="+ts.Getenv("PATH")), ts.MkAbs(".")
		name, args := args[0], args[2:]
		if args[0] != "watch" { // a watch has no timeout by default
			args = withLongTimeout(args)
		}
		s.started[name] = k.start(s.t, args...)
	},
	// line NAME waits for the next line that a kvctl in the background prints. Stdout is then this line.
	"line": func(ts *testscript.TestScript, _ bool, args []string) {
		s := scriptOf(ts)
		fmt.Fprintln(ts.Stdout(), s.started[args[0]].readLine(s.t))
	},
	// signal NAME SIGNAL sends a signal to a kvctl in the background.
	"signal": func(ts *testscript.TestScript, _ bool, args []string) {
		number := unix.SignalNum("SIG" + args[1])
		if number == 0 {
			ts.Fatalf("there is no signal %s", args[1])
		}
		scriptOf(ts).started[args[0]].signal(scriptOf(ts).t, number)
	},
	// end NAME [N] waits until a kvctl in the background has ended, with exit status N (default 0). Stdout then has the lines
	// that "line" has not read.
	"end": func(ts *testscript.TestScript, _ bool, args []string) {
		s := scriptOf(ts)
		a := s.started[args[0]].awaitEnd(s.t)
		fmt.Fprint(ts.Stdout(), a.stdout)
		fmt.Fprint(ts.Stderr(), a.stderr)
		if want := strings.Join(args[1:], ""); fmt.Sprint(a.status) != cmp.Or(want, "0") {
			ts.Fatalf("%s has ended with exit status %d", args[0], a.status)
		}
	},
	// now NAME sets $NAME to the current time, which is after all earlier writes and before all later ones.
	"now": func(ts *testscript.TestScript, _ bool, args []string) { ts.Setenv(args[0], timeBetweenWrites()) },
	// cluster NAME SHARDS starts a cluster of one node, which kvctl uses from then on. It sets $NAME to the endpoint of the
	// cluster, and $NAME_SOCKET to its admin socket.
	"cluster": func(ts *testscript.TestScript, _ bool, args []string) {
		shards, err := strconv.Atoi(args[1])
		ts.Check(err)
		c := cluster.Start(scriptOf(ts).t, cluster.Options{Nodes: 1, Shards: shards})
		ts.Setenv("KVCTL_ENDPOINTS", c.Node(0).ClientAddr)
		ts.Setenv(args[0], c.Node(0).ClientAddr)
		ts.Setenv(args[0]+"_SOCKET", adminSocket(c))
	},
}

// scriptState has the state of a running script that testscript does not keep.
type scriptState struct {
	t       testing.TB
	started map[string]*kvctlProcess // by the name in "start"
}

type scriptKey struct{}

func scriptOf(ts *testscript.TestScript) *scriptState { return ts.Value(scriptKey{}).(*scriptState) }

// runKvctl runs kvctl with a long timeout, and with the environment, directory and stdin of the script.
func runKvctl(ts *testscript.TestScript, args []string) kvctlResult {
	err, status := ts.Exec("kvctl", withLongTimeout(args)...), statusOK
	if exit, failed := errors.AsType[*exec.ExitError](err); failed {
		status = exit.ExitCode()
	} else {
		ts.Check(err)
	}
	return kvctlResult{args, status, ts.ReadFile("stdout"), ts.ReadFile("stderr")}
}

// matchJSON compares decoded JSON with a decoded pattern of the script command json. The error begins with the path of the
// first field that differs.
func matchJSON(got, want any) error {
	switch want := want.(type) {
	case map[string]any:
		object, ok := got.(map[string]any)
		if !ok || len(object) != len(want) {
			return fmt.Errorf(" is %v, want the fields of %v", got, want)
		}
		for name, pattern := range want {
			field, exists := object[name]
			if !exists {
				return fmt.Errorf(" is %v, without %s", got, name)
			}
			if err := matchJSON(field, pattern); err != nil {
				return fmt.Errorf(".%s%w", name, err)
			}
		}

	case []any:
		list, ok := got.([]any)
		if !ok || len(list) != len(want) {
			return fmt.Errorf(" is %v, want %v", got, want)
		}
		for i, pattern := range want {
			if err := matchJSON(list[i], pattern); err != nil {
				return fmt.Errorf("[%d]%w", i, err)
			}
		}

	default:
		_, isText := want.(string)
		kind := jsonType(got)
		if kind == "fraction" {
			kind = "number"
		}
		if want != "<"+kind+">" && (fmt.Sprint(got) != fmt.Sprint(want) || isText != (kind == "string")) {
			return fmt.Errorf(" is the %s %v, want %v", kind, got, want)
		}
	}
	return nil
}

// TestMatchJSON: an object with another field does not match, even if the pattern has null.
func TestMatchJSON(t *testing.T) {
	for text, want := range map[string]bool{`{"leader":null}`: true, `{"leader":"a"}`: false, `{"owner":null}`: false} {
		if err := matchJSON(decodeObject(t, text), map[string]any{"leader": nil}); (err == nil) != want {
			t.Errorf("%s: %v", text, err)
		}
	}
}
