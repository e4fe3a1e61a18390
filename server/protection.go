package server

import (
	"errors"
	"io/fs"
	"net"
	"os"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/usersfile"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/access"
)

// A node stops instead of serving with less protection than its operator can expect. If other hosts can reach it, it needs TLS
// and authentication at every start, unless Insecure is set. It checks each condition as early as it can:
//
//   - its certificates, before it opens the data directory (checkCertificates);
//   - its users, before it bootstraps a cluster (checkNewCluster);
//   - its cluster's settings, before it changes the data directory, or else as soon as it has them (checkClusterRules).

// withDefaultUsers selects the users that were generated together with the cluster key. Deployment files can then be the same
// for new clusters and for open ones, whose keys have no users.
func (c Config) withDefaultUsers() Config {
	if c.InitialUsers != "" || c.ClusterKeyFile == "" || c.Insecure {
		return c
	}
	// loadInitialUsers reports any other error.
	file := ca.UsersFile(c.ClusterKeyFile)
	if _, err := os.Lstat(file); !errors.Is(err, fs.ErrNotExist) {
		c.InitialUsers = file
	}
	return c
}

// loadInitialUsers returns the users of a new cluster, and why the node must not bootstrap one, if so. Both errors are of type
// *ConfigError. A node that has or joins a cluster does not need the files, which operators remove because they hold tokens.
func (n *Node) loadInitialUsers() (users access.Initial, bootstrapVeto, err error) {
	c := n.cfg
	var readErr error
	switch {
	case c.InitialUsers != "":
		users, readErr = usersfile.Read(c.InitialUsers, c.AwaitRestore, c.WallClock())
		if readErr == nil {
			return users, nil, nil
		}
		err = configErrorf("initial-users", "%v", readErr)
	case c.AwaitRestore:
		err = configErrorf("await-restore", "requires --initial-users, with the administrator who runs the restore")
	default:
		return access.Initial{}, n.checkNewCluster(), nil
	}

	if shard.HasCluster(c.FS, c.DataDir) || (c.hasPeers() && errors.Is(readErr, fs.ErrNotExist)) {
		return access.Initial{}, err, nil
	}
	return access.Initial{}, nil, err
}

// hasPeers reports whether InitialCluster names another node, whose cluster this one could join.
func (c Config) hasPeers() bool {
	for name := range c.InitialCluster {
		if name != c.Name {
			return true
		}
	}
	return false
}

// checkCertificates returns a *ConfigError if the node needs protection, but has no certificates.
func (n *Node) checkCertificates() error {
	switch {
	case n.certificates != nil:
		return nil
	case shard.HasCluster(n.cfg.FS, n.cfg.DataDir):
		return n.errorIfExposed("the node needs TLS and authentication: pass --cluster-key-file or --tls-dir if its cluster has " +
			"them, or see docs/operations/security.md#defaults")
	case n.cfg.InitialUsers != "":
		return n.errorIfExposed("the node needs TLS: pass --cluster-key-file or --tls-dir")
	}
	return n.errorIfExposed("the node needs TLS and users: for a new cluster, run 'kvctl cert create-key --users DIR/cluster.key', " +
		"copy DIR to every node, and pass --cluster-key-file DIR/cluster.key")
}

// checkNewCluster returns a *ConfigError if a node without users must not bootstrap a cluster, because other hosts could use it
// without credentials.
func (n *Node) checkNewCluster() error {
	if n.cfg.ClusterKeyFile != "" {
		return n.errorIfExposed("a new cluster needs users, but " + ca.UsersFile(n.cfg.ClusterKeyFile) + " does not exist: copy all " +
			"files that 'kvctl cert create-key --users' writes to every node, or pass --initial-users")
	}
	return n.errorIfExposed("a new cluster needs users: pass --initial-users (see docs/operations/security.md#initial-users)")
}

// checkOpenAccess returns a *ConfigError if the node needs protection, but its cluster admits callers without credentials.
func (n *Node) checkOpenAccess(rules *access.Rules) error {
	switch {
	case rules.AuthMode() != kvdpb.AccessState_RIGHTS_ON:
		return n.errorIfExposed("the node starts only if its cluster requires authentication: see " +
			"docs/operations/security.md#enable-authentication")
	case rules.TLS() == kvdpb.AccessState_TLS_ALLOW:
		return n.errorIfExposed("the node starts only if its cluster rejects plaintext: run 'kvctl tls require' while it is running")
	}
	return nil
}

// errorIfExposed returns a *ConfigError that names a lack of protection, or nil if the node needs none.
func (n *Node) errorIfExposed(lack string) error {
	port, exposed := n.exposedPort()
	if !exposed || n.cfg.Insecure {
		return nil
	}
	return configErrorf(port.field, "other hosts can reach %s, so %s; to give those hosts full access instead, pass --insecure", port.addr, lack)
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

// checkClusterSecurity applies checkClusterRules to the settings that the cluster has when the node starts or joins. An
// administrator's later change does not stop all nodes.
func (n *Node) checkClusterSecurity() error {
	if n.securityChecked.Load() || !n.shardNode.IsMember() {
		return nil
	}
	if err := n.checkClusterRules(n.shardNode.KnownAccess()); err != nil {
		return err
	}
	n.securityChecked.Store(true)
	return nil
}

// checkClusterRules returns a *ConfigError if the cluster's security settings contradict those of the node.
func (n *Node) checkClusterRules(rules *access.Rules) error {
	if n.cfg.InitialUsers != "" && rules.AuthMode() != kvdpb.AccessState_RIGHTS_ON {
		return configErrorf("initial-users", "%s applies only to a new cluster, and this one does not require authentication: omit the "+
			"flag and pass --insecure, then see docs/operations/security.md#enable-authentication", n.cfg.InitialUsers)
	}
	if n.certificates == nil && rules.TLS() == kvdpb.AccessState_TLS_REQUIRE {
		return configErrorf("cluster-key-file", "this node's cluster requires TLS: pass this flag or --tls-dir; to turn TLS off, "+
			"run 'kvctl tls allow' while the node has its certificates")
	}
	return n.checkOpenAccess(rules)
}

// openedClusterWarning returns why the node would not start again, after an administrator has opened its cluster.
func (n *Node) openedClusterWarning() error {
	if !n.IsMember() {
		return nil
	}
	return n.checkOpenAccess(n.shardNode.KnownAccess())
}
