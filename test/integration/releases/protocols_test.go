package releases

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// The clients in this file work with every release that has their API.

type dialFunc = func(ctx context.Context, addr string) (net.Conn, error)

// clientTLS returns nil if the sample has no TLS. The certificates that derive from a cluster key never expire.
func (s *sample) clientTLS(t *testing.T) *tls.Config {
	t.Helper()
	if s.Level < withOperations {
		return nil
	}
	authority, err := ca.LoadClusterKey(s.path(clusterKeyFile))
	check(t, err)
	roots := x509.NewCertPool()
	roots.AddCert(authority.SigningCertificate())
	return &tls.Config{RootCAs: roots}
}

type bearerToken string

func (bearerToken) RequireTransportSecurity() bool { return true }

func (b bearerToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(b)}, nil
}

// connect returns the administrator's connection to the native API of a node.
func (s *sample) connect(t *testing.T, n node, dial dialFunc) *grpc.ClientConn {
	t.Helper()
	transport := insecure.NewCredentials()
	if config := s.clientTLS(t); config != nil {
		transport = credentials.NewTLS(config)
	}
	opts := []grpc.DialOption{grpc.WithContextDialer(dial), grpc.WithTransportCredentials(transport)}
	if s.AdminToken != "" {
		opts = append(opts, grpc.WithPerRPCCredentials(bearerToken(s.AdminToken)))
	}
	conn, err := grpc.NewClient("passthrough:///"+n.Client, opts...)
	check(t, err)
	return conn
}

// readAccess returns the users, roles, tokens and quotas, without the fields that count changes.
func (s *sample) readAccess(t *testing.T, dial dialFunc) (access *kvdpb.GetAccessResponse) {
	t.Helper()
	attempts := 0
	poll.Eventually(t, patience, pollInterval, func() (err error) {
		attempts++
		conn := s.connect(t, s.Nodes[attempts%len(s.Nodes)], dial)
		defer conn.Close()
		access, err = kvdpb.NewAccessClient(conn).GetAccess(t.Context(), &kvdpb.GetAccessRequest{})
		return err
	})
	access.Header = nil
	access.State = &kvdpb.AccessState{Rights: access.State.Rights, Tls: access.State.Tls, Quotas: access.State.Quotas}
	return access
}

// gatewayKey is the name of a key in each API that a sample has, and also its value.
const gatewayKey = "sample"

func writeGatewayKeys(t *testing.T, c *content, dial dialFunc) {
	t.Helper()
	n := c.Nodes[0]
	etcd := connectEtcd(t, n, dial)
	defer etcd.Close()
	_, err := etcd.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte(gatewayKey), Value: []byte(gatewayKey)})
	check(t, err)

	if c.Level >= withQuotas {
		callConsul(t, n, dial, http.MethodPut, gatewayKey)
	}
	if c.Level >= withZooKeeper {
		conn := connectZooKeeper(t, n, dial)
		defer conn.Close()
		_, err := conn.Create("/"+gatewayKey, []byte(gatewayKey), 0 /* flags */, zk.WorldACL(zk.PermAll))
		check(t, err)
	}
}

func checkGatewayKeys(t *testing.T, c *content, dial dialFunc) {
	t.Helper()
	n := c.Nodes[0]
	etcd := connectEtcd(t, n, dial)
	defer etcd.Close()
	resp, err := etcd.KV.Range(t.Context(), &etcdpb.RangeRequest{Key: []byte(gatewayKey)})
	if err != nil || len(resp.Kvs) != 1 || string(resp.Kvs[0].Value) != gatewayKey {
		t.Errorf("got %v and %v from the etcd API, want %q", resp, err, gatewayKey)
	}

	if c.Level >= withQuotas {
		if got := callConsul(t, n, dial, http.MethodGet, ""); got != gatewayKey {
			t.Errorf("got %q from the Consul API, want %q", got, gatewayKey)
		}
	}
	if c.Level >= withZooKeeper {
		conn := connectZooKeeper(t, n, dial)
		defer conn.Close()
		if got, _, err := conn.Get("/" + gatewayKey); err != nil || string(got) != gatewayKey {
			t.Errorf("got %q and %v from the ZooKeeper API, want %q", got, err, gatewayKey)
		}
	}
}

func connectEtcd(t *testing.T, n node, dial dialFunc) *etcdclient.Conn {
	t.Helper()
	conn, err := etcdclient.New(n.Etcd, grpc.WithContextDialer(dial))
	check(t, err)
	return conn
}

func callConsul(t *testing.T, n node, dial dialFunc, method, body string) string {
	t.Helper()
	url := fmt.Sprintf("http://%s/v1/kv/%s", n.Consul, gatewayKey)
	if method == http.MethodGet {
		url += "?raw"
	}
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	check(t, err)
	transport := &http.Transport{
		DialContext:       func(ctx context.Context, _, addr string) (net.Conn, error) { return dial(ctx, addr) },
		DisableKeepAlives: true,
	}
	resp, err := transport.RoundTrip(req)
	check(t, err)
	defer resp.Body.Close()

	text, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Fatalf("got %s, %q and %v from the Consul API", resp.Status, text, err)
	}
	return string(text)
}

// zooKeeperHost is a zk.HostProvider that needs no DNS, and a silent zk.Logger.
type zooKeeperHost string

func (zooKeeperHost) Init([]string) error    { return nil }
func (zooKeeperHost) Len() int               { return 1 }
func (h zooKeeperHost) Next() (string, bool) { return string(h), true }
func (zooKeeperHost) Connected()             {}
func (zooKeeperHost) Printf(string, ...any)  {}

func connectZooKeeper(t *testing.T, n node, dial dialFunc) *zk.Conn {
	t.Helper()
	host := zooKeeperHost(n.ZooKeeper)
	dialer := func(_, addr string, _ time.Duration) (net.Conn, error) { return dial(t.Context(), addr) }
	conn, _, err := zk.Connect([]string{n.ZooKeeper}, patience, zk.WithHostProvider(host), zk.WithLogger(host), zk.WithDialer(dialer))
	check(t, err)
	poll.Eventually(t, patience, pollInterval, poll.True("a ZooKeeper session", func() bool { return conn.State() == zk.StateHasSession }))
	return conn
}
