package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/proto/secure/ca"
	"github.com/kvd-io/kvd/server/audit"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/store/vfs"
)

// Defaults of Config.
const (
	DefaultName         = "n1"
	DefaultDataDir      = "kvd-data"
	DefaultListenClient = "127.0.0.1:7400"
	DefaultListenPeer   = "127.0.0.1:7401"
	DefaultListenHTTP   = "127.0.0.1:7402"
	DefaultShards       = shard.DefaultShards
	DefaultReplicas     = shard.DefaultReplicas
	DefaultDrainTimeout = 5 * time.Second
	DefaultSlowCall     = time.Second

	DefaultMemtableBytes       = store.DefaultMemtableBytes
	DefaultUncheckpointedBytes = store.DefaultNodeBytes
	// MaxShards bounds a new cluster.
	MaxShards = shard.MaxShards
)

// Config has the settings of a node. A field with its zero value gets its default.
type Config struct {
	// Name is the node's id in its cluster.
	Name string
	// DataDir is the directory of the node's data. Nodes cannot share one.
	DataDir string

	// Addresses to listen on.
	ListenClient, ListenPeer, ListenHTTP string
	// Addresses at which clients, other nodes and operators reach the node; default: those
	// that it listens on.
	AdvertiseClient, AdvertisePeer, AdvertiseHTTP string
	// ListenEtcd has addresses for clients of etcd: HOST:PORT for the default keyspace, HOST:PORT=NAME for another one,
	// with commas between them; default: none. Package server/gateway/etcd serves these ports: see Node.EtcdPorts.
	// AdvertiseEtcd has the addresses at which the clients reach the node, in the same form.
	ListenEtcd, AdvertiseEtcd string
	// ListenConsul is an address for clients of Consul: HOST:PORT, or HOST:PORT=DATACENTER for another datacenter than
	// dc1; default: none. Package server/gateway/consul serves this port: see Node.ConsulPort.
	ListenConsul string
	// ListenConsulDNS is the address at which the node answers DNS queries for Consul's services, over UDP and TCP;
	// default: none. ConsulChecks has the networks to which nodes may connect for health checks of Consul's API, with
	// commas between them, or "off": see package server/gateway/consul.
	ListenConsulDNS, ConsulChecks string
	// ListenZooKeeper is an address for clients of ZooKeeper: HOST:PORT, or HOST:PORT=NAME for another tree than the
	// default one; default: none. Package server/gateway/zookeeper serves this port: see Node.ZooKeeperPort.
	ListenZooKeeper string
	// ZooKeeperMemory bounds the memory for a tree of ZooKeeper's API; default: as in package server/gateway/zookeeper.
	ZooKeeperMemory int64
	// ZooKeeperMinSessionTimeout and ZooKeeperMaxSessionTimeout bound the timeout of new ZooKeeper sessions; defaults: as in
	// package server/gateway/zookeeper.
	ZooKeeperMinSessionTimeout, ZooKeeperMaxSessionTimeout time.Duration
	// Zone names what the node shares with others that may fail at the same time, such as a rack or a data center. The
	// replicas of a shard are spread over the zones.
	Zone string

	// InitialCluster has the peer addresses of the nodes of a new cluster, by name; default: this node alone. A new node
	// also finds an existing cluster by these addresses, and joins it. A node that is not in its own list always joins.
	// Later starts use the cluster map on disk.
	InitialCluster map[string]string
	// Shards is the number of shards of a new cluster; default: DefaultShards, and more as nodes join. For an existing data
	// directory, it must be 0, or the number with which the cluster was created. Once shards were added or removed, any
	// number is accepted.
	Shards int
	// Replicas is the number of replicas of each shard in a new cluster; default: 3, or the
	// number of nodes if that is less.
	Replicas int

	// TLSDir is a directory with ca.crt, tls.crt and tls.key, which turn on TLS on all ports. The files are read again when
	// they change. ClusterKeyFile can be set instead: it has a secret that all nodes share, and with which each node makes
	// its own certificates. Insecure turns off the warnings of a node that serves everybody who reaches it.
	TLSDir, ClusterKeyFile string
	Insecure               bool
	// CertificateHosts are additional names and addresses for the certificate that a node makes itself with ClusterKeyFile.
	// Clients other than kvd's require that the certificate has the host that they call.
	CertificateHosts []string
	// AllowedHosts are additional host names with which proxies and programs may call the ports for HTTP, etcd and Consul.
	// On loopback, these ports only answer requests for names of the node and of its machine. Web pages of other hosts
	// cannot write.
	AllowedHosts []string
	// AdminSocket is the path of a Unix socket; default: none. Whoever can open the socket may change users and rights.
	AdminSocket string
	// AuditLog is the file of the audit log; default: none. AuditLevel says which calls get a line.
	AuditLog, AuditLevel string
	// SlowCall is how long a call may take before the node logs which steps took the time.
	SlowCall time.Duration

	// Web returns the handler for /v1/ and /ui/ on the HTTP port, such as that of package server/gateway/web; nil: the
	// port does not serve these paths. The node calls Web before it opens its data, and passes calls of /v1/ to the
	// handler only when the data is open.
	Web func(n *Node) http.Handler
	// HTTPKeys lets other machines use the keys at /v1/ even while no rights protect them.
	HTTPKeys bool

	// LogStore is the kind of the Raft logs: "node" is one log for all shards of the node,
	// "boltdb" is a file for each shard. Default: the kind in the data directory, or "node" for
	// a new one.
	LogStore raftlog.Kind
	// Timing has the time limits of the Raft groups.
	Timing shard.Timing
	// Retention bounds the history, and what a shard keeps for retries and for followers that
	// were away.
	Retention shard.Retention
	// MaxMemory is the node's memory limit in bytes, from which the budgets for clients, writes and caches are derived;
	// default: what GOMEMLIMIT, the container and the host allow the process. Set it if the process has several nodes or
	// other uses for its memory. See also Node.HeapLimit.
	MaxMemory int64
	// MemtableBytes bounds the writes of a shard that are applied in memory, but not in its data file yet.
	// UncheckpointedBytes is the same limit for all shards together.
	MemtableBytes, UncheckpointedBytes int64
	// UncheckpointedDefault replaces DefaultUncheckpointedBytes as the default of UncheckpointedBytes, for programs that
	// know how much memory the node may use. On a small disk, the default is lower.
	UncheckpointedDefault int64
	// DrainTimeout bounds how long Close waits for calls in flight.
	DrainTimeout time.Duration
	// Version of the program, as operators see it.
	Version string
	// Settings are what the user has set, by the names of the flags. The HTTP port shows them, so
	// they have no secrets.
	Settings map[string]string

	// Listen opens listeners, with the network "unix" for AdminSocket; default: like net.Listen.
	Listen func(network, addr string) (net.Listener, error)
	// Dial connects to peers over TCP; default: net.Dialer.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
	// WallClock returns the time of day, which may be wrong; default: time.Now.
	WallClock func() time.Time
	// FS is the file layer; default: vfs.OS.
	FS vfs.FS
	// OnTxnStep is for tests; see shard.Config.
	OnTxnStep func(step shard.TxnStep)
	// Logger; default: none.
	Logger *slog.Logger
	// Registry takes the node's metrics, which the HTTP port serves at /metrics; default: a new
	// one. Two nodes cannot share one.
	Registry *prometheus.Registry
}

