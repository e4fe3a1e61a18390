package sim

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// memberChange is a change of the members of a cluster.
type memberChange string

const (
	changeJoin        memberChange = "join"    // n4 joins
	changeReplaceDisk memberChange = "replace" // n3 loses its disk and comes back empty
	changeRemove      memberChange = "remove"  // n1 of four nodes is removed
)

// memberCase is one case of TestMemberMatrix: a fault of one node, at one step of a change.
type memberCase struct {
	change     memberChange
	step       shard.TxnStep
	victimRole string // a role, see below
	fault      nodeFault
}

func (x memberCase) String() string {
	return fmt.Sprintf("%s/%s/%s %s", x.change, x.step, x.victimRole, x.fault)
}

// Roles of the nodes in a change.
const (
	roleShardLeader = "shard leader" // leads the shard whose replicas change
	roleMovedNode   = "moving node"  // joins, comes back empty, or is removed
	rolePlanLeader  = "planner"      // leads the meta shard
)

// maxFailoverTime is how soon after the failure of one node writes must succeed again.
const maxFailoverTime = 5 * time.Second

// maxMemberCases is how many random cases of the matrix a run tests.
const maxMemberCases = 24

// TestMemberMatrix crashes or partitions a node at each step while another node joins, comes back empty or is removed.
// The shards must work without the victim, unless another node has lost its disk. When the victim is back, all
// replicas must be in their places and equal.
func TestMemberMatrix(t *testing.T) {
	var cells []memberCase
	for _, c := range []memberChange{changeJoin, changeReplaceDisk, changeRemove} {
		for _, do := range []planner.Action{planner.AddLearner, planner.Promote, planner.Remove, planner.TransferLeadership} {
			for _, id := range []uint32{shard.MetaShard, 1} {
				for _, phase := range []string{"before", "after"} {
					for _, victim := range []string{roleShardLeader, roleMovedNode, rolePlanLeader} {
						cells = append(cells, memberCase{c, replica.MemberStep(id, phase, do), victim, faultCrash},
							memberCase{c, replica.MemberStep(id, phase, do), victim, faultPartitioned})
					}
				}
			}
		}
	}

	rng := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	rng.Shuffle(len(cells), func(i, k int) { cells[i], cells[k] = cells[k], cells[i] })
	cells = cells[:unlessShort(maxMemberCases, maxMemberCases/4)]

	var workers sync.WaitGroup
	var next, reached atomic.Int64
	for range 2 {
		workers.Go(func() {
			for i := next.Add(1) - 1; int(i) < len(cells); i = next.Add(1) - 1 {
				t.Run(cells[i].String(), func(t *testing.T) {
					dir := t.TempDir()
					synctest.Test(t, func(t *testing.T) {
						if cells[i].run(t, dir) {
							reached.Add(1)
						}
					})
				})
			}
		})
	}
	workers.Wait()
	t.Logf("%d of %d steps were reached", reached.Load(), len(cells))
}

// run tests one case. It reports whether the step was reached.
func (x memberCase) run(t *testing.T, dir string) bool {
	var armed atomic.Bool
	reached := make(chan string, 1)
	victims := map[string]string{roleMovedNode: map[memberChange]string{changeJoin: "n4", changeReplaceDisk: "n3", changeRemove: "n1"}[x.change]}
	var c *Cluster
	c = Start(t, Config{
		Dir:     dir,
		Nodes:   4,
		Joiners: 1,
		Latency: time.Millisecond,
		OnTxnStep: func(node string, step shard.TxnStep) {
			if step != x.step || !armed.CompareAndSwap(true, false) {
				return
			}
			victim := cmp.Or(victims[x.victimRole], node)
			x.fault.inject(c, victim, nil)
			reached <- victim
		},
	})
	defer c.Close()
	c.WaitReady(recoverTimeout, "n1", "n2", "n3")

	cl := c.Connect("app", client.Config{})
	keys := keysByLeader(t, cl, 2)
	for _, key := range keys {
		put(t, cl, key, "0")
	}

	nodes := c.Names()
	switch x.change {
	case changeReplaceDisk:
		nodes = c.NamesExcept("n4")
	case changeRemove:
		c.StartNode("n4")
		if err := c.awaitMembers(timeoutContext(t, moveTimeout), cl, nodes); err != nil {
			t.Fatal(err)
		}
		nodes = c.NamesExcept("n1")
	}
	for _, name := range nodes {
		if c.nodes[name] != nil && c.Metric(name, "kvd_shard_leader", "0") == 1 {
			victims[rolePlanLeader] = name
		}
	}

	armed.Store(true)
	x.startChange(t, c, cl)
	victim := ""
	select {
	case victim = <-reached:
		if x.change != changeReplaceDisk { // otherwise two of three nodes are unavailable
			for _, key := range keys {
				if _, err := cl.Put(timeoutContext(t, maxFailoverTime), key, []byte("1")); err != nil {
					t.Errorf("without %s: %v", victim, err)
				}
			}
		}
		time.Sleep(nodeDownTime)
		x.fault.repair(c, victim)
	case <-time.After(nodeDownTime):
	}

	if err := c.awaitMembers(timeoutContext(t, moveTimeout), cl, nodes); err != nil {
		t.Fatal(err)
	}
	for _, key := range keys {
		if _, err := cl.Get(timeoutContext(t, recoverTimeout), key); err != nil {
			t.Error(err)
		}
	}
	if err := check.Replicas(timeoutContext(t, recoverTimeout), cl); err != nil {
		t.Error(err)
	}
	return victim != ""
}

// startChange starts the change.
func (x memberCase) startChange(t *testing.T, c *Cluster, cl *client.Client) {
	t.Helper()
	switch x.change {
	case changeJoin:
		c.StartNode("n4")
	case changeReplaceDisk:
		if err := c.crashAndWipe("n3"); err != nil {
			t.Fatal(err)
		}
		c.StartNode("n3")
	case changeRemove:
		if _, err := cl.Admin().SetNodeState(timeoutContext(t, recoverTimeout), client.NodeDecommissioned, false, "n1"); err != nil {
			t.Fatal(err)
		}
	}
}
