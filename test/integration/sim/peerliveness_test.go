package sim

import (
	"os"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// Nodes that share no shard monitor each other too. Neither a start nor a join is an outage, but a crash is.
func TestPeerLivenessWithoutCommonShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 7, Joiners: 4, Shards: 1, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()[:3]...)
		time.Sleep(10 * time.Second)
		for _, name := range c.Names()[3:] {
			c.StartNode(name)
		}
		c.WaitReady(time.Minute, c.Names()...)
		time.Sleep(10 * time.Second)

		admin := c.Connect("admin", client.Config{}).Admin()
		status, err := admin.Status(timeoutContext(t, 5*time.Second))
		noError(t, err)
		if len(status.Nodes) != 7 {
			t.Fatalf("got %d nodes, want 7", len(status.Nodes))
		}
		for _, node := range status.Nodes {
			if len(node.AlivePeers) != 6 {
				t.Errorf("%s hears from %v, want all 6 peers", node.ID, node.AlivePeers)
			}
		}

		c.Crash("n7")
		time.Sleep(10 * time.Second)
		metrics, err := admin.Metrics(timeoutContext(t, 10*time.Second))
		noError(t, err)
		for _, node := range metrics {
			outages := node.Silences
			sawOnlyCrash := len(outages) == 1 && outages[0].Node == "n7" && outages[0].Began <= 10*time.Second
			if node.Node != "n7" && !sawOnlyCrash {
				t.Errorf("%s reports the outages %v, want only the crash of n7", node.Node, outages)
			}
		}

		// After a restart, n6 has never heard from n7.
		c.Crash("n6")
		c.StartNode("n6")
		time.Sleep(20 * time.Second)
		metrics, err = admin.Metrics(timeoutContext(t, 10*time.Second))
		noError(t, err)
		for _, node := range metrics {
			if node.Node == "n6" && (node.Err != nil || len(node.Silences) > 0) {
				t.Errorf("n6 reports the outages %v and the error %v, want neither", node.Silences, node.Err)
			}
		}
	})
}

// A decommissioned node may learn of its removal before its peers do. They must not report that as a failure.
func TestDecommissionLogsNoWarningOnPeers(t *testing.T) {
	cfg := Config{Nodes: 7, Shards: 1, Latency: time.Millisecond}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		time.Sleep(10 * time.Second)
		readLog := func(name string) string {
			data, err := os.ReadFile(c.logs[name].Name())
			noError(t, err)
			return string(data)
		}
		offsets := make(map[string]int)
		for _, name := range c.NamesExcept("n7") {
			offsets[name] = len(readLog(name))
		}

		_, err := cl.Admin().SetNodeState(t.Context(), client.NodeDecommissioned, false, "n7")
		noError(t, err)
		time.Sleep(15 * time.Second)
		for name, offset := range offsets {
			for line := range strings.Lines(readLog(name)[offset:]) {
				if !strings.Contains(line, "level=INFO") {
					t.Errorf("%s logged %s", name, line)
				}
			}
		}

		c.Crash("n6")
		time.Sleep(5 * time.Second)
		if !regexp.MustCompile(`level=WARN msg="connection to node failed".* peer=n6`).MatchString(readLog("n5")) {
			t.Error("n5 logged no warning about n6, which has crashed")
		}
	})
}
