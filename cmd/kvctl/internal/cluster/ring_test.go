package cluster

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestRingQueriesLeaders: ring shows the leader of a shard although the node that sent the cluster map does not know it.
func TestRingQueriesLeaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{nodeStatus: &kvdpb.NodeStatusResponse{
			Node:     "n1",
			Replicas: []*kvdpb.ReplicaStatus{{Shard: 1, Role: "leader"}},
		}})
		if status, out, errs := f.kvctl(t.Context(), "ring", "-o", "json"); status != 0 || !strings.Contains(out, `"leader":"n1"`) {
			t.Errorf("status %d: %s%s", status, out, errs)
		}
	})
}
