package server_test

import (
	"errors"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
)

// exposedAddr marks a port that claims to listen on all interfaces, although it listens on loopback.
const exposedAddr = "192.0.2.1:1"

func exposingConfig(t *testing.T) server.Config {
	cfg := singleNodeConfig(t.TempDir())
	cfg.Listen = func(network, addr string) (net.Listener, error) {
		if addr != exposedAddr {
			return net.Listen(network, addr)
		}
		l, err := net.Listen(network, "127.0.0.1:0")
		return allInterfacesListener{l}, err
	}
	return cfg
}

// writeSecrets writes a cluster key and a file of initial users with the given name, and returns their paths.
func writeSecrets(t *testing.T, usersName string) (key, users string) {
	dir := t.TempDir()
	for name, text := range map[string]string{
		"cluster.key": strings.Repeat("7", 64),
		"root.token":  secure.NewToken(),
		usersName:     "users: {root: {roles: [admin], token-file: root.token}}",
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return filepath.Join(dir, "cluster.key"), filepath.Join(dir, usersName)
}

// wantRejected checks that Open fails with a ConfigError that contains all texts.
func wantRejected(t *testing.T, cfg server.Config, texts ...string) {
	t.Helper()
	n, err := server.Open(t.Context(), cfg)
	if err == nil {
		closeNode(t, n)
		t.Fatalf("the node has started, want an error with %q", texts)
	}
	if !errors.As(err, new(*server.ConfigError)) {
		t.Errorf("got %v, want a ConfigError", err)
	}
	for _, text := range texts {
		if !strings.Contains(err.Error(), text) {
			t.Errorf("got %v, want %q in it", err, text)
		}
	}
}

func openAndClose(t *testing.T, cfg server.Config) {
	t.Helper()
	n := openNodeWithoutCleanup(t, cfg)
	defer closeNode(t, n)
	eventually(t, n.Ready)
	eventually(t, func() error {
		if !n.IsMember() {
			return errors.New("the node is not a member")
		}
		return nil
	})
}

// No port that serves data or peers is exposed without protection, whether the cluster is new or not.
func TestExposedPorts(t *testing.T) {
	for flag, expose := range map[string]func(*server.Config){
		"listen-client":     func(c *server.Config) { c.ListenClient, c.AdvertiseClient = exposedAddr, exposedAddr },
		"listen-peer":       func(c *server.Config) { c.ListenPeer, c.AdvertisePeer = exposedAddr, exposedAddr },
		"listen-http":       func(c *server.Config) { c.ListenHTTP, c.HTTPKeys = exposedAddr, true },
		"listen-etcd":       func(c *server.Config) { c.ListenEtcd = "127.0.0.1:0," + exposedAddr + "=events" },
		"listen-consul":     func(c *server.Config) { c.ListenConsul = exposedAddr },
		"listen-consul-dns": func(c *server.Config) { c.ListenConsulDNS = exposedAddr },
		"listen-zookeeper":  func(c *server.Config) { c.ListenZooKeeper = exposedAddr },
	} {
		t.Run(flag, func(t *testing.T) {
			cfg := exposingConfig(t)
			expose(&cfg)
			// The first attempt must not leave an existing cluster behind.
			for range 2 {
				wantRejected(t, cfg, "--"+flag+": other hosts can reach", "kvctl cert create-key --users", "--insecure")
			}

			cfg.Insecure = true
			openAndClose(t, cfg)
			cfg.Insecure = false
			wantRejected(t, cfg, "--"+flag+": other hosts can reach", "--insecure")
		})
	}
}

// An exposed cluster needs both TLS and users, which may be those next to the cluster key.
func TestExposedClusterNeedsTLSAndUsers(t *testing.T) {
	cfg := exposingConfig(t)
	cfg.ListenClient, cfg.AdvertiseClient = exposedAddr, exposedAddr
	key, users := writeSecrets(t, "users.yaml")

	cfg.InitialUsers = users
	wantRejected(t, cfg, "needs TLS:")
	cfg.InitialUsers, cfg.ClusterKeyFile = "", key
	wantRejected(t, cfg, "needs users", "cluster.users.yaml")
	cfg.InitialUsers = users
	openAndClose(t, cfg)

	cfg.DataDir, cfg.InitialUsers = t.TempDir(), ""
	cfg.ClusterKeyFile, _ = writeSecrets(t, "cluster.users.yaml")
	openAndClose(t, cfg)
}

// A node does not restart with less protection than its settings or its cluster require.
func TestRestartKeepsProtection(t *testing.T) {
	open := plaintextClusterConfig(t)
	key, users := writeSecrets(t, "cluster.users.yaml")
	open.InitialUsers = users
	wantRejected(t, open, "--initial-users", "does not require authentication")
	open.InitialUsers, open.ClusterKeyFile = "", key
	wantRejected(t, open, users, "does not require authentication")
	open.Insecure = true
	openAndClose(t, open)

	secured := singleNodeConfig(t.TempDir())
	secured.ClusterKeyFile = key
	openAndClose(t, secured)
	secured.ClusterKeyFile = ""
	wantRejected(t, secured, "requires TLS", "kvctl tls allow")
}

// readTree returns the content of each file below a directory, by path.
func readTree(t *testing.T, dir string) map[string]string {
	t.Helper()
	files := make(map[string]string)
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(path)
		files[path] = string(content)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

// A cluster from loopback is not exposed without authentication, and the rejected start changes no file.
func TestExposedLater(t *testing.T) {
	key, _ := writeSecrets(t, "unused.yaml")
	for want, keyFile := range map[string]string{"needs TLS and authentication": "", "requires authentication": key} {
		cfg := exposingConfig(t)
		cfg.ClusterKeyFile = keyFile
		openAndClose(t, cfg)

		before := readTree(t, cfg.DataDir)
		cfg.ListenClient, cfg.AdvertiseClient = exposedAddr, exposedAddr
		wantRejected(t, cfg, want, "--insecure")
		if !maps.Equal(readTree(t, cfg.DataDir), before) {
			t.Errorf("%s: the rejected start has changed the data directory", want)
		}

		cfg.Insecure = true
		openAndClose(t, cfg)
	}
}

// A member restarts without the files of its bootstrap, but a new node or an open cluster does not accept their absence.
func TestRestartWithoutBootstrapFiles(t *testing.T) {
	key, users := writeSecrets(t, "cluster.users.yaml")
	cfg := exposingConfig(t)
	cfg.ListenClient, cfg.AdvertiseClient = exposedAddr, exposedAddr
	cfg.ClusterKeyFile = key
	openAndClose(t, cfg)

	for _, file := range []string{filepath.Join(filepath.Dir(key), "root.token"), users} {
		if err := os.Remove(file); err != nil {
			t.Fatal(err)
		}
		for _, flag := range []string{"", users} {
			cfg.InitialUsers = flag
			n := openNodeWithoutCleanup(t, cfg)
			if got := n.Rights(); got != kvdpb.AccessState_RIGHTS_ON {
				t.Errorf("without %s: got %v, want authentication", file, got)
			}
			closeNode(t, n)
		}
	}

	cfg.DataDir = t.TempDir()
	wantRejected(t, cfg, "--initial-users", users)
	open := plaintextClusterConfig(t)
	open.InitialUsers = users
	wantRejected(t, open, "does not require authentication")
}
