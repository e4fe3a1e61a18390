package faults

import (
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/schedule"
	"github.com/kvd-io/kvd/test/harness/workload"
)

const (
	// maxDrillRecovery includes the start of the process. An election that waits for the slow disk takes 11 s or more.
	maxDrillRecovery = 6 * time.Second
	// drillAttempts: a busy host can delay one recovery, but a cluster that waits for the slow disk is late each time.
	drillAttempts = 3
)

// checkRecovery runs the drills that next returns until one recovers in time. It returns schedule.ErrNoEffect if the disk
// was not slow.
func (x *faultTarget) checkRecovery(t *testing.T, target schedule.Target, next func() schedule.Drill) error {
	t.Helper()
	write, err := workload.AllShardsWriter(t.Context(), x.connect(client.Config{}))
	if err != nil {
		return err
	}

	for range drillAttempts {
		drill := next()
		recovery, err := drill.Run(t.Context(), target, write)
		if err != nil {
			return err
		}
		t.Logf("%v: writes resumed after %v", drill, recovery.Round(time.Millisecond))
		if recovery <= maxDrillRecovery {
			return nil
		}
		x.awaitRecovery(t)
	}

	t.Errorf("writes resumed too late in %d drills, want at most %v", drillAttempts, maxDrillRecovery)
	return nil
}

// TestLeaderRestartWithSlowFollower: if one follower has a slow disk and the leader restarts, writes resume as soon as
// the leader is back.
func TestLeaderRestartWithSlowFollower(t *testing.T) {
	t.Parallel()
	x, cl := startTarget(t)
	put(t, cl, "key", 1)
	err := x.checkRecovery(t, x, func() schedule.Drill {
		leader := x.leaderOfKey(t, cl, "key")
		return schedule.Drill{SlowNode: (leader + 1) % x.nodes, RestartedNode: leader, Fault: schedule.Restart}
	})
	if errors.Is(err, schedule.ErrNoEffect) {
		t.Fatal("no sync of the follower was delayed")
	}
	if err != nil {
		t.Fatal(err)
	}
}
