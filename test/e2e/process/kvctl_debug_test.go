package process

import (
	"archive/zip"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestDebugZip: the archive for bug reports has the diagnostics of each node, names unreachable nodes, and contains no
// user data.
func TestDebugZip(t *testing.T) {
	t.Parallel()
	const secret = "hushhush"
	c := cluster.Start(t, cluster.Options{Shards: 2})
	k := newKvctl(t, c.Endpoints()...)
	k.runOK(t, "put", secret+"/k", secret)
	k.runOK(t, "put", "{"+secret+"}/ttl", secret, "--ttl", "1h")
	k.runOK(t, "queue", "push", secret, secret)
	releasedHolder, holder := k.start(t, "lock", secret), k.start(t, "lock", secret+"2")
	releasedHolder.readLine(t)
	holder.readLine(t)
	c.Kill(2)
	k.runOK(t, "range", "--prefix", secret+"/")      // a remaining node puts the prefix in a metric label
	k.runOK(t, "lock", "release", secret, "--force") // a remaining node logs that
	releasedHolder.awaitEnd(t)

	name := filepath.Join(t.TempDir(), "report.zip")
	out := wantFields(t, k.runJSON(t, "debug", "zip", name), "file:string", "bytes:number", "silent_nodes:list")
	wantEqual(t, "silent nodes", out["silent_nodes"], "["+c.Node(2).Name+"]")
	k.run(t, "debug", "zip", name).wantStatus(t, statusUsage, "exists: choose another")
	data, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}

	files := unzip(t, data)
	for name, content := range files {
		if strings.Contains(content, secret) || strings.Contains(content, fmt.Sprintf("%x", secret)) {
			t.Errorf("%s contains data of users", name)
		}
	}

	for name, want := range map[string]string{
		"README.txt":              "node " + c.Node(2).Name + ": ",
		"cluster/status.json":     `"shards":[`,
		"cluster/plan.json":       "{",
		"nodes/n1/settings.json":  `"initial-cluster":"`,
		"nodes/n1/log.txt":        "node is listening",
		"nodes/n2/metrics.txt":    "kvd_lock_tickets{",
		"nodes/n2/goroutines.txt": "goroutine ",
		"nodes/n2/heap.pprof":     "inuse_space",
	} {
		if !strings.Contains(files[name], want) {
			t.Errorf("%s does not contain %q: %.300q", name, want, files[name])
		}
	}
	if logs := files["nodes/n1/log.txt"] + files["nodes/n2/log.txt"]; !strings.Contains(logs, "lock=...") {
		t.Errorf("no log has the forced release of a lock:\n%s", logs)
	}
	if metrics := files["nodes/n1/metrics.txt"] + files["nodes/n2/metrics.txt"]; !strings.Contains(metrics, `prefix="(hidden 1)"`) {
		t.Error("no node's metrics have the range request")
	}

	if piped := unzip(t, []byte(k.runOK(t, "debug", "zip", "-"))); len(piped) != len(files) {
		t.Errorf("the archive on stdout has %d files, want %d", len(piped), len(files))
	}
}

// unzip returns the files of an archive, with profiles uncompressed.
func unzip(t *testing.T, data []byte) map[string]string {
	t.Helper()
	z, err := zip.NewReader(bytes.NewReader(data), int64(len(data)))
	if err != nil {
		t.Fatal(err)
	}

	files := map[string]string{}
	for _, f := range z.File {
		r, err := f.Open()
		if err == nil && strings.HasSuffix(f.Name, ".pprof") {
			r, err = gzip.NewReader(r)
		}
		if err != nil {
			t.Fatal(err)
		}
		content, err := io.ReadAll(r)
		if err != nil {
			t.Fatal(err)
		}
		files[f.Name] = string(content)
	}
	return files
}

// TestPagesNameTheirNode: the pages that go into a debug archive say which node of which cluster sent them.
func TestPagesNameTheirNode(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1})
	var status struct {
		ClusterID string `json:"cluster_id"`
		Nodes     []struct {
			HTTPAddr string `json:"http_addr"`
		}
	}
	if err := json.Unmarshal([]byte(newKvctl(t, c.Endpoints()...).runOK(t, "status", "-o", "json")), &status); err != nil {
		t.Fatal(err)
	}

	for _, path := range []string{"/version", "/readyz", "/metrics", "/debug/log"} {
		resp, err := http.Get("http://" + status.Nodes[0].HTTPAddr + path)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		wantEqual(t, path+": node", resp.Header.Get("Kvd-Node"), c.Node(0).Name)
		wantEqual(t, path+": cluster", resp.Header.Get("Kvd-Cluster"), status.ClusterID)
	}
}
