package shard

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestPausedPlan: nothing moves while the plan is paused. Operators see the waiting work, since when it waits, and how to
// resume.
func TestPausedPlan(t *testing.T) {
	withFourNodesDuringWrites(t, func(*Config) {}, func(t *testing.T, c *cluster) {
		pause := func(paused bool) {
			t.Helper()
			if _, err := c.nodes["n2"].SetPolicy(t.Context(), func(p *kvdpb.Policy) { p.Paused = paused }, false); err != nil {
				t.Fatal(err)
			}
		}

		pause(true)
		if _, err := c.nodes["n3"].SetDesiredState(t.Context(), []string{"n1"}, kvdpb.Wish_STATE_LEAVING, false); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)

		state, err := c.nodes["n4"].ClusterState(t.Context())
		if err != nil || len(state.Open) == 0 || state.Policy.PausedSinceMs == 0 {
			t.Fatalf("%v, %v", state, err)
		}
		if n := state.Nodes[0]; n.Replicas != n.Wanted || n.Replicas < 2 {
			t.Errorf("while the plan is paused n1 is %v", n)
		}
		for _, w := range state.Open {
			if w.From != "n1" || time.Duration(w.SinceMs)*time.Millisecond < 50*time.Second || !strings.Contains(w.Why, "kvctl plan resume") {
				t.Errorf("open is %v", w)
			}
		}

		pause(false)
		c.waitUntil(2*time.Minute, func() error { return c.checkRemoved("n1") })
	})
}

// TestUnreachableNode: operators see what the cluster will do about a dead node, and what it has done.
func TestUnreachableNode(t *testing.T) {
	withFourNodesDuringWrites(t, func(*Config) {}, func(t *testing.T, c *cluster) {
		if _, err := c.nodes["n3"].SetPolicy(t.Context(), func(p *kvdpb.Policy) { p.HealAfterMs = 40_000 }, false); err != nil {
			t.Fatal(err)
		}
		c.crash("n1")

		note := func(state, want string) error {
			s, err := c.nodes["n2"].ClusterState(t.Context())
			if err == nil && (s.Nodes[0].State != state || !strings.HasPrefix(s.Nodes[0].Note, want)) {
				err = fmt.Errorf("n1 is %v", s.Nodes[0])
			}
			return err
		}

		c.waitUntil(time.Minute, func() error { return note("silent", "will be replaced in 2") })
		c.waitUntil(2*time.Minute, func() error {
			if err := note("silent", ""); err != nil {
				return err
			}
			s, err := c.nodes["n2"].ClusterState(t.Context())
			if err == nil && (len(s.Open) > 0 || s.Nodes[0].Wanted > 1) { // each node has a replica of the meta shard
				err = fmt.Errorf("open is %v, and n1 has %d replicas", s.Open, s.Nodes[0].Wanted)
			}
			return err
		})
	})
}
