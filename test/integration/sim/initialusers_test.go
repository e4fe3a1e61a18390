package sim

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server"
)

// withInitialUsers makes a cluster start with TLS and with the administrator root, whose token it returns.
func withInitialUsers(t testing.TB, cfg *Config, awaitRestore bool) (token string) {
	t.Helper()
	dir, token := t.TempDir(), secure.NewToken()
	for name, text := range map[string]string{
		"users.yaml":  "users: {root: {roles: [admin], token-file: root.token}}",
		"root.token":  token,
		"cluster.key": strings.Repeat("7", 64),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	cfg.ClusterKeyFile = filepath.Join(dir, "cluster.key")
	cfg.InitialUsers = filepath.Join(dir, "users.yaml")
	cfg.AwaitRestore = awaitRestore
	return token
}

// httpsStatus returns the status of a request with the cluster's token, or 0 if it times out.
func httpsStatus(t *testing.T, c *Cluster, method, url string) int {
	t.Helper()
	web := c.HTTPClient("browser")
	web.Timeout = 20 * time.Second
	web.Transport.(*http.Transport).TLSClientConfig = c.ClientTLS()
	req, err := http.NewRequestWithContext(t.Context(), method, "https://"+url, nil)
	noError(t, err)
	if c.Token != "" {
		req.Header.Set("Authorization", "Bearer "+c.Token)
	}

	resp, err := web.Do(req)
	if errors.Is(err, context.DeadlineExceeded) {
		return 0
	}
	noError(t, err)
	defer resp.Body.Close()
	_, _ = io.Copy(io.Discard, resp.Body)
	return resp.StatusCode
}

// A cluster with initial users serves no unauthenticated client, even before it is bootstrapped. It is not bootstrapped while
// a founder lacks the file, and a restart does not apply the file again.
func TestInitialUsers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		misconfigured := "n3"
		cfg := Config{Shards: 1, ConfigureNode: func(node *server.Config) {
			if node.Name == misconfigured {
				node.InitialUsers = ""
			}
		}}
		token := withInitialUsers(t, &cfg, false)
		c := Start(t, cfg)
		defer c.Close()
		time.Sleep(5 * time.Second)
		if err := c.nodes["n1"].Ready(); err == nil || !strings.Contains(err.Error(), "initial users") {
			t.Fatalf("readiness: got %v, want a mismatch of initial users", err)
		}
		if code := httpsStatus(t, c, http.MethodGet, "n1:"+HTTPPort+"/debug/pprof/cmdline"); code < http.StatusBadRequest {
			t.Errorf("profile before the bootstrap: got status %d, want an error", code)
		}

		misconfigured = ""
		c.StopNode("n3")
		c.StartNode("n3")
		if _, err := c.Connect("stranger", client.Config{}).Put(t.Context(), "k", nil); !errors.Is(err, client.ErrUnauthenticated) {
			t.Fatalf("first put: got %v, want ErrUnauthenticated", err)
		}
		root := c.Connect("root", client.Config{Token: token})
		put(t, root, "k", "v")

		_, err := root.Admin().RevokeToken(t.Context(), token)
		noError(t, err)
		for _, name := range c.Names() {
			c.StopNode(name)
			c.StartNode(name)
		}
		if _, err := root.Get(t.Context(), "k"); !errors.Is(err, client.ErrUnauthenticated) {
			t.Errorf("revoked initial token: got %v, want ErrUnauthenticated", err)
		}
	})
}

// Once the token files are gone, a member is rebuilt and a new node joins, but no cluster is bootstrapped.
func TestJoinWithoutTokenFiles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := Config{Nodes: 4, Joiners: 1, Shards: 1}
		token := withInitialUsers(t, &cfg, false)
		c := Start(t, cfg)
		defer c.Close()
		c.Token = token
		c.WaitReady(time.Minute, "n1", "n2", "n3")
		noError(t, os.Remove(filepath.Join(filepath.Dir(cfg.InitialUsers), "root.token")))

		noError(t, c.crashAndWipe("n3"))
		c.StartNode("n3")
		c.StartNode("n4")
		c.WaitReady(time.Minute, c.Names()...)
		if code := httpsStatus(t, c, http.MethodPut, "n4:"+HTTPPort+"/v1/keys/k"); code != http.StatusOK {
			t.Errorf("put: got status %d, want 200", code)
		}

		for _, name := range c.Names() {
			noError(t, c.crashAndWipe(name))
		}
		for _, name := range c.Names() {
			c.StartNode(name)
		}
		time.Sleep(10 * time.Second)
		for _, name := range c.Names() {
			wantConfigFailure(t, c, name, "root.token")
			c.Crash(name)
		}
	})
}

