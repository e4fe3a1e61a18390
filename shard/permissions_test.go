package shard

import (
	"context"
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// putPermissions writes permission records directly, in one transaction as the controller does, and returns their revision.
func (c *cluster) putPermissions(state *kvdpb.AccessState, users ...*kvdpb.User) uint64 {
	c.t.Helper()
	write := func(key string, m proto.Message) *logpb.Write {
		value, err := proto.Marshal(m)
		if err != nil {
			c.t.Fatal(err)
		}
		return &logpb.Write{Op: &logpb.Write_Put{Put: &logpb.Put{Key: []byte(key), Value: value}}}
	}
	txn := new(logpb.Txn)
	for _, u := range users {
		txn.Then = append(txn.Then, write(access.KeyPrefix+"user/"+u.Name, u))
	}
	txn.Then = append(txn.Then, write(access.StateKey, state))
	group := &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Txn{Txn: txn}}}}
	outcomes, err := c.leader(MetaShard).Propose(c.t.Context(), group)
	if err != nil {
		c.t.Fatal(err)
	}
	return outcomes[len(outcomes)-1].Revision
}

// checkPermissionsRevision returns an error unless a node authorizes requests by the permissions of a revision.
func (n *Node) checkPermissionsRevision(revision uint64) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	b, err := n.Access(ctx)
	if err == nil && b.Revision() != revision {
		err = fmt.Errorf("%s goes by revision %d, not %d", n.cfg.Node, b.Revision(), revision)
	}
	return err
}

// TestPermissionsReachAll: a change reaches every node, and none forgets it after a restart, even if it is partitioned
// from all others.
func TestPermissionsReachAll(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		for _, n := range c.nodes {
			if err := n.checkPermissionsRevision(0); err != nil {
				t.Error(err)
			}
		}

		changed := c.nodes["n1"].AccessChanged()
		revision := c.putPermissions(&kvdpb.AccessState{Rights: kvdpb.AccessState_RIGHTS_ON, LastUser: 1}, &kvdpb.User{Name: "ann", Id: 1})
		<-changed
		c.waitUntil(time.Second, func() error {
			for _, n := range c.nodes {
				if err := n.checkPermissionsRevision(revision); err != nil {
					return err
				}
				// The node may have the permissions from another node only. Without a checkpoint of its own, it would have to wait
				// for other nodes after a restart.
				if r, _ := n.Replica(MetaShard); r.Store().CheckpointMeta().Revision < revision {
					return fmt.Errorf("%s has no checkpoint with the change", n.cfg.Node)
				}
			}
			return nil
		})

		for _, name := range c.names {
			c.crash(name)
			net.Partition([]string{name}, c.otherNodes(name))
			c.start(name)
			n := c.nodes[name]
			if err := n.checkPermissionsRevision(revision); err != nil {
				t.Error(err)
			}
			if _, err := n.KnownAccess().UserByName("ann"); err != nil {
				t.Error(err)
			}
			net.Heal()
			c.awaitReady()
		}
	})
}

// changeAccess makes a change through a node, and waits until all nodes have reported whether they use it.
func (c *cluster) changeAccess(via *Node, change *kvdpb.AccessChange) (nodes []string, late []*kvdpb.LateNode) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	reply, err := via.ChangeAccess(ctx, "a test", change)
	if err == nil {
		nodes, late, err = via.AwaitAccess(ctx, reply.Revision)
	}
	if err != nil {
		c.t.Fatal(err)
	}
	return nodes, late
}

func newUser(name string) *kvdpb.AccessChange {
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_User{User: &kvdpb.UserChange{Name: name, Create: true}}}
}

// checkKnowsUser returns an error unless a node uses permissions that include a user.
func (n *Node) checkKnowsUser(user string) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	b, err := n.Access(ctx)
	if err == nil {
		_, err = b.UserByName(user)
	}
	return err
}

