package sim

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
)

// wantConfigFailure checks that a node has stopped with a ConfigError that contains a text.
func wantConfigFailure(t *testing.T, c *Cluster, name, want string) {
	t.Helper()
	err := c.nodes[name].Err()
	if !errors.As(err, new(*server.ConfigError)) || !strings.Contains(err.Error(), want) {
		t.Fatalf("%s: got %v, want a ConfigError with %q", name, err, want)
	}
}

// All nodes of a new cluster without users stop, and bootstrap it from the same directories once that is allowed. After it has
// enabled authentication, a node restarts, is rebuilt and joins without the flag, even if it has to wait for the others.
func TestUnprotectedBootstrap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		insecure := false
		c := Start(t, Config{
			Nodes:          4,
			Joiners:        1,
			Shards:         1,
			ClusterKeyFile: gatewayClusterKey(t),
			ConfigureNode:  func(node *server.Config) { node.Insecure = insecure },
		})
		defer c.Close()
		founders := []string{"n1", "n2", "n3"}
		time.Sleep(10 * time.Second)
		for _, name := range founders {
			wantConfigFailure(t, c, name, "--insecure")
			c.Crash(name)
		}

		insecure = true
		for _, name := range founders {
			c.StartNode(name)
		}
		c.WaitReady(time.Minute, founders...)
		app := c.EnableAccessControl(t.Context())
		put(t, app, "k", "v")

		insecure = false
		c.StopNode("n2")
		c.StopNode("n3")
		noError(t, c.crashAndWipe("n1"))
		c.StartNode("n1")
		c.StartNode("n4")
		time.Sleep(time.Minute)
		c.StartNode("n2")
		c.StartNode("n3")
		c.WaitReady(2*time.Minute, c.Names()...)
		if kv, err := app.Get(t.Context(), "k"); string(kv.Value) != "v" {
			t.Errorf("got %q, %v, want v", kv.Value, err)
		}
	})
}

// A node that other hosts can reach stops when it finds that the cluster it has joined is open, and serves no request until then.
func TestJoinOpenCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		insecure := true
		c := Start(t, Config{
			Nodes:          4,
			Joiners:        1,
			Shards:         1,
			ClusterKeyFile: gatewayClusterKey(t),
			ConfigureNode:  func(node *server.Config) { node.Insecure = insecure },
		})
		defer c.Close()
		c.WaitReady(time.Minute, "n1", "n2", "n3")
		insecure = false
		c.Net.Partition([]string{"n4"}, []string{"n1", "n2", "n3"})
		c.StartNode("n4")
		c.Net.Heal()

		for end := time.Now().Add(30 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
			if c.nodes["n4"].IsMember() {
				t.Fatal("the node serves gateway clients")
			}
		}
		wantConfigFailure(t, c, "n4", "--insecure")
		c.Crash("n4")

		insecure = true
		c.StartNode("n4")
		c.WaitReady(time.Minute, c.Names()...)
	})
}

// A node with initial users stops when it finds that the cluster it has joined is open. It serves no request until then.
func TestInitialUsersInOpenCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 4, Joiners: 1, Shards: 1})
		defer c.Close()
		c.WaitReady(time.Minute, "n1", "n2", "n3")
		withInitialUsers(t, &c.cfg, true)
		c.cfg.ClusterKeyFile = ""
		// Otherwise it sometimes learns of the cluster early enough to fail at its start.
		c.Net.Partition([]string{"n4"}, []string{"n1", "n2", "n3"})
		c.StartNode("n4")
		c.Net.Heal()

		for end := time.Now().Add(30 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
			if c.nodes["n4"].IsMember() {
				t.Fatal("the node serves gateway clients")
			}
		}
		wantConfigFailure(t, c, "n4", "--initial-users")
		c.Crash("n4")

		c.cfg.InitialUsers, c.cfg.AwaitRestore = "", false
		c.StartNode("n4")
		c.WaitReady(time.Minute, c.Names()...)
		put(t, c.Connect("app", client.Config{}), "k", "v")
	})
}