// wantClosedToClients checks that even an administrator gets no data from a cluster.
func wantClosedToClients(t *testing.T, c *Cluster, admin *client.Client, etcd etcdpb.KVClient) {
	t.Helper()
	_, getErr := admin.Get(t.Context(), "k")
	_, grantErr := admin.Grant(t.Context(), time.Minute)
	for _, err := range []error{getErr, grantErr} {
		if !errors.Is(err, client.ErrUnavailable) || !strings.Contains(err.Error(), "restore --initial") {
			t.Errorf("got %v, want ErrUnavailable with the next step", err)
		}
	}

	for _, url := range []string{"n1:" + HTTPPort + "/v1/keys/k", "n1:" + ConsulPort + "/v1/kv/k"} {
		for _, method := range []string{http.MethodGet, http.MethodPut} {
			if code := httpsStatus(t, c, method, url); code != 0 && code < http.StatusInternalServerError {
				t.Errorf("%s %s: got status %d, want a server error", method, url, code)
			}
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	if _, err := etcd.Range(ctx, &etcdpb.RangeRequest{Key: []byte("k")}); err == nil {
		t.Error("an etcd read succeeded")
	}
	if c.embedded["n1"].Ready() == nil {
		t.Error("the ZooKeeper gateway has loaded its tree")
	}
}

// A cluster that awaits a restore serves no client and gets no backup until keys and users are back.
func TestAwaitRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		cfg := Config{Nodes: 1}
		oldToken := withInitialUsers(t, &cfg, false)
		old := Start(t, cfg)
		source := old.Connect("source", client.Config{Token: oldToken})
		put(t, source, "k", "v")
		pushEach(t, source, 1, "", "hooks/a")
		reader, err := source.Admin().UpdateUser(ctx, client.UserChange{Name: "reader", Create: true, AddRoles: []string{"backup"}, Token: new(client.NewToken)})
		noError(t, err)
		store := archive.New(archive.FolderStore(t.TempDir()))
		base, err := store.Create(ctx, archive.NewClusterSource(source), archive.CreateOptions{})
		noError(t, err)
		old.Close()

		cfg = Config{Nodes: 1, Etcd: true, Consul: true, ZooKeeper: true}
		token := withInitialUsers(t, &cfg, true)
		c := Start(t, cfg)
		defer c.Close()
		c.Token = token
		admin, restorer := c.Connect("app", client.Config{}), c.Connect("restorer", client.Config{Restorer: true})
		etcd := etcdpb.NewKVClient(c.ConnectEtcd("etcd")[0].ClientConn)
		jobs := newTenantJobs()
		defer startWorker(t, concurrency.NewQueueSet(admin, "hooks/"), jobs.handle).stop()
		backups := t.TempDir()
		var follower routines
		follower.begin(ctx)
		defer follower.stop()
		follower.run(func(ctx context.Context) {
			_ = archive.New(archive.FolderStore(backups)).Follow(ctx, admin, archive.FollowOptions{})
		})
		wantClosedToClients(t, c, admin, etcd)

		// This is the state after an attempt that was interrupted before the users.
		_, err = store.Restore(ctx, restorer, base, archive.RestoreOptions{})
		noError(t, err)
		c.StopNode("n1")
		c.StartNode("n1")
		wantClosedToClients(t, c, admin, etcd)
		if files, _ := os.ReadDir(backups); len(files) > 0 {
			t.Errorf("the closed cluster was backed up to %v", files)
		}
		if got := jobs.of("hooks/a"); len(got) > 0 {
			t.Errorf("the closed cluster has delivered the jobs %+v", got)
		}

		_, err = store.Restore(ctx, restorer, base, archive.RestoreOptions{Initial: true})
		noError(t, err)
		c.WaitReady(time.Minute, "n1")
		for name, token := range map[string]string{"new-root": token, "old-root": oldToken, "reader": reader.Token} {
			if kv, err := c.Connect(name, client.Config{Token: token}).Get(ctx, "k"); string(kv.Value) != "v" {
				t.Errorf("%s read %q, %v, want v", name, kv.Value, err)
			}
		}
		time.Sleep(20 * time.Second)
		_, err = etcd.Range(ctx, &etcdpb.RangeRequest{Key: []byte("k")})
		noError(t, err)
		if files, _ := os.ReadDir(backups); len(files) == 0 {
			t.Error("the open cluster has no backup")
		}
		if got := jobs.of("hooks/a"); len(got) != 1 {
			t.Errorf("the open cluster has delivered the jobs %+v, want one", got)
		}
	})
}
