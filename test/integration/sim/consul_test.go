package sim

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/server/gateway/consul"
)

// consulNode is the API for Consul's clients on a node.
type consulNode struct {
	*consul.Server
	t     *testing.T
	token string
}

// serveConsul returns the Consul gateway of a running node. Without Config.Consul, it starts one, which the caller must
// close.
func serveConsul(t *testing.T, c *Cluster, name, token string) consulNode {
	t.Helper()
	n := c.Embedded(name).(*embed.Node)
	if s := n.Consul(); s != nil {
		return consulNode{s, t, token}
	}
	s, err := n.OpenConsul(n)
	if err != nil {
		t.Fatal(err)
	}
	return consulNode{s, t, token}
}

// call makes a call from the host of the node, which must succeed.
func (n consulNode) call(method, path, body string) string {
	n.t.Helper()
	r := httptest.NewRequestWithContext(n.t.Context(), method, "/v1/"+path, strings.NewReader(body))
	r.RemoteAddr = "127.0.0.1:50000"
	r.Header.Set("X-Consul-Token", n.token)
	w := httptest.NewRecorder()
	n.ServeHTTP(w, r)
	if w.Code != http.StatusOK {
		n.t.Fatalf("%s %s: %d %s", method, path, w.Code, w.Body)
	}
	return w.Body.String()
}

// awaitText polls until the response contains text or, if present is false, until it no longer does.
func (n consulNode) awaitText(path, text string, present bool) {
	n.t.Helper()
	got := ""
	for range 60 {
		got = n.call(http.MethodGet, path, "")
		if strings.Contains(got, text) == present {
			return
		}
		time.Sleep(time.Second)
	}
	n.t.Fatalf("%s: %s; want %q there: %t", path, got, text, present)
}

// TestConsulNodeDies checks that the services on a host are healthy only while its node runs, as with an agent of
// Consul. When the node is removed from the cluster, its services are removed, too.
func TestConsulNodeDies(t *testing.T) {
	for _, authEnabled := range []bool{false, true} {
		t.Run(fmt.Sprintf("rights=%t", authEnabled), func(t *testing.T) {
			// If authentication is enabled, nodes need certificates to write on their own behalf.
			secret := filepath.Join(t.TempDir(), "cluster.key")
			if err := os.WriteFile(secret, []byte(strings.Repeat("7", 64)), 0o600); err != nil {
				t.Fatal(err)
			}
			synctest.Test(t, func(t *testing.T) { testConsulNodeDies(t, secret, authEnabled) })
		})
	}
}

func testConsulNodeDies(t *testing.T, secret string, authEnabled bool) {
	c := Start(t, Config{Nodes: 4, Joiners: 1, ClusterKeyFile: secret, Consul: true})
	defer c.Close()
	c.StartNode("n4")
	c.WaitReady(recoverTimeout, c.Names()...)
	admin, token := c.Connect("app", client.Config{}), ""
	if authEnabled {
		admin = c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		made, err := admin.Admin().UpdateUser(timeoutContext(t, recoverTimeout),
			client.UserChange{Name: "web", Create: true, AddRoles: []string{"admin"}, Token: new(client.NewToken)})
		if err != nil {
			t.Fatal(err)
		}
		token = made.Token
	}

	nodes := make(map[string]consulNode)
	for _, name := range c.Names() {
		nodes[name] = serveConsul(t, c, name, token)
	}
	for _, n := range nodes { // including the node without a replica of the shard that stores the services
		n.awaitText("status/leader", ":8300", true)
	}

	nodes["n4"].call(http.MethodPut, "agent/service/register", `{"Name":"web"}`)
	nodes["n4"].call(http.MethodPut, "agent/service/register", `{"Name":"db","Check":{"TTL":"1h","Status":"passing"}}`)
	nodes["n1"].call(http.MethodPut, "agent/service/register", `{"Name":"stays"}`)
	nodes["n1"].awaitText("health/service/web?passing", "n4", true)

	c.Crash("n4")
	nodes["n1"].awaitText("health/service/web?passing", "n4", false)
	nodes["n1"].awaitText("health/node/n4", "Agent not live or unreachable", true)
	nodes["n1"].awaitText("health/service/db?passing", "n4", false)
	nodes["n1"].awaitText("health/service/stays?passing", "n1", true)

	c.StartNode("n4")
	c.WaitReady(recoverTimeout, "n4")
	nodes["n4"] = serveConsul(t, c, "n4", token)
	nodes["n1"].awaitText("health/service/web?passing", "n4", true)
	nodes["n1"].awaitText("health/service/db?passing", "n4", true)

	if _, err := admin.Admin().SetNodeState(timeoutContext(t, recoverTimeout), client.NodeDecommissioned, false, "n4"); err != nil {
		t.Fatal(err)
	}
	nodes["n1"].awaitText("catalog/services", "web", false)
	if got := nodes["n1"].call(http.MethodGet, "catalog/services", ""); strings.Contains(got, "db") || !strings.Contains(got, "stays") {
		t.Errorf("the services are %s", got)
	}
}

