package process

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestKvctl tests kvctl on one cluster of three nodes, mostly with scripts. All subtests run at the same time, so each has
// its own keys.
func TestKvctl(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Shards: 4})
	k := newKvctl(t, c.Endpoints()...)
	t.Run("Status", func(t *testing.T) { t.Parallel(); testStatus(t, k, c) })
	t.Run("ReleaseLog", func(t *testing.T) { t.Parallel(); testReleaseLog(t, k, c) })
	t.Run("Terminal", func(t *testing.T) { t.Parallel(); testTerminal(t, k) })
	runScripts(t, c)
}

// testStatus checks the status of a cluster after all nodes have started.
func testStatus(t *testing.T, k *kvctl, c *cluster.Cluster) {
	var status map[string]any
	eventually(t, func() bool {
		status = wantFields(t, k.runJSON(t, "status"), "epoch:number", "feature_level:number", "cluster_id:string", "revision:number", "nodes:list", "shards:list")
		return isComplete(t, status)
	})

	nodes := jsonList(t, status["nodes"])
	if len(nodes) != 3 {
		t.Fatalf("status has %d nodes, want 3", len(nodes))
	}
	for i, n := range nodes {
		n := wantFields(t, n, "id:string", "client_addr:string", "peer_addr:string", "http_addr:string",
			"alive:bool", "version:string", "clock_offset_ms:number", "feature_level:number")
		wantEqual(t, "id", n["id"], c.Node(i).Name)
		wantEqual(t, "client_addr", n["client_addr"], c.Node(i).ClientAddr)
		wantEqual(t, "peer_addr", n["peer_addr"], c.Node(i).PeerAddr)
		wantEqual(t, "alive", n["alive"], true)
	}

	slots := 0
	for _, s := range jsonList(t, status["shards"]) {
		s := wantFields(t, s, "id:number", "leader:string", "term:number", "applied:number", "revision:number", "keys:number",
			"bytes:number", "bytes_in_use:number", "slots:number", "replicas:list", "copies:list")
		n, _ := strconv.Atoi(fmt.Sprint(s["slots"]))
		slots += n
		for _, r := range jsonList(t, s["replicas"]) {
			r := wantFields(t, r, "node:string", "role:string", "applied:number")
			if role := jsonString(t, r["role"]); role != "leader" && role != "follower" {
				t.Errorf("role is %q", role)
			}
		}
	}
	wantEqual(t, "slots of all shards", slots, 16384)

	out := k.runOK(t, "status")
	for i := range 3 {
		if !strings.Contains(out, c.Node(i).ClientAddr) {
			t.Errorf("the text of status lacks %s:\n%s", c.Node(i).ClientAddr, out)
		}
	}
}

// testReleaseLog: the log of a node says who has released a lock by force.
func testReleaseLog(t *testing.T, k *kvctl, c *cluster.Cluster) {
	holder := k.start(t, "lock", "log/forced")
	holder.readLine(t)
	k.runOK(t, "lock", "release", "log/forced", "--force")
	holder.awaitEnd(t).wantStatus(t, statusFailed, "lock lost")
	if logs := c.Log(0) + c.Log(1) + c.Log(2); !regexp.MustCompile(`force-released.* lock=log/forced .*by=127\.\d+\.\d+\.\d+:\d+`).MatchString(logs) {
		t.Error("no log says who has released the lock")
	}
}

// isComplete reports whether a status has a leader for each shard, and no node or replica is missing.
func isComplete(t *testing.T, status map[string]any) bool {
	t.Helper()
	for _, n := range jsonList(t, status["nodes"]) {
		if n.(map[string]any)["alive"] != true {
			return false
		}
	}
	for _, s := range jsonList(t, status["shards"]) {
		s := s.(map[string]any)
		for _, r := range jsonList(t, s["replicas"]) {
			if role := r.(map[string]any)["role"]; s["leader"] == "" || role == "" || role == "candidate" {
				return false
			}
		}
	}
	return true
}
