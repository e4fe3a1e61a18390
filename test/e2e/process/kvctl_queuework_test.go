package process

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestQueueWork checks the rules of 'kvctl queue work'.
func TestQueueWork(t *testing.T) {
	t.Parallel()
	k := newKvctl(t, cluster.Start(t, cluster.Options{Nodes: 1}).Endpoints()...)
	push := func(t *testing.T, queue string, values ...string) {
		for _, value := range values {
			k.runOK(t, "queue", "push", queue, value)
		}
	}
	// list returns the value, attempts and reason of each message in a state.
	list := func(t *testing.T, queue, state string) (text string) {
		for _, m := range k.runJSON(t, "queue", "list", queue, "--state", state)["messages"].([]any) {
			m := m.(map[string]any)
			text += fmt.Sprintf("%v %v %v;", m["text"], m["attempts"], m["reason"])
		}
		return text
	}

	t.Run("exit statuses", func(t *testing.T) {
		push(t, "statuses", "0", "75", "65", "3")
		worker := k.start(t, "queue", "work", "statuses", "--max-attempts", "2", "--backoff", "0", "--snooze", "1h",
			"--", "sh", "-c", `echo "why $KVD_QUEUE_ATTEMPTS" >&2; exit "$(cat)"`)
		eventually(t, func() bool { return strings.Count(list(t, "statuses", "dead"), ";") == 2 })
		worker.signal(t, syscall.SIGTERM)
		res := worker.awaitEnd(t)
		if res.status != 0 || !strings.Contains(res.stderr, "failed in attempt 2: exit status 3: why 2") {
			t.Errorf("got %+v, want status 0 and the failures", res)
		}
		wantEqual(t, "dead letters", list(t, "statuses", "dead"), "65 1 exit status 65: why 1;3 2 exit status 3: why 2;")
		wantEqual(t, "snoozed jobs", list(t, "statuses", "delayed"), "75 0 <nil>;")
	})

	t.Run("environment", func(t *testing.T) {
		id := k.runJSON(t, "queue", "push", "details", "a b", "--name", "job/1", "--priority", "7")["push_id"]
		worker := k.start(t, "queue", "work", "details", "--", "sh", "-c",
			`echo "$KVD_QUEUE_NAME,$KVD_QUEUE_JOB,$KVD_QUEUE_PRIORITY,$KVD_QUEUE_VALUE,$KVD_QUEUE_PUSH_ID"`)
		wantEqual(t, "variables", worker.readLine(t), fmt.Sprint("details,job/1,7,a b,", id))
	})

	t.Run("dead letters", func(t *testing.T) {
		k.runOK(t, "queue", "push", "final", "v", "--name", "job/1")
		k.start(t, "queue", "work", "final", "--", "sh", "-c", "echo gone >&2; exit 65")
		reaction := k.start(t, "queue", "work", "final", "--dead", "--", "sh", "-c", `echo "$KVD_QUEUE_JOB,$KVD_QUEUE_REASON"`)
		wantEqual(t, "variables", reaction.readLine(t), "job/1,exit status 65: gone")
	})

	// The first job of the queue at its limit never ends, so the worker can only continue with the other queue.
	t.Run("prefix", func(t *testing.T) {
		push(t, "hooks/{a}", "slow", "second")
		push(t, "hooks", "outside")
		const script = `echo "$KVD_QUEUE_NAME,$KVD_QUEUE_VALUE"; [ "$KVD_QUEUE_VALUE" = slow ] || exit 65; sleep 600`
		worker := k.start(t, "queue", "work", "--prefix", "hooks/", "--concurrency", "3", "--max-in-flight", "1", "--visibility", "10m", "--grace", "0",
			"--", "sh", "-c", script)
		wantEqual(t, "output", worker.readLine(t), "hooks/{a},slow")
		push(t, "hooks/b", "later")
		wantEqual(t, "output", worker.readLine(t), "hooks/b,later")

		reaction := k.start(t, "queue", "work", "--prefix", "hooks/", "--dead", "--", "sh", "-c", `echo "$KVD_QUEUE_NAME,$KVD_QUEUE_VALUE"`)
		wantEqual(t, "output", reaction.readLine(t), "hooks/b,later")
		wantEqual(t, "waiting jobs", list(t, "hooks/{a}", "waiting")+list(t, "hooks", "waiting"), "second 0 <nil>;outside 0 <nil>;")
		wantEqual(t, "status of a pop at the limit", k.start(t, "queue", "pop", "hooks/{a}", "--max-in-flight", "1").awaitEnd(t).status, 4)
		worker.signal(t, syscall.SIGTERM)
		wantEqual(t, "status", worker.awaitEnd(t).status, 0)
	})

	// A put keeps its place, and its next run waits for a command that is slow to exit, although a handler is free.
	t.Run("runs of a name", func(t *testing.T) {
		k.runOK(t, "queue", "put", "index", "old", "--name", "page")
		push(t, "index", "later")
		k.runOK(t, "queue", "put", "index", "slow", "--name", "page")
		wantEqual(t, "waiting jobs", list(t, "index", "waiting"), "slow 0 <nil>;later 0 <nil>;")

		const script = `case $KVD_QUEUE_VALUE in slow) trap 'sleep 1; echo ended; exit 1' TERM; echo slow; sleep 600 & wait;; new) echo new;; esac`
		worker := k.start(t, "queue", "work", "index", "--concurrency", "2", "--visibility", "10m", "--time-limit", "3s", "--backoff", "1h",
			"--", "sh", "-c", script)
		wantEqual(t, "output", worker.readLine(t), "slow")
		k.runOK(t, "queue", "put", "index", "new", "--name", "page")
		wantEqual(t, "output", worker.readLine(t)+","+worker.readLine(t), "ended,new")
	})

	t.Run("cancel", func(t *testing.T) {
		k.runOK(t, "queue", "push", "canceled", "v", "--name", "job")
		const script = `trap 'echo terminated; exit 0' TERM; echo started; sleep 600 & wait`
		worker := k.start(t, "queue", "work", "canceled", "--visibility", "9s", "--", "sh", "-c", script)
		worker.readLine(t)
		k.runOK(t, "queue", "cancel", "canceled", "--name", "job", "--running")
		wantEqual(t, "output", worker.readLine(t), "terminated")
	})

	// The time limit reaches a descendant in another process group, and kills a command that ignores SIGTERM.
	t.Run("time limit", func(t *testing.T) {
		push(t, "limit", "hangs")
		const script = `timeout 600 sh -c 'trap "echo terminated; exit" TERM; sleep 600 & wait' & trap '' TERM; sleep 600`
		worker := k.start(t, "queue", "work", "limit", "--time-limit", "3s", "--max-attempts", "1", "--", "sh", "-c", script)
		wantEqual(t, "output", worker.readLine(t), "terminated")
		eventually(t, func() bool { return list(t, "limit", "dead") != "" })
		worker.signal(t, syscall.SIGTERM)
		wantEqual(t, "status", worker.awaitEnd(t).status, 0)
		wantEqual(t, "dead letters", list(t, "limit", "dead"), "hangs 1 the job exceeded its time limit of 3s;")
	})

	// Each attempt leaves a process that ignores SIGTERM, and reports whether that of the previous attempt is still there.
	for name, end := range map[string]string{"failure": "exit 1", "timeout": "wait"} {
		t.Run("no overlap after a "+name, func(t *testing.T) {
			push(t, name, filepath.Join(t.TempDir(), "pid"))
			script := `trap '' TERM; f=$KVD_QUEUE_VALUE; kill -0 "$(cat "$f")" && s=overlap; sleep 600 & echo $! >"$f"; echo "${s-alone}"; ` + end
			worker := k.start(t, "queue", "work", name, "--concurrency", "2", "--time-limit", "5s", "--backoff", "0", "--max-attempts", "2",
				"--grace", "0", "--", "sh", "-c", script)
			wantEqual(t, "first attempt", worker.readLine(t), "alone")
			wantEqual(t, "second attempt", worker.readLine(t), "alone")
			worker.signal(t, syscall.SIGQUIT)
			wantEqual(t, "status", worker.awaitEnd(t).status, 0)
		})
	}

	t.Run("command that cannot start", func(t *testing.T) {
		push(t, "broken", "a")
		script := filepath.Join(t.TempDir(), "crlf.sh")
		if err := os.WriteFile(script, []byte("#!/bin/sh\r\ncat\r\n"), 0o700); err != nil {
			t.Fatal(err)
		}
		for _, consumer := range []string{"work", "pop"} {
			k.run(t, "queue", consumer, "broken", "--max-attempts", "1", "--", script).wantStatus(t, statusFailed, "crlf.sh", "interpreter")
			wantEqual(t, "waiting jobs after "+consumer, list(t, "broken", "waiting"), "a 0 <nil>;")
		}
	})

	t.Run("value that does not fit", func(t *testing.T) {
		k.runWithStdin(t, strings.NewReader("a\x00b"), "queue", "push", "binary", "-").wantStatus(t, statusOK)
		const reason = "KVD_QUEUE_VALUE is unset because it would contain a NUL byte, and the command did not read its stdin"
		k.run(t, "queue", "pop", "binary", "--backoff", "0", "--", "true").wantStatus(t, statusFailed, reason)
		k.start(t, "queue", "work", "binary", "--max-attempts", "2", "--", "true")
		eventually(t, func() bool { return strings.Contains(list(t, "binary", "dead"), " 2 "+reason) })
	})

	// Two commands run at a time. After the signal, one finishes within the grace, and the other is terminated.
	t.Run("shutdown", func(t *testing.T) {
		push(t, "shutdown", "3", "600", "0")
		worker := k.start(t, "queue", "work", "shutdown", "--concurrency", "2", "--grace", "8s", "--", "sh", "-c", `echo started; sleep "$(cat)"`)
		worker.readLine(t)
		worker.readLine(t)
		worker.signal(t, syscall.SIGINT)
		wantEqual(t, "status", worker.awaitEnd(t).status, 0)
		wantEqual(t, "waiting jobs", list(t, "shutdown", "waiting"), "600 0 <nil>;0 0 <nil>;")
		wantEqual(t, "taken jobs", list(t, "shutdown", "taken"), "")
	})
}
