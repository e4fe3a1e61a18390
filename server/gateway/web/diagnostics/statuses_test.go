package diagnostics

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestShardWithoutSlots: a new shard raises no alert while its replicas start.
func TestShardWithoutSlots(t *testing.T) {
	for _, leader := range []string{"", "n1"} {
		c := healthyCluster()
		replicas := []client.ReplicaStatus{{Node: "n1", Role: "follower"}, {Node: "n2", Role: "follower"}, {Node: "n3"}}
		c.Health.Status.Shards = append(c.Health.Status.Shards, client.ShardStatus{ID: 3, Leader: leader, Replicas: replicas})
		if found := FindProblems(c); len(found) != 0 {
			t.Errorf("with the leader %q: got %+v, want no findings", leader, found)
		}
	}
}

// TestFormatDuration: a duration is at most a tenth too short.
func TestFormatDuration(t *testing.T) {
	for d, want := range map[time.Duration]string{
		119 * time.Second: "119 seconds",
		179 * time.Second: "2 minutes 59 seconds",
		179 * time.Minute: "2 hours 59 minutes",
		185 * time.Minute: "3 hours",
		71 * time.Hour:    "2 days 23 hours",
	} {
		if got := formatDuration(d); got != want {
			t.Errorf("%v: got %q, want %q", d, got, want)
		}
	}
}