// ConfigError reports a wrong setting. Field is the name of its flag without the dashes.
type ConfigError struct {
	Field string
	Msg   string
}

func (e *ConfigError) Error() string { return "--" + e.Field + ": " + e.Msg }

// configErrorf returns a *ConfigError.
func configErrorf(field, format string, args ...any) error {
	return &ConfigError{Field: field, Msg: fmt.Sprintf(format, args...)}
}

// zoneRE matches zones that fit into a column of a table.
var zoneRE = regexp.MustCompile(`^[\pL\pM\pN\pP]{0,63}$`)

// withDefaults sets the defaults, except for Shards, and for the addresses to advertise, which are only known once the ports
// are open.
func (c Config) withDefaults() Config {
	c.Name = cmp.Or(c.Name, DefaultName)
	c.DataDir = cmp.Or(c.DataDir, DefaultDataDir)
	c.ListenClient = cmp.Or(c.ListenClient, DefaultListenClient)
	c.ListenPeer = cmp.Or(c.ListenPeer, DefaultListenPeer)
	c.ListenHTTP = cmp.Or(c.ListenHTTP, DefaultListenHTTP)
	c.DrainTimeout = cmp.Or(c.DrainTimeout, DefaultDrainTimeout)
	c.SlowCall = cmp.Or(c.SlowCall, DefaultSlowCall)
	c.Version = cmp.Or(c.Version, "devel")
	if c.AdvertisePeer == "" {
		c.AdvertisePeer = c.InitialCluster[c.Name]
	}
	if c.Listen == nil {
		c.Listen = openListener
	}
	shared := c.shardConfig().WithDefaults()
	c.Replicas, c.FS, c.Dial, c.WallClock, c.Logger = shared.Replicas, shared.FS, shared.Dial, shared.WallClock, shared.Logger
	if c.Registry == nil {
		c.Registry = prometheus.NewRegistry()
	}
	return c
}