// TestChangeAccess: when a change returns, all nodes and their streams comply with it.
func TestChangeAccess(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		for i, name := range c.names {
			user := fmt.Sprintf("user-%d", i)
			began := time.Now()
			nodes, late := c.changeAccess(c.nodes[name], newUser(user))
			t.Logf("%v", time.Since(began))
			if len(nodes) != len(c.names) || len(late) > 0 {
				t.Errorf("%v go by it, %v do not", nodes, late)
			}
			for _, n := range c.nodes {
				if err := n.checkKnowsUser(user); err != nil {
					t.Error(err)
				}
			}
		}
	})
}

// TestLeaderDiesInChange: whenever the leader of the meta shard fails, a change is made exactly once, and all remaining
// nodes use it when it returns.
func TestLeaderDiesInChange(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		for i := range 15 {
			leader := c.leader(MetaShard).Member().Node
			via := c.nodes[c.otherNodes(leader)[0]]
			died := make(chan struct{})
			time.AfterFunc(time.Duration(i)*100*time.Microsecond, func() {
				defer close(died)
				c.crash(leader)
			})

			change := newUser(fmt.Sprintf("user-%d", i))
			change.Id = uint64(i + 1)
			nodes, _ := c.changeAccess(via, change)
			<-died
			for _, n := range c.runningNodes() {
				if err := n.checkKnowsUser(change.GetUser().Name); err != nil || !slices.Contains(nodes, n.cfg.Node) {
					t.Errorf("the leader died after %d00 µs, and %s does not know the change, which returned with %v: %v", i, n.cfg.Node, nodes, err)
				}
			}

			c.start(leader)
			c.awaitReady()
		}
	})
}

// TestNewcomerHasPermissions: a node that has just joined authorizes no request before it has the permissions of its
// cluster, even after a restart.
func TestNewcomerHasPermissions(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		c.changeAccess(c.nodes["n1"], newUser("ann"))
		c.addNode("n4")
		c.start("n4")
		for m, changed := c.nodes["n4"].clusterMap.Get(); m.Epoch == 0; m, changed = c.nodes["n4"].clusterMap.Get() {
			<-changed
		}

		net.Partition([]string{"n4"}, c.otherNodes("n4")) // before it has anything but the map
		for range 2 {
			if b, err := c.nodes["n4"].Access(t.Context()); !errors.Is(err, ErrOldAccess) {
				t.Errorf("n4 has joined, and authorizes requests with permissions of revision %d: %v", b.Revision(), err)
			}
			c.crash("n4")
			c.start("n4")
		}

		net.Heal()
		c.waitUntil(time.Minute, func() error { return c.nodes["n4"].checkKnowsUser("ann") })
	})
}

// TestRecoveryKeepsPermissions: the meta shard loses its majority, and with it a change of which the remaining node only has
// the revision. The cluster goes on with the earlier permissions.
func TestRecoveryKeepsPermissions(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		c.changeAccess(c.nodes["n1"], newUser("ann"))
		net.Partition([]string{"n1"}, c.otherNodes("n1"))
		nodes, late := c.changeAccess(c.nodes["n2"], newUser("bob"))
		if len(nodes) != 2 || len(late) != 1 || late[0].Node != "n1" || len(late[0].Shards) > 0 {
			t.Errorf("%v go by a change, and not %v", nodes, late)
		}

		n1 := c.nodes["n1"]
		n1.permissions.ObserveRevision("n2", c.nodes["n2"].permissions.Revision())
		c.crash("n2")
		c.crash("n3")
		if _, err := n1.Access(t.Context()); !errors.Is(err, ErrOldAccess) {
			t.Errorf("n1 has heard of newer permissions, and authorizes requests with its own: %v", err)
		}
		if _, err := n1.KnownAccess().UserByName("ann"); err != nil {
			t.Error(err)
		}

		time.Sleep(10 * time.Second)
		c.recoverWith("n1")
		c.waitUntil(time.Minute, func() error { return n1.checkKnowsUser("ann") })
		if n1.checkKnowsUser("bob") == nil {
			t.Error("n1 knows what it never had")
		}
		c.changeAccess(n1, newUser("eve"))
	})
}

