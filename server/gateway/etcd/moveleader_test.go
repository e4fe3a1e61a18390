package etcd

import (
	"context"
	"errors"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// failingTransfers is the node n1, whose leadership transfers all fail.
type failingTransfers struct{ Node }

func (failingTransfers) Name() string { return "n1" }

func (failingTransfers) MoveLeader(context.Context, string, string) error {
	return errors.New("leadership transfer timeout")
}

// TestMoveLeaderErrors: only a node that cannot take over is a bad transferee. A failed transfer to another voter is a
// timeout, because it may still complete.
func TestMoveLeaderErrors(t *testing.T) {
	s := &Server{node: failingTransfers{}}
	m := &client.Map{
		Nodes:  []client.MapNode{{ID: "n1"}, {ID: "n2"}, {ID: "n3"}},
		Shards: []client.MapShard{{ID: 1, Replicas: []string{"n1", "n2"}}, {ID: 2, Replicas: []string{"n3"}}},
	}
	for i := range m.Owners {
		m.Owners[i] = 1
	}

	for target, want := range map[string]error{"n1": errBadLeader, "n2": errTimeout, "n3": errBadLeader, "unknown": errBadLeader} {
		if got := s.transferLeadership(t.Context(), m, numericID(m.ClusterID, target)); !errors.Is(got, want) {
			t.Errorf("transfer to %s: got %v, want %v", target, got, want)
		}
	}
}
