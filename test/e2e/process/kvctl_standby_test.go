package process

import (
	"context"
	"crypto/rand"
	"errors"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
)

// TestOpenStandbyDeniesEveryAPI: a standby without authentication serves reads and denies writes through the HTTP, Consul, etcd and
// ZooKeeper APIs. After a switchover, it accepts the writes and its former source denies them.
func TestOpenStandbyDeniesEveryAPI(t *testing.T) {
	t.Parallel()
	m := &regions{kvctl: newKvctl(t), clusters: map[string]*cluster.Cluster{}}
	m.env = []string{"KVCTL_CONFIG=" + filepath.Join(t.TempDir(), "contexts.yaml")}
	for _, name := range []string{"east", "west"} {
		m.clusters[name] = cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2, Etcd: true, Consul: true, ZooKeeper: true})
		m.runOK(t, "context", "add", name, "--endpoints", strings.Join(m.clusters[name].Endpoints(), ","))
	}
	east, west := m.clusters["east"], m.clusters["west"]
	checkAPIs(t, east, true /* writable */)

	m.start(t, "--context", "west", "mirror", "follow", "east")
	m.awaitCopied(t, "west")
	checkAPIs(t, west, false /* writable */)
	m.run(t, "--context", "west", "put", "stock", "9").wantStatus(t, statusFailed, "read-only standby", "mirror promote")
	if out := m.runOK(t, "--context", "west", "auth", "status"); !strings.Contains(out, "read-only standby") {
		t.Errorf("auth status printed %q, want the standby's mode", out)
	}

	m.runOK(t, "--context", "west", "mirror", "promote", "--writers-stopped")
	checkAPIs(t, west, true /* writable */)
	checkAPIs(t, east, false /* writable */)
}

// TestSyncingStandbyDeniesEveryAPI: during a sync, no gateway serves a read, and all of them do again afterwards.
func TestSyncingStandbyDeniesEveryAPI(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2, Etcd: true, Consul: true, ZooKeeper: true})
	checkAPIs(t, c, true /* writable */)
	node := c.Node(0)
	cl, err := client.New(client.Config{Endpoints: c.Endpoints(), Timeout: cluster.WaitTimeout})
	if err != nil {
		t.Fatal(err)
	}
	defer cl.Close()
	conn, err := etcdclient.New(node.EtcdAddr)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	session := dialZooKeeper(t, c)
	if _, _, err := session.Get("/order-0000000000"); err != nil {
		t.Fatal(err)
	}

	_, standbyErr := cl.Admin().MakeStandby(t.Context())
	_, syncErr := cl.Admin().SetSyncing(t.Context(), true, 1)
	const cursor = "{zookeeper/default}" + kvdpb.MirrorCursorKey
	_, writeErr := cl.Txn(t.Context(), client.Txn{
		If:   []client.Compare{client.IfModRevision(cursor, client.Equal, 0)},
		Then: []client.Op{client.OpPut(cursor, []byte(`{"state":"copies"}`), client.AllowReserved())},
	})
	if err := errors.Join(standbyErr, syncErr, writeErr); err != nil {
		t.Fatal(err)
	}

	// The gateways wait for the sync until their requests time out.
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	var reads sync.WaitGroup
	web, consul := "http://"+node.HTTPAddr+"/v1/", "http://"+node.ConsulAddr+"/v1/"
	for _, url := range []string{
		web + "keys/stock", web + "keys?prefix=s", web + "queues/jobs",
		consul + "kv/stock", consul + "kv/stock?stale", consul + "catalog/service/shop", consul + "health/service/shop", consul + "agent/services",
	} {
		reads.Go(func() {
			req, _ := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
			if resp, err := http.DefaultClient.Do(req); err == nil {
				_ = resp.Body.Close()
				if resp.StatusCode < http.StatusInternalServerError {
					t.Errorf("%s returned %s during a sync, want no result", url, resp.Status)
				}
			}
		})
	}
	if got, err := conn.KV.Range(ctx, &etcdpb.RangeRequest{Key: []byte("stock"), Serializable: true}); err == nil {
		t.Errorf("etcd returned %v during a sync, want an error", got)
	}
	reads.Wait()
	eventually(t, func() bool { return session.State() != zk.StateHasSession })
	session.Close()

	if _, err := cl.Admin().SetSyncing(t.Context(), false, 1); err != nil {
		t.Fatal(err)
	}
	checkAPIs(t, c, false /* writable */)
}

// checkAPIs writes through each gateway, and then reads what this call or an earlier one has written.
func checkAPIs(t *testing.T, c *cluster.Cluster, writable bool) {
	t.Helper()
	node := c.Node(0)
	web, consul := "http://"+node.HTTPAddr+"/v1/", "http://"+node.ConsulAddr+"/v1/"
	for _, r := range []struct{ method, url, body string }{
		{http.MethodPut, web + "keys/stock", "10"},
		{http.MethodDelete, web + "keys?prefix=none/", ""},
		{http.MethodPost, web + "leases?ttl=10s", ""},
		{http.MethodPost, web + "locks/" + node.HTTPAddr + "?ttl=10s&wait=1m", ""},
		{http.MethodPost, web + "queues/jobs", "job"},
		{http.MethodPost, web + "queues/jobs", "job"},
		{http.MethodPost, web + "queues/jobs/pop", ""},
		{http.MethodPut, consul + "kv/stock", "10"},
		{http.MethodPut, consul + "session/create", `{"TTL":"10s"}`},
		{http.MethodPut, consul + "agent/service/register", `{"Name":"shop","ID":"` + rand.Text() + `"}`},
		{http.MethodGet, web + "keys/stock", ""},
		{http.MethodGet, consul + "kv/stock", ""},
		{http.MethodGet, consul + "catalog/service/shop", ""},
	} {
		req, err := http.NewRequestWithContext(t.Context(), r.method, r.url, strings.NewReader(r.body))
		if err != nil {
			t.Fatal(err)
		}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		_ = resp.Body.Close()

		asExpected := resp.StatusCode == http.StatusForbidden
		if writable || r.method == http.MethodGet {
			asExpected = resp.StatusCode/100 == 2
		}
		if !asExpected {
			t.Errorf("writable %t: %s %s returned %s", writable, r.method, r.url, resp.Status)
		}
	}

	conn, err := etcdclient.New(node.EtcdAddr)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	wantCode, wantZooKeeper := codes.PermissionDenied, zk.ErrNoAuth
	if writable {
		wantCode, wantZooKeeper = codes.OK, nil
	}
	_, err = conn.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("stock")})
	wantEqual(t, "status of an etcd put", status.Code(err), wantCode)
	_, err = conn.Lease.LeaseGrant(t.Context(), &etcdpb.LeaseGrantRequest{TTL: 10})
	wantEqual(t, "status of an etcd grant", status.Code(err), wantCode)
	if got, err := conn.KV.Range(t.Context(), &etcdpb.RangeRequest{Key: []byte("stock")}); got.GetCount() != 1 {
		t.Errorf("writable %t: etcd returned %v (%v), want one key", writable, got, err)
	}

	session := dialZooKeeper(t, c)
	if _, err := session.Create("/order-", nil, zk.FlagSequence, zk.WorldACL(zk.PermAll)); !errors.Is(err, wantZooKeeper) {
		t.Errorf("writable %t: creating a znode returned %v, want %v", writable, err, wantZooKeeper)
	}
	if _, _, err := session.Get("/order-0000000000"); err != nil {
		t.Errorf("writable %t: reading a znode: %v", writable, err)
	}
	session.Close()
}
