package faults

import (
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/schedule"
	"github.com/kvd-io/kvd/test/harness/workload"
)

// checkRecovery runs a drill, whose writes must resume while the disk is still slow. It returns schedule.ErrNoEffect if the
// disk was not slow. How soon they resume depends on the load of the host, so the simulator checks that in virtual time:
// see TestBlipWithSlowFollower and the swarm's drill.
func (x *faultTarget) checkRecovery(t *testing.T, target schedule.Target, drill schedule.Drill) error {
	t.Helper()
	write, err := workload.AllShardsWriter(t.Context(), x.connect(client.Config{}), x.disturbed())
	if err != nil {
		return err
	}

	recovery, err := drill.Run(t.Context(), target, write)
	if err != nil {
		return err
	}
	t.Logf("%v: writes resumed after %v", drill, recovery.Round(time.Millisecond))
	return nil
}

// TestLeaderRestartWithSlowFollower: if one follower has a slow disk and the leader restarts, writes resume.
func TestLeaderRestartWithSlowFollower(t *testing.T) {
	t.Parallel()
	x, cl := startTarget(t)
	put(t, cl, "key", 1)
	leader := x.leaderOfKey(t, cl, "key")
	err := x.checkRecovery(t, x, schedule.Drill{SlowNode: (leader + 1) % x.nodes, RestartedNode: leader, Fault: schedule.Restart})
	if errors.Is(err, schedule.ErrNoEffect) {
		t.Fatal("no sync of the follower was delayed")
	}
	if err != nil {
		t.Fatal(err)
	}
}
