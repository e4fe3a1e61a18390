package process

import (
	"encoding/base64"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestQueueSharedWithRelease: consumers of the latest release and of this one respect each other's visibility timeouts, redeliver
// each other's messages, and acknowledge each other's deliveries.
func TestQueueSharedWithRelease(t *testing.T) {
	t.Parallel()
	current := newKvctl(t, cluster.Start(t, cluster.Options{}).Endpoints()...)
	released := &kvctl{binary: cluster.BuildLatestKvctl(t), env: current.env}
	pop := func(k *kvctl, visibility, wantValue string, wantAttempts int) (id string) {
		t.Helper()
		m := k.runJSON(t, "queue", "pop", "jobs", "--visibility", visibility, "--wait", "1m")
		if m["value"] != wantValue || fmt.Sprint(m["attempts"]) != fmt.Sprint(wantAttempts) {
			t.Fatalf("got %v, want the value %s at attempt %d", m, wantValue, wantAttempts)
		}
		return fmt.Sprint(m["id"])
	}

	const a, b, c = "YQ==", "Yg==", "Yw=="
	released.runOK(t, "queue", "push", "jobs", "a")
	current.runOK(t, "queue", "push", "jobs", "b")
	first, second := pop(current, "1h", a, 1), pop(released, "1h", b, 1)
	released.runOK(t, "queue", "ack", "jobs", first)
	current.runOK(t, "queue", "ack", "jobs", second)

	current.runOK(t, "queue", "push", "jobs", "a")
	released.runOK(t, "queue", "push", "jobs", "b")
	current.runOK(t, "queue", "release", "jobs", pop(released, "1h", a, 1))
	released.runOK(t, "queue", "ack", "jobs", pop(released, "1h", a, 1))
	current.runOK(t, "queue", "nack", "jobs", pop(current, "1h", b, 1), "--delay", "1s")
	released.runOK(t, "queue", "ack", "jobs", pop(released, "1h", b, 2))

	current.runOK(t, "queue", "push", "jobs", "c")
	pop(current, "4s", c, 1)
	pop(released, "4s", c, 2)
	current.runOK(t, "queue", "ack", "jobs", pop(current, "1h", c, 3))

	// Each side updates and frees the names of the other's jobs.
	pushNamed := func(wantPushed string, flags ...string) {
		t.Helper()
		args := append([]string{"queue", "push", "jobs", "a", "--name", "job"}, flags...)
		if got := current.runJSON(t, args...); fmt.Sprint(got["pushed"]) != wantPushed {
			t.Fatalf("got %v, want %s pushed", got, wantPushed)
		}
	}
	pushNamed("1", "--at", time.Now().Add(time.Second).Format(time.RFC3339Nano))
	released.runOK(t, "queue", "nack", "jobs", pop(released, "1h", a, 1))
	current.runOK(t, "queue", "cancel", "jobs", "--name", "job")
	pushNamed("1")
	released.runOK(t, "queue", "ack", "jobs", pop(released, "1h", a, 1))
	pushNamed("1")
	current.runOK(t, "queue", "ack", "jobs", pop(released, "1h", a, 1))

	if depth := current.runJSON(t, "queue", "depth", "jobs"); fmt.Sprint(depth["waiting"]) != "0" || fmt.Sprint(depth["taken"]) != "0" {
		t.Errorf("got the depth %v, want an empty queue", depth)
	}
}

// TestTxnPushesThroughUpgrade: the clients of the latest release and of this one push in transactions, in order, at each step of a
// rolling upgrade. Each kvctl runs the Go client of its release.
func TestTxnPushesThroughUpgrade(t *testing.T) {
	t.Parallel()
	c := cluster.New(t, cluster.Options{})
	current := newKvctl(t, c.Endpoints()...)
	released := &kvctl{binary: cluster.BuildLatestKvctl(t), env: current.env}
	for i := range 3 {
		c.Node(i).Program = cluster.BuildLatest(t)
		c.StartNode(i)
	}

	// With several keys, the queue's shard is the anchor of some transactions, and a participant of others.
	const txn = `{"then": [{"put": {"key": "order%[1]d", "text": "x"}}, {"push": {"queue": "jobs", "text": "%[1]d"%[2]s}}]}`
	file := filepath.Join(t.TempDir(), "txn.json")
	pushed := 0
	pushAll := func() {
		c.WaitHealthy(cluster.WaitTimeout)
		for _, isNamed := range []bool{false, true} {
			for _, k := range []*kvctl{current, released} {
				name := ""
				if isNamed {
					name = fmt.Sprintf(`, "name": "job%d"`, pushed)
				}
				if err := os.WriteFile(file, fmt.Appendf(nil, txn, pushed, name), 0o600); err != nil {
					t.Fatal(err)
				}
				k.runOK(t, "txn", "-f", file)
				pushed++
			}
		}
	}

	pushAll()
	for i := range 3 {
		c.Stop(i)
		c.Node(i).Program = ""
		c.StartNode(i)
		pushAll()
	}
	eventually(t, func() bool { return current.run(t, "upgrade", "finish").status == 0 })
	pushAll()

	for i := range pushed {
		m := released.runJSON(t, "queue", "pop", "jobs", "--visibility", "1h")
		wantEqual(t, "message", m["value"], base64.StdEncoding.EncodeToString(fmt.Append(nil, i)))
	}
}
