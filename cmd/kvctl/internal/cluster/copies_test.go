package cluster

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestCopiesAreShown: non-voting replicas are listed, so that a shard with one voting and two non-voting replicas does not
// look like one with a single replica.
func TestCopiesAreShown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{
			state: &kvdpb.ClusterState{}, members: []*kvdpb.Member{{Node: "n1"}, {Node: "n3", Number: 9}},
			nodeStatus: &kvdpb.NodeStatusResponse{Node: "n3", Replicas: []*kvdpb.ReplicaStatus{{Shard: 1, Role: "follower", Applied: 7}}},
		})
		for args, want := range map[string]string{
			"status":                    "n1(unreachable) n3(learner)",
			"status -o json":            `"copies":[{"node":"n3","role":"follower","applied":7}]`,
			"ring":                      "n1 n3(learner)",
			"ring -o json":              `"replicas":["n1"],"copies":["n3"]`,
			"policy":                    "voters: 1 of 2 replicas (an even number",
			"check consistency":         "skipped non-voting replicas on n3",
			"check consistency -o json": `"copies":["n3"]`,
		} {
			if _, out, errs := f.kvctl(t.Context(), append(strings.Fields(args), "--timeout", "1s")...); !strings.Contains(out, want) {
				t.Errorf("%s: stdout %q, stderr %q, want %q", args, out, errs, want)
			}
		}
	})
}

// TestLaggingCopy: a non-voting replica shows how far it is behind, like other replicas.
func TestLaggingCopy(t *testing.T) {
	s := client.ShardStatus{Leader: "n1", Applied: 7, Replicas: []client.ReplicaStatus{{Node: "n1", Role: "leader", Applied: 7}}}
	s.Copies = []client.ReplicaStatus{{Node: "n3", Role: "follower", Applied: 2}}
	if got := replicasText(s); got != "n1(leader) n3(learner, -5)" {
		t.Errorf("got %q", got)
	}
}
