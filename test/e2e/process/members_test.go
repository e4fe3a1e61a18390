package process

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// initialClusterFlag returns the flag --initial-cluster for the nodes with the given indexes.
func initialClusterFlag(c *cluster.Cluster, nodes ...int) []string {
	var list []string
	for _, i := range nodes {
		list = append(list, c.Node(i).Name+"="+c.Node(i).PeerAddr)
	}
	return []string{"--initial-cluster", strings.Join(list, ",")}
}

// nodeStates returns the state of each node by its id.
func (k *kvctl) nodeStates(t *testing.T) map[string]string {
	t.Helper()
	out := map[string]string{}
	for _, n := range jsonList(t, k.runJSON(t, "node", "list")["nodes"]) {
		n := wantFields(t, n, "id:string", "state:string", "zone:string", "replicas:number",
			"leads:number", "bytes:number", "heard_ms:number", "wanted:number", "note:string",
			"data_replicas:number", "data_wanted:number", "data_leads:number")
		out[jsonString(t, n["id"])] = jsonString(t, n["state"])
	}
	return out
}

// awaitNodes waits until the cluster has exactly the given nodes, and no replica has to move any more.
func (k *kvctl) awaitNodes(t *testing.T, nodes ...string) {
	t.Helper()
	want := map[string]string{}
	for _, n := range nodes {
		want[n] = "in"
	}
	for deadline := time.Now().Add(cluster.WaitTimeout); ; time.Sleep(200 * time.Millisecond) {
		states, open := k.nodeStates(t), jsonList(t, k.runJSON(t, "plan")["open"])
		if fmt.Sprint(states) == fmt.Sprint(want) && len(open) == 0 {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("after %v the nodes are %v, want %v; open work: %v", cluster.WaitTimeout, states, want, open)
		}
	}
}

// TestGrowFromOneNode: when two nodes join a cluster of one node, each shard gets three replicas.
func TestGrowFromOneNode(t *testing.T) {
	t.Parallel()
	c := cluster.New(t, cluster.Options{Nodes: 3})
	k := newKvctl(t, c.Endpoints()...)
	c.StartNode(0, initialClusterFlag(c, 0)...)
	c.WaitHealthy(cluster.WaitTimeout)
	k.runOK(t, "put", "k", "v")
	c.StartNode(1, initialClusterFlag(c, 0)...)       // the flag omits the new node
	c.StartNode(2, initialClusterFlag(c, 0, 1, 2)...) // the flag lists the new node
	c.WaitHealthy(cluster.WaitTimeout)
	k.awaitNodes(t, "n1", "n2", "n3")
	for _, s := range jsonList(t, k.runJSON(t, "status")["shards"]) {
		if replicas := jsonList(t, s.(map[string]any)["replicas"]); len(replicas) != 3 {
			t.Errorf("a shard has the replicas %v, want 3", replicas)
		}
	}
	c.Kill(0)
	wantEqual(t, "value without the first node", k.runOK(t, "get", "k"), "v")
	k.runOK(t, "put", "k", "w")
}

