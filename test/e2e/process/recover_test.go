package process

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestRecover: two of three nodes are lost permanently. After "kvctl recover", the survivor serves alone, and running
// clients continue, even clients of the latest release. The survivor is killed before and after the recovery, to test its
// replay of the log. The recovered cluster rejects a lost node with its old disk, and accepts it with an empty one.
func TestRecover(t *testing.T) {
	t.Parallel()
	released := cluster.BuildLatestKvctl(t)
	c := cluster.Start(t, cluster.Options{})
	k := newKvctl(t, c.Endpoints()...)
	k.runOK(t, "put", "k", "v")
	if out := k.runOK(t, "recover"); !strings.HasPrefix(out, "nothing to recover") {
		t.Errorf("for a healthy cluster, recover prints:\n%s", out)
	}

	loadArgs := withLongTimeout([]string{"bench", "mixed", "--load", "--keys", "100", "--clients", "8", "--rate", "100", "--duration", "5s", "-o", "json"})
	clients := []*kvctlProcess{k.start(t, loadArgs...), (&kvctl{binary: released, env: k.env}).start(t, loadArgs...)}
	time.Sleep(2 * time.Second)
	for _, node := range []int{1, 2, 0} {
		c.Kill(node)
	}
	c.StartNode(0)
	for deadline := time.Now().Add(cluster.WaitTimeout); k.run(t, "recover").status != statusOK; time.Sleep(200 * time.Millisecond) {
		if time.Now().After(deadline) { // the survivor first has to notice that the others are dead
			t.Fatal("kvctl recover finds nothing to recover")
		}
	}

	file := filepath.Join(t.TempDir(), "plan.json")
	out := k.runOK(t, "recover", "--plan", file)
	for _, want := range []string{"meta", "n2 n3", "never restart them", "--apply " + file} {
		if !strings.Contains(out, want) {
			t.Errorf("the plan does not contain %q:\n%s", want, out)
		}
	}
	saved, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	plan := wantFields(t, decodeObject(t, string(saved)), "cluster_id:string", "made:string", "lost_nodes:list", "shards:list",
		"torn_transactions:list", "generation:number", "revision:number", "epoch:number")
	wantEqual(t, "nodes given up", len(jsonList(t, plan["lost_nodes"])), 2)
	wantEqual(t, "shards that have lost their majority", len(jsonList(t, plan["shards"])), len(jsonList(t, k.runJSON(t, "recover")["shards"])))
	k.run(t, "recover", "--plan", file).wantStatus(t, statusUsage, "choose another file name")

	k.runOK(t, "recover", "--apply", file)
	k.runOK(t, "recover", "--apply", file) // it can be repeated
	c.Kill(0)
	c.StartNode(0)
	wantEqual(t, "value", k.runOK(t, "get", "k"), "v")
	k.runOK(t, "put", "k", "w")
	for _, client := range clients {
		end := client.awaitEnd(t)
		end.wantStatus(t, statusOK)
		wantEqual(t, "errors of a client", decodeObject(t, end.stdout)["errors"], 0)
	}

	c.StartNode(1)
	awaitNotReady(t, c, 1, "recovered without it")
	wantEqual(t, "value", k.runOK(t, "get", "k"), "w")
	c.Stop(1)
	for _, node := range []int{1, 2} {
		if err := os.RemoveAll(c.Node(node).DataDir); err != nil {
			t.Fatal(err)
		}
		c.StartNode(node)
	}
	k.awaitNodes(t, "n1", "n2", "n3")
	if out := k.runOK(t, "recover"); !strings.HasPrefix(out, "nothing to recover") {
		t.Errorf("after all nodes are back, recover prints:\n%s", out)
	}
}
