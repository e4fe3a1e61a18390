package sim

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// gatewayCaller sends HTTP requests to the gateways, over TLS if the cluster has a key.
type gatewayCaller struct {
	cluster *Cluster
	token   string
}

// put sends a write to one of a node's ports, and returns the status, or 0 without a response.
func (g gatewayCaller) put(t *testing.T, node, port, key string) (code int, text string) {
	switch port {
	case EtcdPort:
		return g.send(t, http.MethodPost, node+":"+port+"/v3/kv/put", `{"key": "YQ=="}`)
	case ConsulPort:
		return g.send(t, http.MethodPut, node+":"+port+"/v1/kv/"+key, "v")
	}
	return g.send(t, http.MethodPut, node+":"+port+"/v1/keys/"+key, "v")
}

func (g gatewayCaller) wantPut(t *testing.T, node, port, key string, want int) {
	t.Helper()
	if got, text := g.put(t, node, port, key); got != want {
		t.Fatalf("put %s at %s:%s: got %d %s, want %d", key, node, port, got, text, want)
	}
}

func (g gatewayCaller) send(t *testing.T, method, target, body string) (code int, text string) {
	httpClient, scheme := g.cluster.HTTPClient("curl"), "http://"
	if keyFile := g.cluster.cfg.ClusterKeyFile; keyFile != "" {
		authority, err := ca.LoadClusterKey(keyFile)
		noError(t, err)
		cfg := &tls.Config{RootCAs: x509.NewCertPool()}
		cfg.RootCAs.AddCert(authority.SigningCertificate())
		httpClient.Transport.(*http.Transport).TLSClientConfig = cfg
		scheme = "https://"
	}
	req, err := http.NewRequestWithContext(timeoutContext(t, time.Minute), method, scheme+target, strings.NewReader(body))
	noError(t, err)
	if g.token != "" {
		req.Header.Set("Authorization", "Bearer "+g.token)
	}

	resp, err := httpClient.Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()
	data, _ := io.ReadAll(resp.Body)
	return resp.StatusCode, string(data)
}

var gatewayPorts = []string{HTTPPort, EtcdPort, ConsulPort}

func gatewayClusterKey(t *testing.T) string {
	path := filepath.Join(t.TempDir(), "cluster.key")
	noError(t, os.WriteFile(path, []byte(strings.Repeat("7", 64)), 0o600))
	return path
}

func addGatewayUser(t *testing.T, admin *client.Client, name string, roles ...string) client.AccessChanged {
	made, err := admin.Admin().UpdateUser(t.Context(), client.UserChange{Name: name, Create: true, AddRoles: roles, Token: new(client.NewToken)})
	noError(t, err)
	return made
}

// TestGatewaysShareConnections: further logins and ports open no connections, and each login keeps its own permissions, also
// after a failover in which the first login is no longer valid.
func TestGatewaysShareConnections(t *testing.T) {
	cfg := Config{Etcd: true, Consul: true, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, app *client.Client, _ *client.Map) {
		app.Close()
		admin := c.EnableAccessControl(t.Context())
		first := addGatewayUser(t, admin, "first", "admin")
		revoked := gatewayCaller{cluster: c, token: first.Token}
		revoked.wantPut(t, "n1", HTTPPort, "a", http.StatusOK)
		_, err := admin.Admin().RevokeToken(t.Context(), first.TokenID)
		noError(t, err)
		writer := gatewayCaller{cluster: c, token: addGatewayUser(t, admin, "writer", "admin").Token}
		powerless := gatewayCaller{cluster: c, token: addGatewayUser(t, admin, "powerless").Token}
		admin.Close()

		checkPermissions := func() {
			for _, port := range gatewayPorts {
				writer.wantPut(t, "n1", port, "a", http.StatusOK)
				powerless.wantPut(t, "n1", port, "a", http.StatusForbidden)
			}
			revoked.wantPut(t, "n1", HTTPPort, "a", http.StatusUnauthorized)
			gatewayCaller{cluster: c}.wantPut(t, "n1", HTTPPort, "a", http.StatusUnauthorized)
		}
		checkPermissions()

		// Only the gateways of n1, and of the node that runs the Consul checks, are connected.
		const connBytes = 24 << 10
		total := 0.0
		for _, name := range c.Names() {
			conns := c.Metric(name, "kvd_memory_used_bytes", "client_connections") / connBytes
			total += conns
			if conns > 2 {
				t.Errorf("%s has %v client connections, want at most 2", name, conns)
			}
		}
		if total == 0 {
			t.Error("no connections were counted")
		}

		for _, name := range c.NamesExcept("n1") {
			c.Crash(name)
			checkPermissions()
			c.StartNode(name)
			c.WaitReady(time.Minute, name)
		}
	})
}

