package zookeeper

import (
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestCallsInFlight: calls of one client take effect in the order in which it sends them, even if it does not wait for
// replies.
func TestCallsInFlight(t *testing.T) {
	c := cluster.Start(t, cluster.Options{Nodes: 1, ZooKeeper: true})
	runPython(t, "testdata/inflight.py", c.Node(0).ZooKeeperAddr)
}

// TestSessionMoves: late writes of a session that has moved to another node fail, and do not delay other clients.
func TestSessionMoves(t *testing.T) {
	c := cluster.Start(t, cluster.Options{ZooKeeper: true})
	runPython(t, "testdata/takeover.py", c.Node(0).ZooKeeperAddr, c.Node(1).ZooKeeperAddr)
}

// skippedTests has the tests of other projects that do not run, by name, with the reason.
type skippedTests map[string]string

// names logs the tests that are left out, and returns their names.
func (l skippedTests) names(t *testing.T) []string {
	var names []string
	for name, reason := range l {
		t.Logf("left out: %s: %s", name, reason)
		names = append(names, name)
	}
	return names
}

// TestKazoo runs the tests of Kazoo, the Python client, on three nodes.
func TestKazoo(t *testing.T) {
	skipIfShort(t)
	c := cluster.Start(t, cluster.Options{ZooKeeper: true})
	control := http.NewServeMux()
	for action, do := range map[string]func(node int){
		"start": func(node int) { c.StartNode(node); c.WaitHealthy(waitTimeout) },
		"stop":  c.Stop,
	} {
		control.HandleFunc("/"+action+"/{node}", func(_ http.ResponseWriter, r *http.Request) {
			node, err := strconv.Atoi(r.PathValue("node"))
			if err != nil {
				t.Error(err)
				return
			}
			do(node)
		})
	}
	server := httptest.NewServer(control)
	defer server.Close()

	skip := skippedTests{
		"sasl":      "kvd has no logins with SASL",
		"reconfig":  "nodes are managed with kvctl",
		"read_only": "nodes without a quorum serve no reads",
	}.names(t)
	pytest := command(t, "/usr/bin/python3", "-m", "pytest", "-q", "--disable-warnings", "-p", "kvdcluster", "-p", "no:cacheprovider", "--pyargs", "kazoo.tests",
		"-k", "not "+strings.Join(skip, " and not "))
	pytest.Env = append(os.Environ(), "PYTHONPATH=testdata", "PYTHONDONTWRITEBYTECODE=1", "CONTROL="+server.URL,
		"ADDRESSES="+strings.Join(c.ZooKeeperEndpoints(), ","))
	if err := pytest.Run(); err != nil {
		t.Error(err)
	}
}

// TestGoClient runs the tests of the Go client.
func TestGoClient(t *testing.T) {
	skipIfShort(t)
	program := filepath.Join(t.TempDir(), "zk.test")
	if err := command(t, "go", "test", "-c", "-vet=off", "-o", program, "github.com/go-zookeeper/zk").Run(); err != nil {
		t.Fatal(err)
	}
	scripts, err := filepath.Abs("testdata")
	if err != nil {
		t.Fatal(err)
	}
	skip := skippedTests{
		"TestIntegration_IncrementalReconfig": "nodes are managed with kvctl",
		"TestIntegration_Reconfig":            "nodes are managed with kvctl",
	}.names(t)
	tests := command(t, program, "-test.timeout", "10m", "-test.skip", "^("+strings.Join(skip, "|")+")$")
	tests.Env = append(os.Environ(), "ZOOKEEPER_BIN_PATH="+scripts, "KVD="+cluster.Build(t))
	if err := tests.Run(); err != nil {
		t.Error(err)
	}
}

// TestCurator runs recipes of Curator, the Java library, with clients at two nodes. It also fails on any unhandled error and
// any log line of level ERROR, because applications such as Flink exit on those.
func TestCurator(t *testing.T) {
	skipIfShort(t)
	c := cluster.Start(t, cluster.Options{ZooKeeper: true})
	java := command(t, "java", "-cp", javaLibraries+"curator-recipes.jar:"+javaLibraries+"slf4j-jdk14.jar",
		"testdata/CuratorRecipes.java", c.Node(0).ZooKeeperAddr, c.Node(1).ZooKeeperAddr)
	if err := java.Run(); err != nil {
		t.Error(err)
	}
}

func skipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("takes longer than a minute; runs without -short")
	}
}