// TestPartitionedNodesAreReported: two of five nodes are partitioned when permissions change. The change reports them as
// late, with the shards that have most of their replicas on these two. Once connected again, they get the change.
func TestPartitionedNodesAreReported(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) { inner(cfg); cfg.Shards, cfg.Replicas = 5, 3 }
		c.start()
		c.awaitReady()

		away := []string{"n1", "n2"}
		net.Partition(away, []string{"n3", "n4", "n5"})
		nodes, late := c.changeAccess(c.nodes["n3"], newUser("ann"))
		slices.Sort(nodes)
		if !slices.Equal(nodes, []string{"n3", "n4", "n5"}) || len(late) != len(away) {
			t.Fatalf("%v go by the change, and not %v", nodes, late)
		}
		for _, l := range late {
			var want []uint32
			for _, s := range c.nodes["n3"].Map().Shards {
				if slices.Contains(s.Replicas, "n1") && slices.Contains(s.Replicas, "n2") {
					want = append(want, s.Id)
				}
			}
			if !slices.Contains(away, l.Node) || l.Why == "" || !slices.Equal(l.Shards, want) || len(want) == 0 {
				t.Errorf("of shards %v it is said: %v", want, l)
			}
		}

		net.Heal()
		c.waitUntil(time.Minute, func() error {
			return errors.Join(c.nodes["n1"].checkKnowsUser("ann"), c.nodes["n2"].checkKnowsUser("ann"))
		})

		c.crash("n5")
		began := time.Now()
		if _, late := c.changeAccess(c.nodes["n3"], newUser("bob")); len(late) != 1 || late[0].Node != "n5" || len(late[0].Shards) > 0 {
			t.Errorf("n5 is down, and of the change it is said: %v", late)
		}
		if passed := time.Since(began); passed < 2*DefaultTiming.Heartbeat {
			t.Errorf("after %v the change says that no shard of n5 goes on, which may still lead some", passed)
		}
	})
}

// TestShardsWithoutChange counts the network partitions in which permissions can change, although a shard goes on
// serving that cannot receive the change. Each combination of nodes has a shard.
func TestShardsWithoutChange(t *testing.T) {
	for _, tc := range []struct{ nodes, meta, want, total int }{{3, 3, 0, 3}, {5, 5, 10, 15}, {7, 5, 56, 63}} {
		m := new(kvdpb.ClusterMap)
		for set := range 1 << tc.nodes {
			if bits.OnesCount(uint(set)) == 3 {
				m.Shards = append(m.Shards, &kvdpb.Shard{Id: uint32(len(m.Shards) + 1), Replicas: nodesIn(set)})
			}
		}

		allNodes := 1<<tc.nodes - 1
		view := meta.NewMap(m)
		serving, cases := 0, 0
		for away := 1; away < allNodes; away++ {
			if 2*bits.OnesCount(uint(away&(1<<tc.meta-1))) > tc.meta {
				continue // the others cannot change anything
			}
			cases++
			if slices.ContainsFunc(nodesIn(away), func(node string) bool { return len(servableShards(view, node, nodesIn(allNodes&^away))) > 0 }) {
				serving++
			}
		}
		if serving != tc.want || cases != tc.total {
			t.Errorf("%d nodes: a shard goes on in %d of %d partitions, want %d of %d", tc.nodes, serving, cases, tc.want, tc.total)
		}
	}
}

// nodesIn returns a node for each bit that is set.
func nodesIn(set int) (nodes []string) {
	for i := range bits.Len(uint(set)) {
		if set>>i&1 == 1 {
			nodes = append(nodes, fmt.Sprint("n", i))
		}
	}
	return nodes
}

// TestAccessAllocatesNothing, because Access is called for each message.
func TestAccessAllocatesNothing(t *testing.T) {
	n := new(Node)
	n.permissions.update(access.Records{Revision: 7})
	n.permissions.ObserveRevision("n2", 7)
	if allocs := testing.AllocsPerRun(100, func() {
		if b, err := n.Access(t.Context()); err != nil || b.Revision() != 7 {
			t.Error(b.Revision(), err)
		}
	}); allocs > 0 {
		t.Errorf("%v allocations", allocs)
	}
}

func BenchmarkAccess(b *testing.B) {
	n := new(Node)
	n.permissions.update(access.Records{Revision: 7})
	ctx := b.Context()
	for b.Loop() {
		if _, err := n.Access(ctx); err != nil {
			b.Fatal(err)
		}
	}
}
