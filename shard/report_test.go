package shard

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestReportsAreSmall: an idle node costs the leader of the meta shard next to nothing, however many shards it has.
// Changes are reported immediately, and a new leader gets a complete report.
func TestReportsAreSmall(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		const shards = 64
		configure := c.configure
		c.configure = func(cfg *Config) { configure(cfg); cfg.Shards = shards }
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second) // the leaders are where they should be

		r := newReporter(c.nodes["n1"])
		var last *peerpb.NodeReport
		stamp := uint64(1)
		r.callMeta = func(_ context.Context, req *peerpb.MetaRequest) (*peerpb.MetaReply, error) {
			last = req.GetReport()
			return &peerpb.MetaReply{Stamp: stamp}, nil
		}
		report := func(want int) {
			t.Helper()
			if _, err := r.report(t.Context()); err != nil {
				t.Fatal(err)
			}
			if len(last.Replicas) != want {
				t.Errorf("%d replicas are reported, want %d", len(last.Replicas), want)
			}
		}

		report(shards + 1)
		t.Logf("the first report has %d bytes", proto.Size(last))
		if size := proto.Size(last) / shards; size > 64 {
			t.Errorf("the first report has %d bytes for each shard", size)
		}

		report(0)
		if size := proto.Size(last); size > 16 {
			t.Errorf("a report without news has %d bytes", size)
		}

		local := r.replicas.all()
		leads := func(r *Replica) bool { return r.ID() != MetaShard && r.IsLeader() }
		unexportedField[atomic.Pointer[peerpb.MoveReport]](local[slices.IndexFunc(local, leads)], "moving").
			Store(&peerpb.MoveReport{Move: 1, Phase: "waits", Reason: "changes are paused"})
		report(1) // though the shard has no new entry
		report(0)

		replica, _ := c.nodes["n1"].Replica(1)
		if err := c.nodes["n1"].closeReplica(t.Context(), replica, true); err != nil {
			t.Fatal(err)
		}
		report(0)
		if len(last.RemovedShards) != 1 || last.RemovedShards[0] != 1 {
			t.Errorf("shards %v are gone, want 1", last.RemovedShards)
		}

		stamp = 0 // another leader
		report(0)
		report(shards)
	})
}

// TestLeadersChangeWhileNodeIsDead: all shards get other leaders while a node is dead. That does not delay its
// replacement.
func TestLeadersChangeWhileNodeIsDead(t *testing.T) {
	withFourNodesDuringWrites(t, func(*Config) {}, func(t *testing.T, c *cluster) {
		if _, err := c.nodes["n3"].SetPolicy(t.Context(), func(p *kvdpb.Policy) { p.HealAfterMs = 60_000 }, false); err != nil {
			t.Fatal(err)
		}

		c.crash("n1")
		time.Sleep(50 * time.Second)
		for _, n := range c.runningNodes() {
			if err := n.HandOverLeadership(t.Context()); err != nil {
				t.Fatal(err)
			}
		}

		c.waitUntil(40*time.Second, func() error {
			s, err := c.nodes["n2"].ClusterState(t.Context())
			if err == nil && s.Nodes[0].Wanted > 1 { // each node has a replica of the meta shard
				err = fmt.Errorf("n1 is %v", s.Nodes[0])
			}
			return err
		})
	})
}

func BenchmarkReport(b *testing.B) {
	c := newCluster(b, tcp{b}, "n1")
	c.configure = func(cfg *Config) { cfg.Shards = 64 }
	c.start()
	c.awaitReady()
	r := newReporter(c.nodes["n1"])
	r.callMeta = func(_ context.Context, req *peerpb.MetaRequest) (*peerpb.MetaReply, error) {
		return &peerpb.MetaReply{Stamp: 1}, nil
	}
	for b.Loop() {
		_, _ = r.report(b.Context())
	}
}
