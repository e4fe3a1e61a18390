package sim

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net"
	"net/http"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// Connect returns a client on its own host, and closes it with the cluster. It sets the endpoints, the network and
// TLS in cfg.
func (c *Cluster) Connect(host string, cfg client.Config) *client.Client {
	c.t.Helper()
	cl, err := client.New(c.clientConfig(host, cfg))
	if err != nil {
		c.t.Fatal(err)
	}
	c.clients[host] = cl
	return cl
}

func (c *Cluster) clientConfig(host string, cfg client.Config) client.Config {
	cfg.Dial = c.ClientHost(host).Dial
	for _, name := range c.Names() {
		cfg.Endpoints = append(cfg.Endpoints, net.JoinHostPort(name, ClientPort))
	}
	if c.cfg.ClusterKeyFile != "" && cfg.TLSDir == "" {
		cfg.TLS = c.ClientTLS()
	}
	cfg.Token = cmp.Or(cfg.Token, c.Token)
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	if c.cfg.ConfigureClient != nil {
		c.cfg.ConfigureClient(host, &cfg)
	}
	return cfg
}

// ClientTLS returns the TLS settings for clients, or nil if the nodes have no certificates.
func (c *Cluster) ClientTLS() *tls.Config {
	if c.cfg.ClusterKeyFile == "" {
		return nil
	}
	authority, err := ca.LoadClusterKey(c.cfg.ClusterKeyFile)
	if err != nil {
		c.t.Fatal(err)
	}

	roots := x509.NewCertPool()
	roots.AddCert(authority.SigningCertificate())
	return &tls.Config{RootCAs: roots}
}

// ClientHost returns a host for a client, and includes it in network faults.
func (c *Cluster) ClientHost(name string) *memnet.Host {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.clientHosts = append(c.clientHosts, name)
	return c.Net.Host(name)
}

// ClientHosts returns the hosts of all clients.
func (c *Cluster) ClientHosts() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.clientHosts)
}

// etcdToken sends a token as etcd clients do.
type etcdToken string

func (etcdToken) RequireTransportSecurity() bool { return true }

func (t etcdToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"token": string(t)}, nil
}

// ConnectEtcd returns a connection to each node's port for etcd's clients. They come from a host of their own, and
// are closed with the cluster.
func (c *Cluster) ConnectEtcd(host string) (nodes []*etcdclient.Conn) {
	c.t.Helper()
	options := append(etcdclient.ReconnectOptions(), grpc.WithContextDialer(c.ClientHost(host).Dial))
	if c.Token != "" {
		options = append(options, grpc.WithTransportCredentials(credentials.NewTLS(c.ClientTLS())), grpc.WithPerRPCCredentials(etcdToken(c.Token)))
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	for _, name := range c.GatewayNodes() {
		conn, err := etcdclient.New(net.JoinHostPort(name, EtcdPort), options...)
		if err != nil {
			c.t.Fatal(err)
		}
		c.conns[host+" to "+name] = conn.ClientConn
		nodes = append(nodes, conn)
	}
	return nodes
}

// HTTPClient returns a client on a host, for the HTTP, Consul and etcd ports. It keeps no idle connections.
func (c *Cluster) HTTPClient(host string) *http.Client {
	dial := func(ctx context.Context, _, addr string) (net.Conn, error) { return c.Net.Host(host).Dial(ctx, addr) }
	return &http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}
}