// shardConfig returns the settings for package shard. They have the same names there, except for Node and Dir. Package shard
// sets the defaults of those that are 0.
func (c Config) shardConfig() shard.Config {
	out := shard.Config{
		Node: c.Name, Dir: c.DataDir, FS: c.FS, Dial: c.Dial, WallClock: c.WallClock,
		AdvertiseClient: c.AdvertiseClient, AdvertisePeer: c.AdvertisePeer, AdvertiseHTTP: c.AdvertiseHTTP, AdvertiseEtcd: c.AdvertiseEtcd,
		Zone: c.Zone, Version: c.Version, InitialCluster: c.InitialCluster, Shards: c.Shards, Replicas: c.Replicas,
		LogStore: c.LogStore, Timing: c.Timing, Retention: c.Retention,
		MemtableBytes: c.MemtableBytes, UncheckpointedBytes: c.UncheckpointedBytes, DefaultUncheckpointedBytes: c.UncheckpointedDefault,
		LogCacheBytes: c.memoryPlan().LogCache, OnTxnStep: c.OnTxnStep, Logger: c.Logger,
	}
	if c.Registry != nil { // a nil pointer in an interface is not nil, so package shard would not replace it by a default
		out.Registry = c.Registry
	}
	return out
}

// Validate returns an error that joins a *ConfigError for each mistake. Its message names the
// flag and how to correct it.
func (c Config) Validate() error {
	peerPort := c.validatePeerPort()
	c = c.withDefaults()
	return errors.Join(peerPort, c.validateNode(), c.validateAddresses(), c.validateEtcd(), c.validateConsul(),
		c.validateZooKeeper(), c.validateCluster(), c.validateAdminSocket(), c.validateAllowedHosts())
}

func (c Config) validateNode() error {
	var errs []error
	if !shard.NodeName.MatchString(c.Name) {
		errs = append(errs, configErrorf("name", "%q is not a node name: use 1 to 63 letters, digits, '.', '_' or '-'", c.Name))
	}
	if !zoneRE.MatchString(c.Zone) {
		errs = append(errs, configErrorf("zone", "%q is not a zone: use up to 63 letters, digits and punctuation marks, without spaces", c.Zone))
	}
	if c.Shards < 0 || c.Shards > MaxShards {
		errs = append(errs, configErrorf("shards", "%d is out of range: use 1 to %d", c.Shards, MaxShards))
	}
	if c.LogStore != "" && !slices.Contains(raftlog.Kinds, c.LogStore) {
		errs = append(errs, configErrorf("log-store", "there is no %q: use one of %q", c.LogStore, raftlog.Kinds))
	}
	if c.MaxMemory < 0 {
		errs = append(errs, configErrorf("max-memory", "%d is negative", c.MaxMemory))
	}
	if c.MemtableBytes < 0 {
		errs = append(errs, configErrorf("memtable-bytes", "%d is negative", c.MemtableBytes))
	}
	if c.UncheckpointedBytes < 0 {
		errs = append(errs, configErrorf("uncheckpointed-bytes", "%d is negative", c.UncheckpointedBytes))
	}
	if c.DrainTimeout < 0 {
		errs = append(errs, configErrorf("drain-timeout", "%s is negative", c.DrainTimeout))
	}
	if c.SlowCall < 0 {
		errs = append(errs, configErrorf("slow-call", "%s is negative", c.SlowCall))
	}
	if _, err := audit.ParseLevel(c.AuditLevel); err != nil {
		errs = append(errs, configErrorf("audit-level", "%v", err))
	}
	if c.TLSDir != "" && c.ClusterKeyFile != "" {
		errs = append(errs, configErrorf("cluster-key-file", "the node has certificates by --tls-dir: leave one of them out"))
	}
	return errors.Join(errs...)
}

func (c Config) validateAddresses() error {
	var errs []error
	listens := map[string]string{}
	ports := []struct{ field, addr, advertise string }{
		{"listen-client", c.ListenClient, c.AdvertiseClient},
		{"listen-peer", c.ListenPeer, c.AdvertisePeer},
		{"listen-http", c.ListenHTTP, c.AdvertiseHTTP},
	}
	for _, l := range c.gatewayAddrs() {
		ports = append(ports, struct{ field, addr, advertise string }{l.flag(), l.addr, c.etcdAdvertiseAddr(l)})
	}
	for _, l := range ports {
		host, port, err := net.SplitHostPort(l.addr)
		if err != nil {
			errs = append(errs, configErrorf(l.field, "%q is not HOST:PORT", l.addr))
			continue
		}
		if other, taken := listens[l.addr]; taken && port != "0" {
			errs = append(errs, configErrorf(l.field, "%s is the address of --%s already: give each its own port", l.addr, other))
		}
		listens[l.addr] = l.field
		if l.advertise == "" && l.field != "listen-http" && l.field != "listen-consul" && l.field != "listen-zookeeper" && isAnyHost(host) {
			errs = append(errs, configErrorf(l.field, "%s listens on every interface: say with --%s at which address others reach it",
				l.addr, strings.Replace(l.field, "listen", "advertise", 1)))
		}
	}
	advertised := []struct{ field, addr string }{
		{"advertise-client", c.AdvertiseClient},
		{"advertise-peer", c.AdvertisePeer},
		{"advertise-http", c.AdvertiseHTTP},
	}
	for _, a := range parseAddrs(etcdAPI, c.AdvertiseEtcd) {
		advertised = append(advertised, struct{ field, addr string }{"advertise-etcd", a.addr})
	}
	for _, a := range advertised {
		if a.addr == "" {
			continue
		}
		host, port, err := net.SplitHostPort(a.addr)
		if err != nil || port == "0" || isAnyHost(host) {
			errs = append(errs, configErrorf(a.field, "%q is not a HOST:PORT that others can connect to", a.addr))
		}
	}
	return errors.Join(errs...)
}

