//go:build languages

package languages

import (
	"encoding/pem"
	"io"
	"log"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// startServers starts what the clients' own tests need, and describes it in environment variables:
//
//	ENDPOINTS        the URLs of three nodes, separated by commas
//	FIRST_NODE_PID   the process of the first node, which the tests kill
//	GRPC_ENDPOINT    a URL that wrongly names the gRPC port of a node
//	KVCTL            the path of kvctl
//	PROXY_ENDPOINT   the URL of a free port, on which the tests run a faulty proxy
//	TLS_ENDPOINT     the URL of a proxy that terminates TLS
//	TLS_CA           the file with its certificate
func startServers(t *testing.T) {
	t.Helper()
	c := cluster.Start(t, cluster.Options{Nodes: 3, Shards: 2})
	t.Setenv("ENDPOINTS", strings.Join(httpEndpoints(c), ","))
	t.Setenv("FIRST_NODE_PID", strconv.Itoa(c.Node(0).PID()))
	t.Setenv("GRPC_ENDPOINT", "http://"+c.Node(2).ClientAddr)
	t.Setenv("KVCTL", filepath.Join(filepath.Dir(cluster.Build(t)), "kvctl"))
	t.Setenv("PROXY_ENDPOINT", "http://"+loopback.Free(t, 1)[0])

	secure := httptest.NewUnstartedServer(httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: c.Node(2).HTTPAddr}))
	secure.Config.ErrorLog = log.New(io.Discard, "", 0)
	secure.StartTLS()
	t.Cleanup(secure.Close)
	caFile := filepath.Join(t.TempDir(), "ca.crt")
	writeFile(t, caFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: secure.Certificate().Raw}))
	t.Setenv("TLS_ENDPOINT", secure.URL)
	t.Setenv("TLS_CA", caFile)
}

func httpEndpoints(c *cluster.Cluster) (urls []string) {
	for node := range c.Endpoints() {
		urls = append(urls, "http://"+c.Node(node).HTTPAddr)
	}
	return urls
}

// example returns the absolute path of a file or directory below examples/.
func example(t *testing.T, name string) string {
	t.Helper()
	path, err := filepath.Abs(filepath.Join("../../../examples", name))
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// copyExamples copies files below examples/ into a new directory outside the checkout, and returns it.
func copyExamples(t *testing.T, names ...string) string {
	t.Helper()
	dir := t.TempDir()
	for _, name := range names {
		data, err := os.ReadFile(example(t, name))
		if err != nil {
			t.Fatal(err)
		}
		writeFile(t, filepath.Join(dir, filepath.Base(name)), data)
	}
	return dir
}

func writeFile(t *testing.T, path string, data []byte) {
	t.Helper()
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
}
