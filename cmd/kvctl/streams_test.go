package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/kvdtest"
	"github.com/kvd-io/kvd/test/harness/poll"
)

func newPipe(t *testing.T) (r, w *os.File) {
	t.Helper()
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = errors.Join(r.Close(), w.Close()) })
	return r, w
}

// fullPipe returns a pipe to which every write blocks.
func fullPipe(t *testing.T) *os.File {
	t.Helper()
	r, w := newPipe(t)
	go func() { _, _ = w.Write(make([]byte, 4<<20)) }() // closing the pipe ends it
	if _, err := r.Read(make([]byte, 1)); err != nil {
		t.Fatal(err)
	}
	return w
}

// startKvctl runs kvctl in the background, with a long --timeout unless args has one. wait returns its exit status.
func startKvctl(ctx context.Context, t *testing.T, c *kvdtest.Cluster, args string, stdin io.Reader, stdout, stderr io.Writer) (wait func() int) {
	done := make(chan int, 1)
	flags := []string{"--endpoints", c.Endpoints()[0], "--timeout", "1h"}
	go func() {
		done <- program.Run(ctx, append(flags, strings.Fields(args)...), stdin, stdout, stderr, nil)
	}()
	return func() int {
		t.Helper()
		select {
		case status := <-done:
			return status
		case <-time.After(poll.Timeout()):
			t.Fatalf("kvctl %s is still blocked", args)
			return 0
		}
	}
}

// TestBlockedInput: a signal and --timeout end a command whose input stalls, and nothing of that input is written.
func TestBlockedInput(t *testing.T) {
	t.Parallel()
	c := kvdtest.Start(t)
	for args, input := range map[string]string{
		"put k -":               "half",
		"queue push q":          "half",
		"txn":                   "\nput k half",
		"txn -f -":              `{"then":[{"put":{"key":"k","value":"v"}}]}`,
		"import - --format csv": "key,value\nk,half",
	} {
		for flag, want := range map[string]string{"": "interrupted", " --timeout 200ms": "--timeout"} {
			stdin, producer := newPipe(t)
			if _, err := producer.WriteString(input); err != nil {
				t.Fatal(err)
			}
			ctx, interrupt := context.WithCancel(t.Context())
			if flag == "" {
				time.AfterFunc(200*time.Millisecond, interrupt)
			}

			var stderr bytes.Buffer
			status := startKvctl(ctx, t, c, args+flag, stdin, io.Discard, &stderr)()
			interrupt()
			if status == 0 || !strings.Contains(stderr.String(), want) {
				t.Errorf("%s%s: status %d and %q, want a failure with %q", args, flag, status, &stderr, want)
			}
			if strings.Contains(stderr.String(), "is kvd running") {
				t.Errorf("%s%s: got %q, which blames the cluster", args, flag, &stderr)
			}
		}
	}

	if res, err := c.Client().Count(poll.Context(t)); err != nil || res.Count != 0 {
		t.Errorf("got %d keys and error %v, want none", res.Count, err)
	}
}

// TestBlockedOutput: a signal and --timeout end a command whose output is not read. It still releases its lock, and does not
// report lost events as printed.
func TestBlockedOutput(t *testing.T) {
	t.Parallel()
	c := kvdtest.Start(t)
	if _, err := c.Client().Put(poll.Context(t), "k", []byte("v")); err != nil {
		t.Fatal(err)
	}

	var watchErrors bytes.Buffer
	out := fullPipe(t)
	waitForGet := startKvctl(t.Context(), t, c, "get k --timeout 1s", nil, out, out)
	waitForWatch := startKvctl(t.Context(), t, c, "watch k --initial --timeout 1s", nil, fullPipe(t), &watchErrors)

	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	waitForLock := startKvctl(ctx, t, c, "lock m --ttl 1h", nil, out, out)
	isHeld := func() bool {
		var list bytes.Buffer
		if status := startKvctl(t.Context(), t, c, "lock list -o json", nil, &list, &list)(); status != 0 {
			t.Fatalf("lock list: status %d: %s", status, &list)
		}
		return strings.Contains(list.String(), `"m"`)
	}
	poll.Eventually(t, poll.Timeout(), 50*time.Millisecond, poll.True("kvctl to acquire the lock", isHeld))
	interrupt()
	waitForLock()
	if isHeld() {
		t.Error("the lock is still held")
	}

	if status := waitForGet(); status == 0 {
		t.Error("get succeeds although its output is lost")
	}
	if status := waitForWatch(); status == 0 || strings.Contains(watchErrors.String(), "caught up") {
		t.Errorf("watch: status %d and %q, want a failure without a revision to resume from", status, &watchErrors)
	}
}

// TestSubprocessGetsFiles: the command of a lock reads stdin itself, so kvctl consumes none of it.
func TestSubprocessGetsFiles(t *testing.T) {
	t.Parallel()
	stdin, producer := newPipe(t)
	if _, err := producer.WriteString("unread"); err != nil {
		t.Fatal(err)
	}
	if err := producer.Close(); err != nil {
		t.Fatal(err)
	}

	var stderr bytes.Buffer
	if status := startKvctl(t.Context(), t, kvdtest.Start(t), "lock m --ttl 1h -- true", stdin, io.Discard, &stderr)(); status != 0 {
		t.Fatalf("status %d: %s", status, &stderr)
	}
	if rest, err := io.ReadAll(stdin); string(rest) != "unread" {
		t.Errorf("stdin has %q (%v) left, want all of it", rest, err)
	}
}

// TestWatchMarksLastEvents: JSON output shows where each revision ends, and where the initial keys end.
func TestWatchMarksLastEvents(t *testing.T) {
	t.Parallel()
	c := kvdtest.Start(t)
	var revisions []uint64
	for _, keys := range [][]string{{"user", "password"}, {"host"}, {"user", "password", "port"}} {
		var txn client.Txn
		for _, key := range keys {
			txn.Then = append(txn.Then, client.OpPut(key, nil))
		}
		res, err := c.Client().Txn(poll.Context(t), txn)
		if err != nil {
			t.Fatal(err)
		}
		revisions = append(revisions, res.Revision)
	}

	for args, want := range map[string][]bool{
		"--limit 6 --from-revision " + strconv.FormatUint(revisions[0], 10): {false, true, true, false, false, true},
		"--limit 4 --initial": {false, false, false, true},
		"--limit 3 --initial": {false, false, false},
	} {
		var stdout, stderr bytes.Buffer
		if status := startKvctl(t.Context(), t, c, "watch -o json "+args, nil, &stdout, &stderr)(); status != 0 {
			t.Fatalf("%s: status %d: %s", args, status, &stderr)
		}
		var got []bool
		for line := range bytes.Lines(stdout.Bytes()) {
			var event struct{ Last bool }
			if err := json.Unmarshal(line, &event); err != nil {
				t.Fatal(err)
			}
			got = append(got, event.Last)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s: got last = %v, want %v", args, got, want)
		}
	}
}
