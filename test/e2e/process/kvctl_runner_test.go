package process

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sort"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// Exit statuses of kvctl, on which scripts of users rely.
const (
	statusOK              = 0
	statusFailed          = 1
	statusUsage           = 2
	statusConditionFailed = 3
	statusNotFound        = 4
)

// kvctlTimeout is how long a process of kvctl may run in tests. It is longer than the --timeout of withLongTimeout, so that
// kvctl can still report why it has failed, and shorter than the 600 s for which commands in the tests sleep.
const kvctlTimeout = cluster.WaitTimeout + 20*time.Second

// withLongTimeout replaces the default --timeout of 5 s, which can be too short on a busy host. A --timeout in args takes
// precedence, and a command that is expected to time out needs one.
func withLongTimeout(args []string) []string {
	return append([]string{"--timeout", cluster.WaitTimeout.String()}, args...)
}

// kvctl runs the kvctl program with some environment variables.
type kvctl struct {
	binary string
	env    []string
	dir    string // working directory; defaults to the test's
}

// kvctlResult is the result of a kvctl process that has ended.
type kvctlResult struct {
	args   []string
	status int
	stdout string
	stderr string
}

// newKvctl returns a kvctl for a cluster.
func newKvctl(t testing.TB, endpoints ...string) *kvctl {
	t.Helper()
	return &kvctl{
		binary: filepath.Join(filepath.Dir(cluster.Build(t)), "kvctl"),
		env:    []string{"KVCTL_ENDPOINTS=" + strings.Join(endpoints, ","), "KVCTL_CONTEXT="}, // ignore the contexts of the user who runs the test
	}
}

// run runs kvctl without stdin.
func (k *kvctl) run(t testing.TB, args ...string) kvctlResult {
	t.Helper()
	return k.runWithStdin(t, nil, args...)
}

// runWithStdin runs kvctl with a long timeout.
func (k *kvctl) runWithStdin(t testing.TB, stdin io.Reader, args ...string) kvctlResult {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), kvctlTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, k.binary, withLongTimeout(args)...)
	cmd.Env = append(os.Environ(), k.env...)
	var stdout, stderr bytes.Buffer
	cmd.Stdin = stdin
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr

	var exit *exec.ExitError
	if err := cmd.Run(); err != nil && !errors.As(err, &exit) {
		t.Fatalf("kvctl %q: %v", args, err)
	}
	return kvctlResult{args, cmd.ProcessState.ExitCode(), stdout.String(), stderr.String()}
}

// kvctlProcess is a kvctl that runs in the background.
type kvctlProcess struct {
	cmd    *exec.Cmd
	stdout *bufio.Reader
	stderr bytes.Buffer
}

// start starts kvctl in the background, without stdin and without a controlling terminal.
func (k *kvctl) start(t testing.TB, args ...string) *kvctlProcess {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), kvctlTimeout)
	t.Cleanup(cancel)
	r := &kvctlProcess{cmd: exec.CommandContext(ctx, k.binary, args...)}
	r.cmd.Dir, r.cmd.Env = k.dir, append(os.Environ(), k.env...)
	r.cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	r.cmd.Stderr = &r.stderr
	out, err := r.cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	r.stdout = bufio.NewReader(out)
	if err := r.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	return r
}

// readLine waits for the next line of stdout.
func (r *kvctlProcess) readLine(t testing.TB) string {
	t.Helper()
	line, err := r.stdout.ReadString('\n')
	if err != nil {
		t.Fatalf("after %[2]q, reading the stdout of kvctl %[1]q fails: %[3]v; stderr: %[4]s", r.cmd.Args[1:], line, err, r.awaitEnd(t).stderr)
	}
	return strings.TrimSuffix(line, "\n")
}

func (r *kvctlProcess) signal(t testing.TB, s os.Signal) {
	t.Helper()
	if err := r.cmd.Process.Signal(s); err != nil {
		t.Fatal(err)
	}
}

// awaitEnd waits until kvctl and all processes that it has started have ended. The stdout of the result lacks the lines that
// were read before.
func (r *kvctlProcess) awaitEnd(t testing.TB) kvctlResult {
	t.Helper()
	began := time.Now()
	rest, err := io.ReadAll(r.stdout)
	if elapsed := time.Since(began); elapsed > kvctlTimeout {
		t.Errorf("kvctl %q: its child processes ended only after %v", r.cmd.Args[1:], elapsed)
	}
	var exit *exec.ExitError
	if waitErr := r.cmd.Wait(); err != nil || (waitErr != nil && !errors.As(waitErr, &exit)) {
		t.Fatalf("kvctl %q: %v, %v", r.cmd.Args[1:], err, waitErr)
	}
	return kvctlResult{r.cmd.Args[1:], r.cmd.ProcessState.ExitCode(), string(rest), r.stderr.String()}
}

// adminKvctl returns a kvctl for the admin socket of the first node. There it has all permissions, without credentials.
func adminKvctl(t testing.TB, c *cluster.Cluster) *kvctl {
	t.Helper()
	return newKvctl(t, adminSocket(c))
}

// adminSocket returns the endpoint of the first node's admin socket.
func adminSocket(c *cluster.Cluster) string {
	return "unix:" + filepath.Join(c.Node(0).DataDir, "admin.sock")
}

// runUntilOK runs kvctl until it succeeds, and returns its stdout. On a busy host, a shard can briefly be without a
// leader, or a node may not respond in time.
func (k *kvctl) runUntilOK(t testing.TB, args ...string) string {
	t.Helper()
	for deadline := time.Now().Add(cluster.WaitTimeout); ; time.Sleep(50 * time.Millisecond) {
		a := k.run(t, args...)
		if a.status == statusOK || time.Now().After(deadline) {
			a.wantStatus(t, statusOK)
			return a.stdout
		}
	}
}

