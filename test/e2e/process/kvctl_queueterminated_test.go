package process

import (
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestTerminatedCommandKeepsItsJob: a command that kvctl terminates during an outage does not acknowledge its job by exiting with status 0.
func TestTerminatedCommandKeepsItsJob(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1})
	k := newKvctl(t, c.Endpoints()...)
	k.runOK(t, "queue", "push", "jobs", "job")

	const script = `trap 'echo terminated; exit 0' TERM; echo started; while :; do sleep 0.05; done`
	worker := k.start(t, "queue", "pop", "jobs", "--visibility", "4s", "--", "sh", "-c", script)
	worker.readLine(t)
	c.Pause(0)
	worker.readLine(t)
	c.Resume(0)
	if res := worker.awaitEnd(t); res.status == 0 {
		t.Errorf("got %+v, want a failure", res)
	}
	if m := k.runJSON(t, "queue", "pop", "jobs", "--wait", "30s"); fmt.Sprint(m["attempts"]) != "2" {
		t.Errorf("got %v, want the second attempt of the job", m)
	}
}
