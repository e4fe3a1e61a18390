package planner

import (
	"testing"
	"time"
)

// TestLargeClusterHealsFaster: repairs are limited per node, so replacing a quarter of the nodes takes no longer in a
// large cluster than twice the time in a small one.
func TestLargeClusterHealsFaster(t *testing.T) {
	heal := func(nodes int) time.Duration {
		s := newSimulation(t, nodes, 4*nodes, 3)
		s.run(time.Hour)
		for i := 0; i < nodes; i += 4 { // no shard is on two of them
			s.downFor[nodeName(i+1)] = defaultReplaceAfter + tick
		}

		began := s.now
		for s.step() && s.now.Sub(began) < time.Hour {
			s.now = s.now.Add(tick)
		}

		s.expectSettled()
		for node := range s.downFor {
			if n := s.replicasOn(node); n > 0 {
				t.Errorf("%s still has %d replicas, want 0", node, n)
			}
		}
		t.Logf("%d nodes: %d replicas in %v, up to %d concurrently", nodes, s.newReplicas, s.now.Sub(began), s.mostCopies)
		return s.now.Sub(began)
	}

	if small, large := heal(8), heal(48); large > 2*small {
		t.Errorf("48 nodes healed in %v, want at most twice the %v of 8 nodes", large, small)
	}
}

// TestLeaderSendsFewReplicas: a node that leads many shards sends only maxSendsPerNode replicas at a time, however many
// nodes could receive one.
func TestLeaderSendsFewReplicas(t *testing.T) {
	s := newSimulation(t, 1, 8, 1)
	for i := 2; i <= 8; i++ {
		s.join(nodeName(i))
	}
	s.step()
	if s.newReplicas != maxSendsPerNode {
		t.Errorf("n1 sends %d replicas, want %d", s.newReplicas, maxSendsPerNode)
	}
}

// TestDeathWhileOthersJoin: a node dies before joining nodes have got a vote in the meta shard. The dead node loses its
// vote there, so that they can get theirs.
func TestDeathWhileOthersJoin(t *testing.T) {
	s := newSimulation(t, 3, 3, 3)
	s.run(time.Hour)
	s.join("n4")
	s.join("n5")
	s.downFor["n1"] = 0
	s.run(6 * time.Hour)
	able := 0
	for _, m := range s.updateFollowers(s.groups[metaShard]).Members {
		if m.Votes && m.healthy() {
			able++
		}
	}
	if _, open := Plan(s.facts()); able < 3 || len(open) > 0 {
		t.Errorf("%d voters are able, and open is %v", able, open)
	}
}
