package process

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestChangeClusterKey: the cluster key can be replaced with the steps in docs/operations/security.md. At each step, all nodes and
// clients can still connect to each other.
func TestChangeClusterKey(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	path := func(name string) string { return filepath.Join(dir, name) }
	// concat is cat FROM... > TO.
	concat := func(to string, from ...string) {
		t.Helper()
		var combined []byte
		for _, name := range from {
			data, err := os.ReadFile(path(name))
			if err != nil {
				t.Fatal(err)
			}
			combined = append(combined, data...)
		}
		if err := os.WriteFile(path(to), combined, 0o600); err != nil {
			t.Fatal(err)
		}
	}

	local := newKvctl(t)
	local.runOK(t, "cert", "create-key", path("cluster.key"))
	local.runOK(t, "cert", "create-client", "alice", "--cluster-key-file", path("cluster.key"), "--certs", dir)
	concat("clients.crt", "cluster.crt")

	c := cluster.New(t, cluster.Options{})
	start := func(i int, key string) {
		t.Helper()
		name := c.Node(i).Name + ".key"
		concat(name, key)
		c.StartNode(i, "--cluster-key-file", path(name))
	}
	for i := range 3 {
		start(i, "cluster.key")
	}
	c.WaitHealthy(cluster.WaitTimeout)

	k := newKvctl(t, c.Endpoints()...)
	checkClients := func(step string) {
		t.Helper()
		k.runOK(t, "--ca", path("clients.crt"), "put", "k", step)
		wantEqual(t, "value", k.runOK(t, "--tls-dir", path("alice"), "get", "k"), step)
	}
	restartNodes := func(key string) {
		t.Helper()
		for i := range 3 {
			c.Stop(i)
			start(i, key)
			c.WaitHealthy(cluster.WaitTimeout)
			checkClients(key)
		}
	}
	updateClients := func(crt string) {
		t.Helper()
		concat("clients.crt", crt)
		concat("alice/ca.crt", crt)
		checkClients(crt)
	}

	local.runOK(t, "cert", "create-key", path("new.key"))
	concat("both.key", "cluster.key", "new.key")
	concat("swapped.key", "new.key", "cluster.key")
	concat("both.crt", "cluster.crt", "new.crt")
	restartNodes("both.key")
	updateClients("both.crt")
	restartNodes("swapped.key")
	local.runOK(t, "cert", "renew", path("alice"), "--cluster-key-file", path("swapped.key"))
	restartNodes("new.key")
	updateClients("new.crt")
}