// isInterrupted reports whether a check has given up on a node, as on a busy host: the node was silent for a few seconds, or was
// so slow to accept a connection that the client used a relay, which it has left since.
func isInterrupted(report string) bool {
	return strings.Contains(report, "did not respond in time") || strings.Contains(report, "connection to the node was lost")
}

// runCheck runs a subcommand of 'kvctl check', and repeats it until all running nodes have responded.
func (k *kvctl) runCheck(t testing.TB, args ...string) kvctlResult {
	t.Helper()
	var result kvctlResult
	poll.Eventually(t, cluster.WaitTimeout, 100*time.Millisecond, func() error {
		result = k.run(t, append([]string{"check"}, args...)...)
		if isInterrupted(result.stdout + result.stderr) {
			return fmt.Errorf("a node did not respond: %+v", result)
		}
		return nil
	})
	return result
}

// runOK runs kvctl, which has to succeed, and returns its stdout.
func (k *kvctl) runOK(t testing.TB, args ...string) string {
	t.Helper()
	a := k.run(t, args...)
	a.wantStatus(t, statusOK)
	return a.stdout
}

// runJSON runs kvctl with -o json, which has to succeed, and returns the decoded stdout.
func (k *kvctl) runJSON(t testing.TB, args ...string) map[string]any {
	t.Helper()
	return decodeObject(t, k.runOK(t, append(slices.Clone(args), "-o", "json")...))
}

// wantStatus checks the exit status, and that stderr contains some texts. If kvctl has failed, stderr has to be one line that
// begins with "kvctl: " and has advice after " - ", or the same as JSON.
func (a kvctlResult) wantStatus(t testing.TB, status int, texts ...string) {
	t.Helper()
	if a.status != status {
		t.Fatalf("kvctl %.200q: status %d, want %d\nstdout: %.500s\nstderr: %.500s", a.args, a.status, status, a.stdout, a.stderr)
	}
	for _, s := range texts {
		if !strings.Contains(a.stderr, s) {
			t.Errorf("kvctl %.200q: stderr %.500q does not contain %q", a.args, a.stderr, s)
		}
	}
	if status == statusOK {
		return
	}

	lines := slices.DeleteFunc(strings.Split(strings.TrimSuffix(a.stderr, "\n"), "\n"), func(line string) bool {
		// A command group lists its commands.
		return status == statusUsage && (strings.HasPrefix(line, "  ") || strings.HasSuffix(line, "Commands:") || line == "")
	})
	last := lines[len(lines)-1]
	if slices.Contains(a.args, "json") {
		e := decodeObject(t, last)["error"].(map[string]any)
		last = fmt.Sprintf("kvctl: %v - %v", e["message"], e["advice"])
	}
	if !strings.HasPrefix(last, "kvctl: ") || !strings.Contains(last, " - ") || !strings.HasSuffix(a.stderr, "\n") {
		t.Errorf("kvctl %.200q: stderr %.500q is not an error message with advice", a.args, a.stderr)
	}
	if len(lines) != 1 {
		t.Errorf("kvctl %.200q: stderr has %d lines, want one: %.500q", a.args, len(lines), a.stderr)
	}
}

// decodeObject decodes a single JSON object.
func decodeObject(t testing.TB, s string) map[string]any {
	t.Helper()
	d := json.NewDecoder(strings.NewReader(s))
	d.UseNumber()
	var v map[string]any
	if err := d.Decode(&v); err != nil {
		t.Fatalf("decode %.500q: %v", s, err)
	}
	if d.More() {
		t.Fatalf("more than one value in %.500q", s)
	}
	return v
}

// wantFields checks that v, a part of decoded JSON, is an object with exactly the given fields. Each has the form
// "name:type".
func wantFields(t testing.TB, v any, fields ...string) map[string]any {
	t.Helper()
	obj, ok := v.(map[string]any)
	if !ok {
		t.Fatalf("%v is a %T, want an object", v, v)
	}
	var got []string
	for name, value := range obj {
		got = append(got, name+":"+jsonType(value))
	}
	sort.Strings(got)
	sort.Strings(fields)
	if !slices.Equal(got, fields) {
		t.Fatalf("fields are\n%v, want\n%v", got, fields)
	}
	return obj
}

// jsonType returns the type of a value in decoded JSON. A "fraction" is a number with a decimal point.
func jsonType(v any) string {
	switch v := v.(type) {
	case json.Number:
		if strings.ContainsAny(v.String(), ".eE") {
			return "fraction"
		}
		return "number"
	case string:
		return "string"
	case bool:
		return "bool"
	case []any:
		return "list"
	case map[string]any:
		return "object"
	default:
		return fmt.Sprint(v)
	}
}

// jsonList returns a list in decoded JSON.
func jsonList(t testing.TB, v any) []any {
	t.Helper()
	l, ok := v.([]any)
	if !ok {
		t.Fatalf("%v is a %T, want a list", v, v)
	}
	return l
}

// jsonString returns a string in decoded JSON.
func jsonString(t testing.TB, v any) string {
	t.Helper()
	s, ok := v.(string)
	if !ok {
		t.Fatalf("%v is a %T, want a string", v, v)
	}
	return s
}

// wantEqual compares the texts of two values, so that a number in JSON equals an int.
func wantEqual(t testing.TB, label string, got any, want any) {
	t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("%s is %v, want %v", label, got, want)
	}
}

// eventually waits until a condition is true.
func eventually(t testing.TB, condition func() bool) {
	t.Helper()
	poll.Eventually(t, cluster.WaitTimeout, 50*time.Millisecond, poll.True("the condition", condition))
}