// TestReplaceNode: a new node joins, and an old one is removed. The old one does not join again until "kvctl node keep".
func TestReplaceNode(t *testing.T) {
	t.Parallel()
	c := cluster.New(t, cluster.Options{Nodes: 4})
	k := newKvctl(t, c.Endpoints()...)
	for i := range 3 {
		c.StartNode(i, initialClusterFlag(c, 0, 1, 2)...)
	}
	c.WaitHealthy(cluster.WaitTimeout)
	k.runOK(t, "put", "k", "v")

	// The cluster rejects the removal, because 3 replicas need 3 nodes, and changes nothing.
	k.run(t, "node", "remove", "n2", "--wait").wantStatus(t, statusConditionFailed, "3 replicas need 3 nodes")
	k.run(t, "node", "remove", "n22").wantStatus(t, statusConditionFailed, "did you mean n2?")
	k.awaitNodes(t, "n1", "n2", "n3")

	c.StartNode(3, initialClusterFlag(c, 0, 1, 2)...)
	c.WaitHealthy(cluster.WaitTimeout)
	k.awaitNodes(t, "n1", "n2", "n3", "n4")
	if out := k.runOK(t, "node", "remove", "n2", "--dry-run"); !strings.Contains(out, "n2 -> n") || !strings.Contains(out, "nothing was changed") {
		t.Errorf("the dry run does not name the nodes that get the replicas of n2:\n%s", out)
	}
	k.runOK(t, "node", "remove", "n2", "--wait", "--timeout", cluster.WaitTimeout.String())
	k.runOK(t, "node", "remove", "n2", "--wait") // scripts can repeat it
	if states := k.nodeStates(t); states["n2"] != "" || len(states) != 3 {
		t.Errorf("after the removal of n2 the nodes are %v", states)
	}
	k.awaitNodes(t, "n1", "n3", "n4")
	wantEqual(t, "value", k.runOK(t, "get", "k"), "v")

	// The removed node keeps running, and reports why it is not ready. A restart does not change that.
	for range 2 {
		awaitNotReady(t, c, 1, "removed", "kvctl node keep n2")
		c.Stop(1)
		c.StartNode(1, initialClusterFlag(c, 0, 1, 2)...)
	}
	k.runOK(t, "node", "keep", "n2")
	c.WaitHealthy(cluster.WaitTimeout)
	k.awaitNodes(t, "n1", "n2", "n3", "n4")
}

// TestReplaceDeadNode: the cluster replaces the replicas of a dead node, unless the plan is paused. When the node is
// back, it gets replicas again.
func TestReplaceDeadNode(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 4})
	k := newKvctl(t, c.Endpoints()...)
	k.runOK(t, "put", "k", "v")
	k.runOK(t, "policy", "set", "--heal-after", "10s") // the leader responds when all nodes have reported
	k.run(t, "policy", "set", "--heal-after", "1s").wantStatus(t, statusConditionFailed, "heal delay to at least 10s")
	k.awaitNodes(t, "n1", "n2", "n3", "n4")
	k.runOK(t, "plan", "pause")
	policy := wantFields(t, k.runJSON(t, "policy"), "replicas:number", "heal_after_ms:number", "steps:number", "paused:bool", "paused_ms:number",
		"join:string", "auto_shards:bool")
	wantEqual(t, "paused", policy["paused"], true)

	hasReplicas := func() (found bool) {
		for _, s := range jsonList(t, k.runJSON(t, "ring")["shards"]) {
			found = found || slices.Contains(jsonList(t, s.(map[string]any)["replicas"]), any("n2"))
		}
		return found
	}
	await := func(condition func() bool) {
		t.Helper()
		for deadline := time.Now().Add(cluster.WaitTimeout); !condition(); time.Sleep(100 * time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("the condition does not become true:\n%s%s", k.runOK(t, "node", "list"), k.runOK(t, "plan"))
			}
		}
	}

	c.Kill(1)
	await(func() bool { return strings.Contains(k.runOK(t, "plan"), "  n2 -> n") })
	if !hasReplicas() {
		t.Error("the replicas of n2 have moved although the plan is paused")
	}

	k.runOK(t, "plan", "resume")
	await(func() bool { return !hasReplicas() })
	wantEqual(t, "value", k.runOK(t, "get", "k"), "v")

	c.StartNode(1)
	c.WaitHealthy(cluster.WaitTimeout)
	k.awaitNodes(t, "n1", "n2", "n3", "n4")
}

// awaitNotReady waits until a node reports that it is not ready, with a reason that contains all texts.
func awaitNotReady(t *testing.T, c *cluster.Cluster, node int, texts ...string) {
	t.Helper()
	for deadline := time.Now().Add(cluster.WaitTimeout); ; time.Sleep(50 * time.Millisecond) {
		err := c.CheckReady(t.Context(), node)
		if err != nil && !slices.ContainsFunc(texts, func(s string) bool { return !strings.Contains(err.Error(), s) }) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("/readyz returns %v, want %q", err, texts)
		}
	}
}

