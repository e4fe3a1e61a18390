package process

import (
	"crypto/tls"
	"crypto/x509"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// scrapeConfig has the settings in a configuration of Prometheus that concern the connection to nodes.
type scrapeConfig struct {
	Configs []struct {
		Scheme string
		TLS    struct {
			CA string `yaml:"ca_file"`
		} `yaml:"tls_config"`
		Authorization struct {
			Token string `yaml:"credentials_file"`
		}
	} `yaml:"scrape_configs"`
}

// TestPrometheus: with the files that docs/operations/security.md describes, the example configuration in deploy can scrape a cluster
// with TLS and authentication.
func TestPrometheus(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, TLS: true})
	k := newTLSKvctl(t, c)
	socket := "unix:" + filepath.Join(c.Node(0).DataDir, "admin.sock")
	root := k.runOK(t, "--endpoints", socket, "user", "add", "root", "--role", "admin", "--token")
	files := map[string]string{"/etc/kvd/prometheus.token": k.runOK(t, "--endpoints", socket, "user", "add", "prometheus", "--role", "view", "--token")}
	k.env = append(k.env, "KVCTL_TOKEN="+strings.TrimSpace(root))
	k.runOK(t, "auth", "on")
	trusted, err := os.ReadFile(filepath.Join(c.TLSDir, "ca.crt"))
	if err != nil {
		t.Fatal(err)
	}
	files["/etc/kvd/cluster.crt"] = string(trusted)

	data, err := os.ReadFile("../../../deploy/prometheus/prometheus.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var example scrapeConfig
	if err := yaml.Unmarshal(data, &example); err != nil || len(example.Configs) != 1 {
		t.Fatalf("%v, error %v", example, err)
	}

	scrape := example.Configs[0]
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM([]byte(files[scrape.TLS.CA]))
	scraper := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}}}
	defer scraper.CloseIdleConnections()

	for token, want := range map[string]int{strings.TrimSpace(files[scrape.Authorization.Token]): http.StatusOK, "": http.StatusUnauthorized} {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, scrape.Scheme+"://"+c.Node(0).HTTPAddr+"/metrics", nil)
		if err != nil {
			t.Fatal(err)
		}
		req.Header.Set("Authorization", "Bearer "+token)
		resp, err := scraper.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		wantEqual(t, "status", resp.StatusCode, want)
	}
}
