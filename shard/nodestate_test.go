package shard

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestNodeStates checks the states of the nodes that operators see.
func TestNodeStates(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)

		states := func() string {
			state, err := c.nodes["n1"].ClusterState(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			var lines []string
			for _, n := range state.Nodes {
				lines = append(lines, fmt.Sprintf("%s %s %d/%d", n.Node, n.State, n.Replicas, n.Wanted))
			}
			return strings.Join(lines, ", ")
		}

		if got := states(); got != "n1 in 3/3, n2 in 3/3, n3 in 3/3" {
			t.Errorf("all run: %s", got)
		}
		if _, err := c.nodes["n1"].SetDesiredState(t.Context(), []string{"n3"}, kvdpb.Wish_STATE_DRAINED, false); err != nil {
			t.Fatal(err)
		}
		if got := states(); got != "n1 in 3/3, n2 in 3/3, n3 drained 3/3" {
			t.Errorf("after n3 was drained: %s", got)
		}

		c.close("n3")
		time.Sleep(10 * time.Second)
		if got := states(); got != "n1 in 3/3, n2 in 3/3, n3 silent 3/3" {
			t.Errorf("without n3: %s", got)
		}
	})
}

// TestFullDisk: the leader of the meta shard receives a report if a node has no space for its replicas.
func TestFullDisk(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		r, _ := c.nodes["n2"].Replica(1)
		if err := r.CheckSnapshotSpace(1 << 60); !errors.Is(err, ErrNoSpace) {
			t.Fatalf("space for an exbibyte: %v", err)
		}

		note := func() (note string) {
			state, err := c.nodes["n1"].ClusterState(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			for _, n := range state.Nodes {
				if n.Node == "n2" {
					note = n.Note
				}
			}
			return note
		}

		time.Sleep(2 * time.Second)
		if got := note(); !strings.Contains(got, "the disk on node n2 has no space for") {
			t.Errorf("its state says %q", got)
		}
		time.Sleep(2 * time.Minute)
		if got := note(); got != "" {
			t.Errorf("later its state still says %q", got)
		}
	})
}

// TestQueuedPutsAreRejected: puts that are queued when the disks become nearly full are rejected. Otherwise commands that
// delete keys would wait behind them.
func TestQueuedPutsAreRejected(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		n := c.leader(1).Member().Node
		r := c.leader(1)
		put := &logpb.Command{Op: &logpb.Command_Put{Put: &logpb.Put{Key: c.keyInShard(1, 1), Value: []byte("v")}}}
		erase := &logpb.Command{Op: &logpb.Command_Delete{Delete: &logpb.Delete{Key: c.keyInShard(1, 1)}}}
		propose := func(command *logpb.Command) error {
			_, err := r.Propose(t.Context(), &logpb.Group{Commands: []*logpb.Command{command}})
			return err
		}

		if err := propose(put); err != nil {
			t.Fatal(err)
		}
		c.nodes[n].disk.limits.Store(&spaceLimits{newDataErrs: map[uint32]error{1: ErrNoSpace}})
		if err := propose(put); !errors.Is(err, ErrNoSpace) {
			t.Errorf("put: %v", err)
		}
		if err := propose(erase); err != nil {
			t.Errorf("delete: %v", err)
		}
	})
}