// TestWipedNode: a node that has lost its disk starts with an empty directory, and gets its replicas again.
func TestWipedNode(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{})
	k := newKvctl(t, c.Endpoints()...)
	k.runOK(t, "put", "k", "v")
	c.Kill(2)
	if err := os.RemoveAll(c.Node(2).DataDir); err != nil {
		t.Fatal(err)
	}
	c.StartNode(2)
	c.WaitHealthy(cluster.WaitTimeout)
	k.awaitNodes(t, "n1", "n2", "n3")
	c.Kill(0) // now the new replicas are needed for a majority
	wantEqual(t, "value", k.runOK(t, "get", "k"), "v")
	k.runOK(t, "put", "k", "w")
}

// TestUpgradeFinish: nodes of the latest release are upgraded one by one. The feature level rises only with "kvctl upgrade
// finish". From then on, the cluster rejects nodes of that release.
func TestUpgradeFinish(t *testing.T) {
	t.Parallel()
	released, newest := cluster.BuildLatest(t), fmt.Sprint(level.Newest)
	c := cluster.New(t, cluster.Options{})
	k := newKvctl(t, c.Endpoints()...)
	for i := range 3 {
		c.Node(i).Program = released
		c.StartNode(i)
	}
	c.WaitHealthy(cluster.WaitTimeout)
	k.runOK(t, "put", "k", "v")

	for i := range 3 {
		c.Stop(i)
		c.Node(i).Program = ""
		c.StartNode(i)
		c.WaitHealthy(cluster.WaitTimeout)

		var status map[string]any
		eventually(t, func() bool { // the responding node may not have the new map yet
			status = wantFields(t, k.runJSON(t, "upgrade", "status"), "level:number", "next:number", "nodes:list")
			return fmt.Sprint(jsonList(t, status["nodes"])[i].(map[string]any)["level"]) == newest
		})
		wantEqual(t, "level", status["level"], level.Oldest)
		for j, n := range jsonList(t, status["nodes"]) {
			n := wantFields(t, n, "id:string", "version:string", "level:number", "alive:bool")
			wantEqual(t, "level of "+jsonString(t, n["id"]), n["level"], map[bool]int{true: level.Newest, false: level.Oldest}[j <= i])
		}
		if i < 2 {
			k.run(t, "upgrade", "finish").wantStatus(t, statusConditionFailed, "n3")
			k.run(t, "upgrade", "finish", "--without", "n3").wantStatus(t, statusConditionFailed, "n3 is still running")
		}
	}

	if out := k.runOK(t, "upgrade", "status"); !strings.Contains(out, "downgrading is no longer possible") {
		t.Errorf("upgrade status does not warn that downgrading is no longer possible:\n%s", out)
	}
	awaitUnfinalized(t, c, k, true)

	k.runOK(t, "upgrade", "finish")
	awaitUnfinalized(t, c, k, false)
	for deadline := time.Now().Add(cluster.WaitTimeout); fmt.Sprint(k.runJSON(t, "upgrade", "status")["level"]) != newest; time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) { // the responding node may not have the new map yet
			t.Fatal("the cluster still uses the old level after the upgrade was finished")
		}
	}
	k.runOK(t, "node", "drain", "n2", "--wait")
	k.runOK(t, "node", "keep", "n2")

	c.Stop(2)
	c.Node(2).Program = released
	c.StartNode(2)
	awaitNotReady(t, c, 2)
	k.run(t, "check", "health").wantStatus(t, statusFailed)

	c.Kill(2)
	c.Node(2).Program = ""
	c.StartNode(2)
	c.WaitHealthy(cluster.WaitTimeout)
	wantEqual(t, "value", k.runOK(t, "get", "k"), "v")
}