// TestConsulNodePartitioned checks that a partitioned node returns no leader, because load balancers then avoid it.
// One of the four nodes has no replica of the shard that stores the services, and must notice, too.
func TestConsulNodePartitioned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 4, Consul: true})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		for _, name := range c.Names() {
			n := serveConsul(t, c, name, "")
			n.awaitText("status/leader", ":8300", true)
			c.Net.Partition([]string{name}, c.NamesExcept(name))
			n.awaitText("status/leader", ":8300", false)
			c.Net.Heal()
			n.awaitText("status/leader", ":8300", true)
		}
	})
}

// TestConsulLockDelayAfterRestart checks that a lock delay follows the end of its session after a leader change, even if
// twice the session's TTL is less than a minute, and more than a minute together with the delay.
func TestConsulLockDelayAfterRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const delay, poll = 15 * time.Second, time.Second
		c, _ := startOneShard(t, Config{Nodes: 1, Consul: true})
		defer c.Close()
		n := serveConsul(t, c, "n1", "")
		createSession := func(body string) string {
			var made struct{ ID string }
			if err := json.Unmarshal([]byte(n.call(http.MethodPut, "session/create", body)), &made); err != nil {
				t.Fatal(err)
			}
			return made.ID
		}
		acquire := func(session string) bool {
			return strings.Contains(n.call(http.MethodPut, "kv/lock?acquire="+session, ""), "true")
		}

		holder, next := createSession(`{"TTL":"25s","LockDelay":"15s"}`), createSession("")
		if !acquire(holder) {
			t.Fatal("the first session did not get the free lock")
		}

		time.Sleep(40 * time.Second)
		c.StopNode("n1")
		c.StartNode("n1")
		c.WaitReady(recoverTimeout, "n1")
		n = serveConsul(t, c, "n1", "")

		n.awaitText("session/info/"+holder, holder, false)
		time.Sleep(delay - 2*poll)
		if acquire(next) {
			t.Fatal("another session got the lock before the lock delay was over")
		}
		time.Sleep(3 * poll)
		if !acquire(next) {
			t.Error("the lock is not free after the lock delay")
		}
	})
}

// TestConsulMirror checks that a cluster which follows another one does not change the copies of its services. After
// its promotion, it manages them.
func TestConsulMirror(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		source, target := serveConsul(t, east, "n1", ""), serveConsul(t, west, "n1", "")
		defer source.Close()
		defer target.Close()
		source.call(http.MethodPut, "agent/service/register", `{"Name":"web","Check":{"TTL":"1h","Status":"passing","DeregisterCriticalServiceAfter":"1m"}}`)
		source.call(http.MethodPut, "agent/service/register", `{"Name":"proxy","Check":{"AliasService":"web"}}`)
		source.awaitText("health/service/proxy?passing", "proxy", true)
		m := startMirror(t, from, to, mirror.Options{})
		defer m.stop()
		m.awaitCopied(put(t, from, "last", "1"))
		time.Sleep(5 * time.Minute) // the copy of web is critical, because heartbeats are not copied
		target.awaitText("health/service/proxy?passing", "proxy", true)
		target.awaitText("catalog/services", "web", true)

		if _, err := mirror.Promote(timeoutContext(t, time.Minute), to, mirror.PromoteOptions{}); err != nil {
			t.Fatal(err)
		}
		target.awaitText("health/service/proxy", "service web on n1 is critical", true)
		target.awaitText("catalog/services", "web", true)
		time.Sleep(2 * time.Minute)
		target.awaitText("catalog/services", "web", false)
	})
}
