package zookeeper

import (
	"io"
	"net"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/test/integration/sim"
)

// sendCommand sends a four-letter word to a node, and returns the response.
func (g *simGateways) sendCommand(name, command string) string {
	clientConn, serverConn := net.Pipe()
	defer clientConn.Close()
	g.ports[name].conns <- serverConn
	_, _ = io.WriteString(clientConn, command) // the response is empty if this fails
	response, _ := io.ReadAll(clientConn)
	return string(response)
}

// wantMetrics checks fields of the response to mntr, and returns all of them.
func (g *simGateways) wantMetrics(name string, want map[string]string) map[string]string {
	g.t.Helper()
	got := map[string]string{}
	for line := range strings.Lines(g.sendCommand(name, "mntr")) {
		field, value, _ := strings.Cut(strings.TrimSpace(line), "\t")
		got[field] = value
	}
	for field, value := range want {
		if got[field] != value {
			g.t.Errorf("%s: %s is %q, want %q", name, field, got[field], value)
		}
	}
	return got
}

// TestCommandsReportState: four-letter words report the leader, its synced followers, the size of the tree on all nodes, and
// the loss of the quorum.
func TestCommandsReportState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		c := g.dial("n1", &testClient{timeout: 40_000})
		empty, _ := strconv.Atoi(g.wantMetrics("n1", nil)["zk_approximate_data_size"])
		c.mustExecute(newCreateWrite("/a", "12345", modeEphemeral))
		c.call(opGetData, encodePath("/a", true))
		time.Sleep(5 * time.Second)

		leader := g.cluster.Node("n1").Leader(g.servers["n1"].prefix)
		followers := g.cluster.NamesExcept(leader)
		for _, name := range g.cluster.Names() {
			g.wantMetrics(name, map[string]string{
				"zk_znode_count": strconv.Itoa(len(builtInNodes) + 1), "zk_ephemerals_count": "1", "zk_global_sessions": "1",
				"zk_approximate_data_size": strconv.Itoa(empty + len("/a12345")),
			})
		}
		traffic := g.wantMetrics("n1", map[string]string{"zk_watch_count": "1", "zk_packets_received": "2", "zk_outstanding_requests": "0"})
		if got, _ := strconv.Atoi(traffic["zk_max_latency"]); got < 2 {
			t.Errorf("zk_max_latency is %d ms, want at least one round trip", got)
		}
		for command, want := range map[string]string{"cons": "to=40000", "wchs": "1 connections watching 1 paths\n", "dump": notExecutedSuffix} {
			if got := g.sendCommand("n1", command); !strings.Contains(got, want) {
				t.Errorf("%s: got %q, want %q", command, got, want)
			}
		}
		g.wantMetrics(leader, map[string]string{"zk_server_state": "leader", "zk_followers": "2", "zk_synced_followers": "2"})
		g.wantMetrics(followers[0], map[string]string{"zk_server_state": "follower", "zk_synced_followers": ""})

		g.cluster.Net.Partition(followers[:1], []string{leader, followers[1]})
		time.Sleep(20 * time.Second)
		g.wantMetrics(leader, map[string]string{"zk_server_state": "leader", "zk_synced_followers": "1"})
		for command, want := range map[string]string{"srvr": notServing, "stat": notServing, "mntr": notServing, "isro": "null", "ruok": "imok"} {
			if got := g.sendCommand(followers[0], command); got != want {
				t.Errorf("%s without a quorum: got %q, want %q", command, got, want)
			}
		}
		g.cluster.Net.Heal()
		time.Sleep(30 * time.Second)
		if got := g.sendCommand(followers[0], "isro"); got != "rw" {
			t.Errorf("isro after the partition: got %q, want rw", got)
		}
	})
}
