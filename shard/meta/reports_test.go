package meta

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// TestReportStamps: a report is accepted only if the leader has the earlier one to which it refers.
func TestReportStamps(t *testing.T) {
	var s reports
	full := func() *peerpb.NodeReport {
		return &peerpb.NodeReport{Replicas: []*peerpb.ReplicaReport{{Shard: 1, Term: 5}, {Shard: 2}}}
	}
	if s.accept("n1", full()) != 0 {
		t.Error("a report is taken by a node that does not lead")
	}

	s.startTerm(3)
	stamp := s.accept("n1", full())
	if stamp == 0 {
		t.Fatal("a full report is not taken")
	}
	if s.accept("n1", &peerpb.NodeReport{BaseStamp: stamp + 1, RemovedShards: []uint32{1}}) != 0 || s.accept("n2", &peerpb.NodeReport{BaseStamp: stamp}) != 0 {
		t.Error("a report is taken without the one before it")
	}
	if s.accept("n1", &peerpb.NodeReport{BaseStamp: stamp, RemovedShards: []uint32{2}}) == 0 {
		t.Error("a report is not taken after the one before it")
	}
	if n := len(s.nodes["n1"].replicas); n != 1 {
		t.Errorf("n1 has %d replicas, want 1", n)
	}

	s.startTerm(3)
	if len(s.nodes) != 1 {
		t.Error("reports are forgotten within a term")
	}
	s.startTerm(4)
	if len(s.nodes) != 0 {
		t.Error("a new term begins with old reports")
	}
}

// TestUnreachableTimeStopsWithReports: after a shard's leader has stopped reporting, the silence of its followers is no
// longer counted.
func TestUnreachableTimeStopsWithReports(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s reports
		s.startTerm(1)
		stamp := s.accept("n1", &peerpb.NodeReport{Replicas: []*peerpb.ReplicaReport{
			{Shard: 1, Term: 5, Members: []*peerpb.MemberReport{{Node: "n2", UnreachableMs: 4000}}},
		}})
		expectUnreachableFor := func(want time.Duration) {
			t.Helper()
			if got := s.facts(&kvdpb.ClusterMap{Nodes: []*kvdpb.Node{{Id: "n1"}}}).Groups[1].Members[0].UnreachableFor; got != want {
				t.Errorf("n2 is unreachable for %s, want %s", got, want)
			}
		}

		time.Sleep(3 * time.Second)
		s.accept("n1", &peerpb.NodeReport{BaseStamp: stamp}) // nothing has changed
		expectUnreachableFor(7 * time.Second)
		time.Sleep(5 * time.Second)
		expectUnreachableFor(7 * time.Second)
	})
}