// TestGatewaysWithoutNodeIdentity: with authentication but without certificates, gateways still follow slot moves, and all
// watches that require a leader share one probe.
func TestGatewaysWithoutNodeIdentity(t *testing.T) {
	withSettledCluster(t, Config{Etcd: true}, func(t *testing.T, c *Cluster, app *client.Client, _ *client.Map) {
		app.Close()
		admin := c.EnableAccessControl(t.Context())
		conn := c.ConnectEtcd("etcd")[0]
		var streams []etcdpb.Watch_WatchClient
		var token string
		for i := range 10 {
			token = addGatewayUser(t, admin, fmt.Sprint("user", i), "admin").Token
			stream, err := conn.Watch.Watch(metadata.AppendToOutgoingContext(t.Context(), "token", token, "hasleader", "true"))
			noError(t, err)
			streams = append(streams, stream)
			startGatewayWatch(t, stream)
		}

		activity := func() (sum uint64) {
			for _, name := range c.Names() {
				sum += c.Node(name).Activity()
			}
			return sum
		}
		before := activity()
		time.Sleep(10 * time.Second)
		if got := activity() - before; got > 70 {
			t.Errorf("10 idle watches caused %d requests in 10 s, want those of one probe", got)
		}

		m, err := admin.Admin().ClusterMap(t.Context())
		noError(t, err)
		owner := c.Node("n1").Replica(m.Spaces[0].Tag).GetShard()
		removeShardAndWait(t, admin, owner, 3-owner)
		_, err = conn.KV.Put(metadata.AppendToOutgoingContext(t.Context(), "token", token), &etcdpb.PutRequest{Key: []byte("a")})
		noError(t, err)
		for _, stream := range streams {
			if resp, err := stream.Recv(); len(resp.GetEvents()) != 1 {
				t.Errorf("got %v, %v, want one event", resp, err)
			}
		}
	})
}

func startGatewayWatch(t *testing.T, stream etcdpb.Watch_WatchClient) {
	t.Helper()
	create := &etcdpb.WatchRequest_CreateRequest{CreateRequest: &etcdpb.WatchCreateRequest{Key: []byte("a")}}
	noError(t, stream.Send(&etcdpb.WatchRequest{RequestUnion: create}))
	_, err := stream.Recv()
	noError(t, err)
}

// TestGatewaysIgnoreAdvertisedAddresses: gateways work although no node can reach an advertised client address.
func TestGatewaysIgnoreAdvertisedAddresses(t *testing.T) {
	for name, cfg := range map[string]Config{
		"published ports": {AdvertiseClient: map[string]string{"n1": "outside:1", "n2": "outside:2", "n3": "outside:3"}},
		"one address with TLS": {
			AdvertiseClient: map[string]string{"n1": "outside:1", "n2": "outside:1", "n3": "outside:1"},
			ClusterKeyFile:  gatewayClusterKey(t),
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg.Etcd, cfg.Consul = true, true
				c := Start(t, cfg)
				defer c.Close()
				c.Net.Block("n1", "outside")
				c.WaitReady(time.Minute, c.Names()...)

				for _, stopped := range c.Names() {
					c.Crash(stopped)
					for _, node := range c.NamesExcept(stopped) {
						for _, port := range gatewayPorts {
							gatewayCaller{cluster: c}.wantPut(t, node, port, "a", http.StatusOK)
						}
					}
					c.StartNode(stopped)
					c.WaitReady(time.Minute, stopped)
				}
			})
		})
	}
}

// TestJoiningNodeServesNoClients: until a node has joined, its gateways fail immediately and with a temporary error.
func TestJoiningNodeServesNoClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 4, Joiners: 1, Shards: 1, Etcd: true, Latency: time.Millisecond, ClusterKeyFile: gatewayClusterKey(t)})
		defer c.Close()
		c.WaitReady(time.Minute, c.NamesExcept("n4")...)
		caller := gatewayCaller{cluster: c, token: addGatewayUser(t, c.EnableAccessControl(t.Context()), "app", "admin").Token}
		c.Net.Partition([]string{"n4"}, c.NamesExcept("n4"))
		c.StartNode("n4")

		began := time.Now()
		caller.wantPut(t, "n4", EtcdPort, "a", http.StatusServiceUnavailable)
		caller.wantPut(t, "n4", HTTPPort, "a", http.StatusServiceUnavailable)
		if took := time.Since(began); took > time.Second {
			t.Errorf("the requests took %v, want an immediate failure", took)
		}
		if code, text := caller.send(t, http.MethodGet, "n4:"+EtcdPort+"/livez", ""); code != http.StatusOK {
			t.Errorf("/livez: got %d %s, want 200", code, text)
		}

		c.Net.Heal()
		poll.Eventually(t, time.Minute, 10*time.Millisecond, poll.True("n4 serves", func() bool {
			code, text := caller.put(t, "n4", EtcdPort, "a")
			if code != http.StatusOK && code != http.StatusServiceUnavailable {
				t.Fatalf("during the join: got %d %s, want 200 or 503", code, text)
			}
			return code == http.StatusOK
		}))
	})
}

