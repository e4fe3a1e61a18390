package process

import (
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestQueueOfReleaseIsOperated: messages that the latest release has pushed and taken can be listed, canceled and purged.
func TestQueueOfReleaseIsOperated(t *testing.T) {
	t.Parallel()
	current := newKvctl(t, cluster.Start(t, cluster.Options{Nodes: 1}).Endpoints()...)
	released := &kvctl{binary: cluster.BuildLatestKvctl(t), env: current.env}
	firstID := func(state, wantText string) string {
		t.Helper()
		m := current.runJSON(t, "queue", "list", "jobs", "--state", state)["messages"].([]any)[0].(map[string]any)
		if m["text"] != wantText {
			t.Fatalf("the first %s message is %v, want %s", state, m, wantText)
		}
		return fmt.Sprint(m["id"])
	}

	for _, value := range []string{"a", "b", "c"} {
		released.runOK(t, "queue", "push", "jobs", value)
	}
	current.runOK(t, "queue", "cancel", "jobs", firstID("waiting", "a"))
	released.runOK(t, "queue", "pop", "jobs", "--visibility", "1h")
	firstID("taken", "b")

	if got := current.runJSON(t, "queue", "purge", "jobs"); fmt.Sprint(got["purged"]) != "2" {
		t.Errorf("got %v, want 2 purged messages", got)
	}
	if depth := released.runJSON(t, "queue", "depth", "jobs"); fmt.Sprint(depth["waiting"]) != "0" || fmt.Sprint(depth["taken"]) != "0" {
		t.Errorf("got the depth %v, want an empty queue", depth)
	}
}
