//go:build deploy

package deploy

import (
	"bytes"
	"context"
	"encoding/csv"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// otherProxies configures further proxies, to test other health checks that users of HAProxy have: its default one, and one
// of the Consul API.
const otherProxies = `
global
  stats socket %s
listen bare
  bind %s
  option httpchk
%[4]s
listen leader
  bind %[3]s
  option httpchk OPTIONS /v1/status/leader
%[4]s
`

// haproxy is a running HAProxy with the configuration in deploy/haproxy.
type haproxy struct {
	url         string // base URL of the Consul API
	statsSocket string
}

// startHAProxy starts HAProxy in front of a cluster. ssl has the server options for nodes with TLS, as the comments of the
// configuration describe them.
func startHAProxy(t *testing.T, c *cluster.Cluster, ssl string) haproxy {
	t.Helper()
	dir := t.TempDir()
	shipped, err := os.ReadFile(filepath.Join(moduleDir(t), "deploy/haproxy/consul.cfg"))
	if err != nil {
		t.Fatal(err)
	}

	ports := loopback.Free(t, 3)
	edits := []string{"127.0.0.1:8500", ports[0], "shutdown-sessions\n", "shutdown-sessions " + ssl + "\n"}
	servers := "  default-server check " + ssl + "\n"
	for i := range 3 {
		addr := c.Node(i).ConsulAddr
		edits = append(edits, fmt.Sprintf("10.0.0.%d:8500", i+1), addr)
		servers += fmt.Sprintf("  server n%d %s\n", i+1, addr)
	}

	h := haproxy{url: "http://" + ports[0] + "/v1", statsSocket: filepath.Join(dir, "stats.sock")}
	files := map[string]string{
		"1.cfg": strings.NewReplacer(edits...).Replace(string(shipped)),
		"2.cfg": fmt.Sprintf(otherProxies, h.statsSocket, ports[1], ports[2], servers),
	}
	for name, text := range files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	ctx, stop := context.WithCancel(context.WithoutCancel(t.Context()))
	cmd := exec.CommandContext(ctx, "haproxy", "-db", "-f", filepath.Join(dir, "1.cfg"), "-f", filepath.Join(dir, "2.cfg"))
	var output bytes.Buffer
	cmd.Stdout, cmd.Stderr = &output, &output
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		stop()
		_ = cmd.Wait() // the error says that it was killed
		if t.Failed() {
			t.Logf("HAProxy:\n%s", &output)
		}
	})
	return h
}

// awaitNodes waits until the health checks of all proxies agree on which of the three nodes serve.
func (h haproxy) awaitNodes(t *testing.T, serving [3]bool) {
	t.Helper()
	var last string
	for began := time.Now(); time.Since(began) < readyTimeout; time.Sleep(100 * time.Millisecond) {
		last = h.states(t)
		agree := strings.Count(last, " ") == 3*len(serving)
		for i, isServing := range serving {
			agree = agree && strings.Count(last, fmt.Sprintf(" n%d:UP:L7OK", i+1)) == map[bool]int{true: 3}[isServing]
		}
		if agree {
			return
		}
	}
	t.Fatalf("the states are%s, want nodes that serve: %v", last, serving)
}

// states returns the state of each node in each proxy, with the result of its last health check.
func (h haproxy) states(t *testing.T) (summary string) {
	conn, err := new(net.Dialer).DialContext(t.Context(), "unix", h.statsSocket)
	if err != nil {
		return err.Error() // HAProxy is still starting
	}
	defer conn.Close()
	fmt.Fprintln(conn, "show stat")
	text, err := io.ReadAll(conn)
	if err != nil {
		t.Fatal(err)
	}
	rows, err := csv.NewReader(bytes.NewReader(bytes.TrimPrefix(text, []byte("# ")))).ReadAll()
	if err != nil {
		t.Fatal(err)
	}

	column := map[string]int{}
	for i, name := range rows[0] {
		column[name] = i
	}
	for _, row := range rows[1:] {
		if name := row[column["svname"]]; strings.HasPrefix(name, "n") {
			summary += " " + name + ":" + row[column["status"]] + ":" + row[column["check_status"]]
		}
	}
	return summary
}

// call sends a request to the Consul API through HAProxy, and decodes the response into out.
func (h haproxy) call(t *testing.T, method, path, body string, out any) error {
	ctx, cancel := context.WithTimeout(t.Context(), readyTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, h.url+path, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", resp.Status, text)
	}
	if err == nil {
		err = json.Unmarshal(text, out)
	}
	return err
}

// TestHAProxy: Consul clients are served by another node when theirs dies or hangs.
func TestHAProxy(t *testing.T) {
	c := cluster.Start(t, cluster.Options{Consul: true})
	h := startHAProxy(t, c, "")
	h.awaitNodes(t, [3]bool{true, true, true})

	for _, fault := range []struct {
		name       string
		begin, end func(i int)
	}{
		{"dies", c.Kill, func(i int) { c.StartNode(i) }},
		{"hangs", c.Pause, c.Resume},
	} {
		var self struct{ Config struct{ NodeName string } }
		if err := h.call(t, http.MethodGet, "/agent/self", "", &self); err != nil {
			t.Fatal(err)
		}
		i := c.Index(self.Config.NodeName) // the node behind the client's connection

		began := time.Now()
		fault.begin(i)
		var done bool
		for ; !done; time.Sleep(10 * time.Millisecond) {
			if err := h.call(t, http.MethodPut, "/kv/a", fault.name, &done); err != nil && time.Since(began) > readyTimeout {
				t.Fatalf("%s %s, and puts fail: %v", self.Config.NodeName, fault.name, err)
			}
		}
		t.Logf("%s %s, and a put succeeds after %v", self.Config.NodeName, fault.name, time.Since(began))

		serving := [3]bool{true, true, true}
		serving[i] = false
		h.awaitNodes(t, serving)
		fault.end(i)
		h.awaitNodes(t, [3]bool{true, true, true})
	}
}

// TestHAProxyTLS: HAProxy checks the certificates of nodes that have a cluster key.
func TestHAProxyTLS(t *testing.T) {
	key := filepath.Join(t.TempDir(), "cluster.key")
	environment{}.run(t, filepath.Join(filepath.Dir(cluster.Build(t)), "kvctl"), "cert", "create-key", key)
	c := cluster.Start(t, cluster.Options{Consul: true, Args: []string{"--cluster-key-file", key}})
	h := startHAProxy(t, c, "ssl verify required verifyhost localhost ca-file "+strings.TrimSuffix(key, ".key")+".crt")
	h.awaitNodes(t, [3]bool{true, true, true})
	var done bool
	if err := h.call(t, http.MethodPut, "/kv/a", "1", &done); err != nil || !done {
		t.Errorf("a put returns %t, %v", done, err)
	}
}