// allowedHostsFlag is the setting for Config.AllowedHosts.
const allowedHostsFlag = "allowed-hosts"

func (c Config) validateAllowedHosts() error {
	for _, host := range c.AllowedHosts {
		if err := ca.CheckHost(host); err != nil {
			return configErrorf(allowedHostsFlag, "%v", err)
		}
		if strings.HasPrefix(host, "*") {
			return configErrorf(allowedHostsFlag, "%q stands for many hosts: name each", host)
		}
	}
	return nil
}

// isAnyHost reports whether a host stands for all interfaces.
func isAnyHost(host string) bool {
	if host == "" {
		return true
	}
	ip := net.ParseIP(host)
	return ip != nil && ip.IsUnspecified()
}

func (c Config) validateCluster() error {
	nodes := len(c.InitialCluster)
	if nodes == 0 {
		if c.Replicas != 1 {
			return configErrorf("replicas", "%d replicas need as many nodes: name them with --initial-cluster", c.Replicas)
		}
		return nil
	}
	var errs []error
	own, listed := c.InitialCluster[c.Name]
	addrs := map[string]string{}
	for _, name := range slices.Sorted(maps.Keys(c.InitialCluster)) {
		addr := c.InitialCluster[name]
		if !shard.NodeName.MatchString(name) {
			errs = append(errs, configErrorf("initial-cluster", "%q is not a node name", name))
		}
		host, port, err := net.SplitHostPort(addr)
		if err != nil || port == "0" || isAnyHost(host) {
			errs = append(errs, configErrorf("initial-cluster", "%s=%s: the address is not a HOST:PORT that others can connect to", name, addr))
		}
		if other, taken := addrs[addr]; taken {
			errs = append(errs, configErrorf("initial-cluster", "%s and %s have the same address %s", other, name, addr))
		}
		addrs[addr] = name
	}
	if other := addrs[cmp.Or(c.AdvertisePeer, c.ListenPeer)]; other != "" && !listed {
		errs = append(errs,
			configErrorf("initial-cluster", "it has the address of this node, %s, under the name %s: correct --name, or give %s=HOST:PEERPORT another one",
				c.Name, other, c.Name))
	}
	// a node that is not listed joins a cluster, which has its own number of replicas
	if listed && (c.Replicas < 1 || c.Replicas > nodes) {
		errs = append(errs, configErrorf("replicas", "%d replicas do not fit on the %d nodes of --initial-cluster", c.Replicas, nodes))
	}
	if listed && own != c.AdvertisePeer {
		errs = append(errs, configErrorf("advertise-peer", "%s contradicts %s=%s in --initial-cluster", c.AdvertisePeer, c.Name, own))
	}
	return errors.Join(errs...)
}

// validatePeerPort refuses an --initial-cluster in which this node has another port than the one on which it listens. With
// --advertise-peer that is allowed, because the port may be mapped. It needs the config without defaults.
func (c Config) validatePeerPort() error {
	own := c.InitialCluster[cmp.Or(c.Name, DefaultName)]
	if own == "" || c.AdvertisePeer != "" {
		return nil
	}
	ownPort, port := portOf(own), portOf(cmp.Or(c.ListenPeer, DefaultListenPeer))
	if ownPort == "" || port == "" || ownPort == port {
		return nil // malformed addresses are reported elsewhere
	}
	if c.hasData() {
		return configErrorf("initial-cluster", "%s=%s is not where this node listens, port %s: correct that, or leave --initial-cluster out, as %s exists already",
			cmp.Or(c.Name, DefaultName), own, port, cmp.Or(c.DataDir, DefaultDataDir))
	}
	return configErrorf("listen-peer", "port %s is not the port of %s=%s in --initial-cluster: correct one, or add --advertise-peer %s if the port is mapped",
		port, cmp.Or(c.Name, DefaultName), own, own)
}

// portOf returns the port of an address, or an empty string.
func portOf(addr string) string {
	_, port, err := net.SplitHostPort(addr)
	if err != nil {
		return ""
	}
	return port
}
