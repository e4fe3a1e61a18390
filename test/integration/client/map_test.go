package client_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestNewestMap: whichever node a client queries, LatestClusterMap returns a map with a keyspace that was just created.
// Without a majority, LatestClusterMap fails, and ClusterMap still works.
func TestNewestMap(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		creator, done := connect(t, c, client.Config{})
		defer done()

		for _, node := range c.Names() {
			name := "for-" + node
			if _, err := creator.Admin().CreateKeyspace(timeoutContext(t, 20*time.Second), name, 0); err != nil {
				t.Fatal(err)
			}
			reader, done := connect(t, c, client.Config{}, node)
			m, err := reader.Admin().LatestClusterMap(timeoutContext(t, 20*time.Second))
			done()
			if err != nil || !slices.ContainsFunc(m.Spaces, func(s client.Keyspace) bool { return s.Name == name }) {
				t.Errorf("after %s was created, %s returns %+v, %v", name, node, m.Spaces, err)
			}
		}

		time.Sleep(time.Second) // until the remaining node has the last map, too
		for _, node := range c.Names()[1:] {
			c.Crash(node)
		}
		if _, err := creator.Admin().LatestClusterMap(timeoutContext(t, 20*time.Second)); !errors.Is(err, client.ErrUnavailable) {
			t.Errorf("without a majority: %v", err)
		}
		if _, err := creator.Admin().ClusterMap(timeoutContext(t, 20*time.Second)); err != nil {
			t.Error(err)
		}
	})
}

// TestStatusOfLostShard: all nodes of a shard have died. Status does not name the leader that the client remembers, so an
// operator reads how to recover the shard, and not that only this client cannot reach it.
func TestStatusOfLostShard(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 5, Shards: 5}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{}, c.Names()...)
		defer done()
		if _, err := cl.Put(t.Context(), keyPerShard(t, cl)[1], nil); err != nil {
			t.Fatal(err)
		}

		for _, node := range []string{"n1", "n2", "n3"} { // all replicas of shard 1
			c.Crash(node)
		}
		time.Sleep(5 * time.Second)

		st, err := cl.Admin().Status(timeoutContext(t, 20*time.Second))
		if err != nil {
			t.Fatal(err)
		}
		for _, s := range st.Shards {
			if s.ID == 1 && (s.Leader != "" || s.Named != "") {
				t.Errorf("the lost shard is led by %q, according to others by %q", s.Leader, s.Named)
			}
		}
	})
}
