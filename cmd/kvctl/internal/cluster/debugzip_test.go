package cluster

import (
	"archive/zip"
	"bytes"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// TestArchiveHidesKeys: the output of commands loses the keys in its errors and advice, and nothing else.
func TestArchiveHidesKeys(t *testing.T) {
	const (
		output = `{"open":[{"shard":1,"why":"most of its load is on the key or {tag} \"user:\\\"7\", which cannot be split"},` +
			`{"why":"other slots move first"}],"problems":["key \"a\" follows \"trunca"]}`
		want = `{"open":[{"shard":1,"why":"most of its load is on the key or {tag} \"...\", which cannot be split"},` +
			`{"why":"other slots move first"}],"problems":["key \"...\" follows \"...\""]}`
	)
	if got := string(hideQuotedInJSON([]byte(output))); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

// archiveNode returns the files that an archive gets for node n1 of cluster c from a server, and the list of missing ones.
func archiveNode(t *testing.T, handler http.HandlerFunc) (files map[string]string, missing string) {
	t.Helper()
	server := httptest.NewServer(handler)
	defer server.Close()
	pages, err := openPages(&cli.App{}, "c")
	if err != nil {
		t.Fatal(err)
	}
	defer pages.Close()

	var buf bytes.Buffer
	archive := &debugArchive{zip: zip.NewWriter(&buf), nodePages: pages}
	if _, err := archive.addNode(t.Context(), client.MapNode{ID: "n1", HTTPAddr: server.Listener.Addr().String()}); err != nil {
		t.Fatal(err)
	}
	archive.zip.Close()

	reader, err := zip.NewReader(bytes.NewReader(buf.Bytes()), int64(buf.Len()))
	if err != nil {
		t.Fatal(err)
	}
	files = map[string]string{}
	for _, f := range reader.File {
		r, _ := f.Open()
		content, _ := io.ReadAll(r)
		files[strings.TrimPrefix(f.Name, "nodes/n1/")] = string(content)
	}
	return files, strings.Join(archive.missing, "")
}

// TestNodePagesHideKeys: metrics and health pages lose their keys, and the series stay distinct.
func TestNodePagesHideKeys(t *testing.T) {
	const metrics = `requests{op="range",prefix=%s} 1
requests{op="range",prefix=%s} 2
watches{prefix="(others)"} 3
watches{prefix=%[1]s} 4
messages{queue=%[1]s,state="dead"} 5
`
	pages := map[string]string{
		"/version": `{"node":"n1"}`,
		"/livez":   `record of key "alice": corrupt`,
		"/readyz":  `record of key "alice": corrupt`,
		"/metrics": fmt.Sprintf(metrics, `"alice/*"`, `"\"},bob\\*"`),
	}
	files, _ := archiveNode(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Kvd-Node", "n1")
		io.WriteString(w, pages[r.URL.Path])
	})

	for name, want := range map[string]string{
		"live.txt":    `record of key "...": corrupt`,
		"ready.txt":   `record of key "...": corrupt`,
		"metrics.txt": fmt.Sprintf(metrics, `"(hidden 1)"`, `"(hidden 2)"`),
	} {
		if files[name] != want {
			t.Errorf("%s = %q, want %q", name, files[name], want)
		}
	}
}

// TestNodePagesComeFromTheirNode: no page is filed under the name of a node that did not send it.
func TestNodePagesComeFromTheirNode(t *testing.T) {
	for _, c := range []struct {
		name, version, cluster, node, logNode string
		wantFiles                             int
		wantMissing                           string
	}{
		{"the node", `{"node":"n1"}`, "c", "n1", "n1", len(nodePages), ""},
		{"another node", `{"node":"n2"}`, "c", "n2", "n2", 0, "leads to node n2"},
		{"another cluster", `{"node":"n1"}`, "d", "n1", "n1", 0, "leads to another cluster"},
		{"another server", "<html>", "", "", "", 0, "did not identify itself"},
		{"a load balancer", `{"node":"n1"}`, "c", "n1", "n2", len(nodePages) - 1, "log.txt: its HTTP address"},
	} {
		files, missing := archiveNode(t, func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Kvd-Cluster", c.cluster)
			w.Header().Set("Kvd-Node", c.node)
			if r.URL.Path == "/debug/log" {
				w.Header().Set("Kvd-Node", c.logNode)
			}
			io.WriteString(w, c.version)
		})
		if len(files) != c.wantFiles {
			t.Errorf("%s: got %d files, want %d", c.name, len(files), c.wantFiles)
		}
		if !strings.Contains(missing, c.wantMissing) {
			t.Errorf("%s: missing = %q, want %q", c.name, missing, c.wantMissing)
		}
	}
}
