package client

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestUnreachableLeaderIsNamed: if a shard's leader is unreachable, the status names the leader that the other replicas
// report with the highest term. It never names a node that has responded.
func TestUnreachableLeaderIsNamed(t *testing.T) {
	shard := MapShard{ID: 1, Replicas: []string{"n1", "n2", "n3"}}
	resp := func(node, role, leader string, term uint64) *kvdpb.NodeStatusResponse {
		return &kvdpb.NodeStatusResponse{Node: node, Replicas: []*kvdpb.ReplicaStatus{{Shard: 1, Role: role, Leader: leader, Term: term}}}
	}
	for _, c := range []struct {
		responses     []*kvdpb.NodeStatusResponse
		leader, named string
	}{
		{[]*kvdpb.NodeStatusResponse{nil, resp("n2", "follower", "n1", 5), resp("n3", "candidate", "", 6)}, "", "n1"},
		{[]*kvdpb.NodeStatusResponse{nil, resp("n2", "follower", "n3", 4), resp("n3", "follower", "n1", 5)}, "", "n1"},
		{[]*kvdpb.NodeStatusResponse{nil, resp("n2", "follower", "n3", 4), resp("n3", "follower", "", 5)}, "", ""},
		{[]*kvdpb.NodeStatusResponse{nil, resp("n2", "follower", "n1", 4), resp("n3", "leader", "n3", 5)}, "n3", ""},
		{[]*kvdpb.NodeStatusResponse{nil, nil, nil}, "", ""},
	} {
		if s := mergeShard(shard, "", c.responses); s.Leader != c.leader || s.Named != c.named {
			t.Errorf("%v: the leader is %q, according to others %q", c.responses, s.Leader, s.Named)
		}
	}
}
