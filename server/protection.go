package server

import (
	"errors"
	"io/fs"
	"net"
	"os"
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/secure"
	"github.com/kvd-io/kvd/proto/secure/ca"
	"github.com/kvd-io/kvd/server/internal/connlimit"
	"github.com/kvd-io/kvd/server/internal/usersfile"
	"github.com/kvd-io/kvd/shard/access"
)

// A node stops instead of serving with less protection than its operator can expect:
//
//   - It bootstraps no cluster that other hosts can reach without TLS and users (checkProtected).
//   - It does not serve in a cluster that contradicts its security settings (checkClusterSecurity).
//
// An existing open cluster has applications without credentials, so its nodes start and join, and warn (openAccessWarning).

// withDefaultUsers selects the users that were generated together with the cluster key. Deployment files can then be the same
// for new clusters and for open ones, whose keys have no users.
func (c Config) withDefaultUsers() Config {
	if c.InitialUsers != "" || c.ClusterKeyFile == "" || c.Insecure {
		return c
	}
	// readInitialUsers reports any other error.
	file := ca.UsersFile(c.ClusterKeyFile)
	if _, err := os.Lstat(file); !errors.Is(err, fs.ErrNotExist) {
		c.InitialUsers = file
	}
	return c
}

// readInitialUsers returns the users of a new cluster. The error is a *ConfigError.
func (c Config) readInitialUsers() (access.Initial, error) {
	switch {
	case c.InitialUsers == "" && c.AwaitRestore:
		return access.Initial{}, configErrorf("await-restore", "requires --initial-users, with the administrator who runs the restore")
	case c.InitialUsers == "":
		return access.Initial{}, nil
	}

	users, err := usersfile.Read(c.InitialUsers, c.AwaitRestore, c.WallClock())
	if err != nil {
		return access.Initial{}, configErrorf("initial-users", "%v", err)
	}
	return users, nil
}

// checkProtected returns a *ConfigError if the node must not bootstrap a cluster, because other hosts could use it without
// credentials.
func (n *Node) checkProtected() error {
	hasTLS, hasUsers := n.certificates != nil, n.cfg.InitialUsers != ""
	if n.cfg.Insecure || (hasTLS && hasUsers) {
		return nil
	}
	port, exposed := n.exposedPort()
	if !exposed {
		return nil
	}

	advice := "TLS and users: run 'kvctl cert create-key --users DIR/cluster.key', copy DIR to every node, and pass " +
		"--cluster-key-file DIR/cluster.key"
	switch {
	case hasUsers:
		advice = "TLS: pass --cluster-key-file or --tls-dir"
	case n.cfg.ClusterKeyFile != "":
		advice = "users, but " + ca.UsersFile(n.cfg.ClusterKeyFile) + " does not exist: copy all files that " +
			"'kvctl cert create-key --users' writes to every node, or pass --initial-users"
	case hasTLS:
		advice = "users: pass --initial-users (see docs/operations/security.md#initial-users)"
	}
	return configErrorf(port.field, "other hosts can reach %s, so a new cluster needs %s; to give all of them full access instead, "+
		"pass --insecure", port.addr, advice)
}

// exposedPort returns a port on which the node serves data or peers to other hosts.
func (n *Node) exposedPort() (port addrFlag, exposed bool) {
	var ports []addrFlag
	add := func(field string, addr net.Addr) {
		if !isLoopback(addr) {
			ports = append(ports, addrFlag{field, addr.String()})
		}
	}

	add("listen-client", n.ports.client.Addr())
	add("listen-peer", n.ports.peer.Addr())
	// Otherwise this port serves no keys to other hosts; see ServesKeys.
	if n.cfg.HTTPKeys || n.cfg.InitialUsers != "" {
		add("listen-http", n.ports.http.Addr())
	}
	for _, l := range n.ports.gatewayListeners {
		add(l.flag(), l.listener.Addr())
	}
	// The Consul gateway opens this port later.
	if addr := n.cfg.ListenConsulDNS; addr != "" {
		if host, _, _ := net.SplitHostPort(addr); host != "localhost" && !secure.IsLoopback(addr) {
			ports = append(ports, addrFlag{"listen-consul-dns", addr})
		}
	}

	if len(ports) == 0 {
		return addrFlag{}, false
	}
	return ports[0], true
}

// checkClusterSecurity returns a *ConfigError if the node has users but its cluster is open, or if the cluster requires TLS but the
// node has no certificates. It applies to the settings that the cluster has when the node starts or joins, so that an
// administrator's later change does not stop all nodes.
func (n *Node) checkClusterSecurity() error {
	if n.securityChecked.Load() || !n.shardNode.IsMember() {
		return nil
	}

	rules := n.shardNode.KnownAccess()
	if n.cfg.InitialUsers != "" && rules.AuthMode() != kvdpb.AccessState_RIGHTS_ON {
		return configErrorf("initial-users", "%s applies only to a new cluster, and this one does not require authentication: omit the "+
			"flag and pass --insecure, then see docs/operations/security.md#enable-authentication", n.cfg.InitialUsers)
	}
	if n.certificates == nil && rules.TLS() == kvdpb.AccessState_TLS_REQUIRE {
		return configErrorf("cluster-key-file", "this node's cluster requires TLS: pass this flag or --tls-dir; to turn TLS off, "+
			"run 'kvctl tls allow' while the node has its certificates")
	}
	n.securityChecked.Store(true)
	return nil
}

// openAccessWarning returns a warning if other hosts can reach the node, and it serves unauthenticated clients.
func (n *Node) openAccessWarning() error {
	isExposed := func(l *connlimit.Listener) bool { return isReachableByOthers(l.Addr()) }
	if n.cfg.Insecure || !slices.ContainsFunc(n.ports.all(), isExposed) {
		return nil
	}

	if n.certificates == nil {
		return errNoCertificates
	}
	if !n.IsMember() {
		return nil // the cluster's settings are unknown
	}
	if n.acceptsPlaintext() {
		return errPlaintextAccepted
	}
	if n.shardNode.KnownAccess().AuthMode() != kvdpb.AccessState_RIGHTS_ON {
		return errNoLogin
	}
	return nil
}

var (
	errNoCertificates = errors.New("anyone who can reach this node's ports can read and modify all data: enable TLS with --tls-dir " +
		"or a shared --cluster-key-file, or pass --insecure if the network is trusted")
	errPlaintextAccepted = errors.New("this cluster still accepts plaintext connections: run 'kvctl tls require' once all clients use TLS")
	errNoLogin           = errors.New("anyone who can reach the client port can read and modify all data, even without a " +
		"certificate: create an administrator with 'kvctl --endpoints unix:DATA_DIR/admin.sock user add NAME --role admin --token', " +
		"then run 'kvctl auth on' with that token; or pass --insecure if the network is trusted")
)

// isReachableByOthers reports whether other hosts may reach an address.
func isReachableByOthers(addr net.Addr) bool {
	tcp, ok := addr.(*net.TCPAddr)
	return ok && !tcp.IP.IsLoopback()
}