// TestHealthyJoinLogsNoWarning: no node warns while others join, although some of them share no shard.
func TestHealthyJoinLogsNoWarning(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 7, Joiners: 4, Shards: 1, Etcd: true, Consul: true, ZooKeeper: true, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()[:3]...)
		time.Sleep(10 * time.Second)
		readLog := func(name string) string {
			data, err := os.ReadFile(c.logs[name].Name())
			noError(t, err)
			return string(data)
		}
		offsets := make(map[string]int)
		for _, name := range c.Names() {
			offsets[name] = len(readLog(name))
		}

		for _, name := range c.Names()[3:] {
			c.StartNode(name)
		}
		c.WaitReady(time.Minute, c.Names()...)
		time.Sleep(20 * time.Second)

		for name, offset := range offsets {
			for line := range strings.Lines(readLog(name)[offset:]) {
				if !strings.Contains(line, "level=INFO") {
					t.Errorf("%s logged %s", name, line)
				}
			}
		}
	})
}

// TestRemovedNodeServesNoClients: a decommissioned node drains its gateways and stops dialing its peers, until it is readmitted.
func TestRemovedNodeServesNoClients(t *testing.T) {
	cfg := Config{Nodes: 4, Shards: 1, Etcd: true, Consul: true, ZooKeeper: true}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		caller, conn := gatewayCaller{cluster: c}, c.ConnectEtcd("etcd")[3]
		stream, err := conn.Watch.Watch(timeoutContext(t, 2*time.Minute))
		noError(t, err)
		startGatewayWatch(t, stream)

		_, err = cl.Admin().SetNodeState(t.Context(), client.NodeDecommissioned, false, "n4")
		noError(t, err)
		if _, err := stream.Recv(); status.Code(err) != codes.Unavailable {
			t.Fatalf("the watch ended with %v, want Unavailable", err)
		}
		caller.wantPut(t, "n4", HTTPPort, "a", http.StatusServiceUnavailable)
		caller.wantPut(t, "n4", EtcdPort, "a", http.StatusServiceUnavailable)
		caller.wantPut(t, "n4", ConsulPort, "a", http.StatusInternalServerError)

		time.Sleep(5 * time.Second)
		before := c.Metric("n4", "kvd_peer_connects_total", "")
		conn.Connect()
		time.Sleep(20 * time.Second)
		if got := c.Metric("n4", "kvd_peer_connects_total", "") - before; got != 0 {
			t.Errorf("the removed node dialed %v peer connections, want none", got)
		}
		if got := c.Metric("n4", "kvd_memory_used_bytes", "gateway_logins"); got != 0 {
			t.Errorf("the removed node uses %v bytes for logins, want none", got)
		}
		if conn.GetState() == connectivity.Ready {
			t.Error("an etcd client is connected to the removed node")
		}

		_, err = cl.Admin().SetNodeState(t.Context(), client.NodeActive, false, "n4")
		noError(t, err)
		c.WaitReady(time.Minute, "n4")
		for _, port := range gatewayPorts {
			caller.wantPut(t, "n4", port, "a", http.StatusOK)
		}
		_, err = c.ConnectEtcd("later")[3].KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("a")})
		noError(t, err)
	})
}

// TestRemovedNodeCannotForward: members reject the users that a removed node names, even if that node does not stop by itself.
func TestRemovedNodeCannotForward(t *testing.T) {
	cfg := Config{Nodes: 4, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin, node := c.EnableAccessControl(t.Context()), c.Node("n4")
		// forwardPut sends a put from n4 on behalf of root, and follows no redirect.
		forwardPut := func(to, key string) error {
			conn, err := grpc.NewClient("passthrough:///"+net.JoinHostPort(to, ClientPort),
				grpc.WithTransportCredentials(insecure.NewCredentials()),
				grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) { return node.DialClient(ctx, addr, true) }))
			noError(t, err)
			defer conn.Close()
			asRoot := metadata.AppendToOutgoingContext(t.Context(), "kvd-for", "root")
			return errorOf(kvdpb.NewKVClient(conn).Put(asRoot, &kvdpb.PutRequest{Op: &kvdpb.PutOp{Key: []byte(key)}}))
		}
		if !slices.ContainsFunc(c.Names(), func(to string) bool { return forwardPut(to, "before") == nil }) {
			t.Fatalf("no node has accepted a put from n4 while it is a member: %v", forwardPut("n1", "before"))
		}

		_, err := admin.Admin().SetNodeState(t.Context(), client.NodeDecommissioned, false, "n4")
		noError(t, err)
		poll.Eventually(t, time.Minute, time.Second, poll.True("n4 is removed", func() bool { return !node.IsMember() }))
		time.Sleep(time.Second)

		if err := forwardPut("n1", "after"); !strings.Contains(fmt.Sprint(err), "n4 is not a member") {
			t.Errorf("got %v, want a rejection of the node", err)
		}

		for _, name := range []string{"n1", "n2", "n3"} {
			c.StopNode(name)
			c.StartNode(name)
			c.WaitReady(time.Minute, name)
		}
		if err := forwardPut("n1", "after"); !strings.Contains(fmt.Sprint(err), "n4 is not a member") {
			t.Errorf("got %v after the members restarted, want a rejection of the node", err)
		}
		if res, err := admin.GetWithInfo(t.Context(), "after"); err != nil || res.Found {
			t.Errorf("got %+v, %v, want no key", res, err)
		}
	})
}
