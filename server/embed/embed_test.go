package embed_test

import (
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/test/harness/inmemory"
	"github.com/kvd-io/kvd/test/harness/loopback"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/testnode"
)

func TestMain(m *testing.M) { os.Exit(inmemory.Run(m)) }

func configWithGateways(t *testing.T) server.Config {
	t.Helper()
	cfg := testnode.Config(t)
	addrs := loopback.Free(t, 3)
	cfg.ListenEtcd = addrs[0]
	cfg.ListenConsul = addrs[1] + "=east"
	cfg.ListenZooKeeper = addrs[2]
	return cfg
}

// checkPage checks the response to a GET request for HOST:PORT/PATH.
func checkPage(t *testing.T, target string, wantStatus int, wantText string) {
	t.Helper()
	resp, err := (&http.Client{Timeout: poll.Timeout()}).Get("http://" + target)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()

	if resp.StatusCode != wantStatus {
		t.Errorf("%s: got status %d, want %d", target, resp.StatusCode, wantStatus)
	}
	if body, err := io.ReadAll(resp.Body); !strings.Contains(string(body), wantText) {
		t.Errorf("%s: got %.300q, %v, want %q", target, body, err, wantText)
	}
}

// TestOpenStartsGateways: one call starts each configured gateway, and all of them share the node's memory budget.
func TestOpenStartsGateways(t *testing.T) {
	n := testnode.Start(t, configWithGateways(t))
	checkPage(t, n.HTTPAddr()+"/ui/", http.StatusOK, "<html")
	checkPage(t, n.HTTPAddr()+"/metrics", http.StatusOK, "kvd_zookeeper_znodes")
	checkPage(t, n.EtcdAddrs()[0]+"/version", http.StatusOK, "etcdserver")
	checkPage(t, n.ConsulAddr()+"/v1/catalog/datacenters", http.StatusOK, "east")

	usage := n.Memory().Usage()
	for _, want := range []string{"http_requests", "etcd_requests", "consul_requests", "zookeeper_requests"} {
		if !slices.ContainsFunc(usage, func(u memory.Usage) bool { return u.Name == want }) {
			t.Errorf("got the consumers %+v, want %s", usage, want)
		}
	}

	n.CloseGateways()
	checkPage(t, n.HTTPAddr()+"/v1/keys/a", http.StatusServiceUnavailable, "stopping")
	checkPage(t, n.HTTPAddr()+"/livez", http.StatusOK, "ok")
}

// TestApplicationHooks: the application's own Web handler and ReadinessCheck stay in effect.
func TestApplicationHooks(t *testing.T) {
	errWarming := errors.New("warming up")
	cfg := configWithGateways(t)
	cfg.ReadinessCheck = func() error { return errWarming }
	cfg.Web = func(*server.Node) http.Handler { return http.NotFoundHandler() }
	n := testnode.Open(t, cfg)

	poll.Eventually(t, poll.Timeout(), time.Millisecond, poll.True("the application's error", func() bool { return errors.Is(n.Ready(), errWarming) }))
	checkPage(t, n.HTTPAddr()+"/readyz", http.StatusServiceUnavailable, errWarming.Error())
	checkPage(t, n.HTTPAddr()+"/ui/", http.StatusNotFound, "not found")
}

// TestInvalidGatewaySettings: an invalid gateway setting is rejected before the node bootstraps a cluster.
func TestInvalidGatewaySettings(t *testing.T) {
	for flag, change := range map[string]func(*server.Config){
		"--consul-checks":                 func(c *server.Config) { c.ConsulChecks = "all" },
		"--zookeeper-min-session-timeout": func(c *server.Config) { c.ZooKeeperMinSessionTimeout = time.Hour },
	} {
		cfg := configWithGateways(t)
		change(&cfg)
		if _, err := embed.Open(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), flag) {
			t.Errorf("got %v, want an error that names %s", err, flag)
		}
		if files, err := os.ReadDir(cfg.DataDir); err != nil || len(files) > 0 {
			t.Errorf("%s: got the files %v, %v, want none", flag, files, err)
		}
	}
}

// TestFailedGatewayClosesNode: if a gateway cannot start, Open releases the data directory and the other ports.
func TestFailedGatewayClosesNode(t *testing.T) {
	busy, err := net.Listen("tcp", testnode.AnyPort)
	if err != nil {
		t.Fatal(err)
	}
	defer busy.Close()

	cfg := configWithGateways(t)
	cfg.ListenConsulDNS = busy.Addr().String()
	if _, err := embed.Open(t.Context(), cfg); !errors.As(err, new(*server.PortError)) {
		t.Fatalf("got %v, want a PortError", err)
	}

	cfg.ListenConsulDNS = ""
	testnode.Start(t, cfg)
}
