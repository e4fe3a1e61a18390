package sim

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// requestPort sends an HTTP request to HOST:PORT/PATH, which must succeed, and returns the body of the response.
func requestPort(t *testing.T, c *Cluster, method, target, body string) string {
	t.Helper()
	check := stepChecker(t)
	req, err := http.NewRequestWithContext(t.Context(), method, "http://"+target, strings.NewReader(body))
	check(target, err)
	resp, err := c.HTTPClient("curl").Do(req)
	check(target, err)
	defer resp.Body.Close()

	text, err := io.ReadAll(resp.Body)
	check(target, err)
	if resp.StatusCode >= http.StatusMultipleChoices {
		t.Fatalf("%s %s: got %s, want success: %s", method, target, resp.Status, text)
	}
	return string(text)
}

// TestAllPortsAfterRestart: a node serves every API again after a shutdown and after a crash, and its gateways leave no
// goroutines behind.
func TestAllPortsAfterRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 1, Etcd: true, Consul: true, ZooKeeper: true})
		defer c.Close()
		check := stepChecker(t)
		checkPorts := func(stage string) {
			c.WaitReady(recoverTimeout, c.Names()...)
			requestPort(t, c, http.MethodPut, "n1:"+HTTPPort+"/v1/keys/"+stage, "v")
			requestPort(t, c, http.MethodPut, "n1:"+ConsulPort+"/v1/kv/"+stage, "v")
			_, err := c.ConnectEtcd(stage)[0].KV.Put(timeoutContext(t, recoverTimeout), &etcdpb.PutRequest{Key: []byte(stage)})
			check("etcd put", err)

			conn, err := c.Net.Host(stage).Dial(t.Context(), "n1:"+ZooKeeperPort)
			check("dial ZooKeeper", err)
			defer conn.Close()
			check("set deadline", conn.SetDeadline(time.Now().Add(recoverTimeout)))
			_, err = io.WriteString(conn, "srvr")
			check("send srvr", err)
			if got, err := io.ReadAll(conn); !strings.Contains(string(got), "Node count") {
				t.Errorf("%s: got %q, %v from ZooKeeper, want a node count", stage, got, err)
			}
		}
		checkPorts("new")

		c.StopNode("n1")
		c.StartNode("n1")
		checkPorts("stopped")

		c.Crash("n1")
		c.StartNode("n1")
		checkPorts("crashed")
	})
}
