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

	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/server/audit"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/store/vfs"
)

// Default values for Config.
const (
	DefaultName         = "n1"
	DefaultDataDir      = "kvd-data"
	DefaultListenClient = "127.0.0.1:7400"
	DefaultListenPeer   = "127.0.0.1:7401"
	DefaultListenHTTP   = "127.0.0.1:7402"
	DefaultAdminSocket  = "admin.sock" // in the data directory; only 'kvd' applies this default
	DefaultShards       = 4            // of "kvd dev" and package kvdtest, so that applications are tested with cross-shard transactions
	DefaultReplicas     = shard.DefaultReplicas
	DefaultDrainTimeout = 5 * time.Second
	DefaultSlowCall     = time.Second

	DefaultMemtableBytes       = store.DefaultMemtableBytes
	DefaultUncheckpointedBytes = store.DefaultNodeBytes
	// MaxShards is the maximum number of shards in a new cluster.
	MaxShards = shard.MaxShards
)

// Config configures a node. Fields left at their zero value take their defaults.
type Config struct {
	// Name identifies the node within its cluster.
	Name string
	// DataDir is the node's data directory. It must not be shared with another node.
	DataDir string

	// Addresses to listen on.
	ListenClient, ListenPeer, ListenHTTP string
	// Addresses advertised to clients, peers and operators. They default to the listen addresses.
	AdvertiseClient, AdvertisePeer, AdvertiseHTTP string
	// ListenEtcd is an optional comma-separated list of addresses for etcd clients: HOST:PORT for the default keyspace, or
	// HOST:PORT=NAME for a named one. Package server/gateway/etcd serves these ports; see Node.EtcdPorts. AdvertiseEtcd
	// lists the addresses advertised to those clients, in the same format.
	ListenEtcd, AdvertiseEtcd string
	// ListenConsul is an optional address for Consul clients: HOST:PORT, or HOST:PORT=DATACENTER for a datacenter other
	// than dc1. Package server/gateway/consul serves this port; see Node.ConsulPort.
	ListenConsul string
	// ListenConsulDNS is an optional address for Consul service DNS, over UDP and TCP.
	ListenConsulDNS string
	// ConsulChecks is a comma-separated list of networks that Consul health checks may connect to, or "off"; see package
	// server/gateway/consul.
	ConsulChecks string
	// ListenZooKeeper is an optional address for ZooKeeper clients: HOST:PORT for the default tree, or HOST:PORT=NAME for
	// a named one. Package server/gateway/zookeeper serves this port; see Node.ZooKeeperPort.
	ListenZooKeeper string
	// ZooKeeperMemory limits the memory used by a ZooKeeper tree. Package server/gateway/zookeeper defines the default.
	ZooKeeperMemory int64
	// ZooKeeperMinSessionTimeout and ZooKeeperMaxSessionTimeout bound the timeout of new ZooKeeper sessions; defaults: as in
	// package server/gateway/zookeeper.
	ZooKeeperMinSessionTimeout, ZooKeeperMaxSessionTimeout time.Duration
	// Zone is the node's failure domain, such as a rack or data center. A shard's replicas are spread across zones.
	Zone string

	// InitialCluster maps node names to peer addresses for bootstrapping a cluster. The default is a single-node cluster.
	// A new node also uses these addresses to discover and join an existing cluster; a node that is not listed always
	// joins. After the first start, the node uses the cluster map on disk.
	InitialCluster map[string]string
	// Shards is the number of shards in a new cluster. By default, it has one, or one per node if there are more nodes
	// than replicas, and adds more when they would help. For an existing data directory, Shards must be 0 or the number the
	// cluster was created with, unless shards have since been added or removed.
	Shards int
	// Replicas is the replication factor of a new cluster. It defaults to 3, capped at the number of nodes.
	Replicas int

	// TLSDir enables TLS on all ports. The directory must contain ca.crt, tls.crt and tls.key, which are reloaded when
	// they change.
	TLSDir string
	// ClusterKeyFile is an alternative to TLSDir. It holds a shared secret from which each node issues its own certificates.
	ClusterKeyFile string
	// Insecure allows a node that other hosts can reach to start without TLS or authentication. It is needed at every start.
	Insecure bool
	// CertificateHosts lists additional names and addresses for the certificate issued from ClusterKeyFile. Third-party
	// clients require the certificate to match the host they connect to.
	CertificateHosts []string
	// AllowedHosts lists additional host names that proxies and applications may use for the HTTP, etcd and Consul ports.
	// On loopback, these ports otherwise accept only the names of the node and its host. Cross-origin writes are rejected.
	AllowedHosts []string
	// InitialUsers is the path of a YAML file with users and roles. A cluster that is bootstrapped with it requires
	// authentication from the start, and the node does not start in a cluster that does not. Unless Insecure is set, the
	// default is the file that 'kvctl cert create-key --users' has written next to ClusterKeyFile, if any.
	// AwaitRestore also keeps a new cluster closed until 'kvctl backup restore --initial' has completed.
	InitialUsers string
	AwaitRestore bool
	// AdminSocket is the path of an optional Unix socket. Anyone who can open it can change users and permissions.
	AdminSocket string
	// AuditLog is the path of the optional audit log.
	AuditLog string
	// AuditLevel selects which requests are logged.
	AuditLevel string
	// SlowCall is the latency above which a request is logged with a breakdown of its timing.
	SlowCall time.Duration

	// Web returns the handler for /v1/ and /ui/ on the HTTP port, such as the one in package server/gateway/web. If nil,
	// these paths are not served. The node calls Web before loading its data, but routes /v1/ requests to the handler only
	// once the data is loaded.
	Web func(n *Node) http.Handler
	// ReadinessCheck is an optional condition for /readyz and the gRPC health service, in addition to Node.Ready.
	ReadinessCheck func() error
	// HTTPKeys allows remote hosts to access keys at /v1/ even while authentication is disabled.
	HTTPKeys bool
	// NoRelay stops the node from relaying client connections to other nodes, and from accepting relayed ones.
	NoRelay bool

	// LogStore selects the Raft log store: "node" for one log shared by all shards, or "boltdb" for one file per shard. It
	// defaults to the store found in the data directory, or to "node" for a new directory.
	LogStore raftlog.Kind
	// Timing holds the Raft timeouts.
	Timing shard.Timing
	// Retention limits how much a shard retains: MVCC history, deduplication records, and log entries for lagging
	// followers.
	Retention shard.Retention
	// ScrubInterval is how often the node verifies its data files and Raft log in the background. The replicas of each shard are
	// compared every 24 intervals. The default is one hour.
	ScrubInterval time.Duration
	// VerifyAtStartBytes is the total size of the data files that the node verifies before it opens them. It verifies the
	// others in the background. The default is 64 MiB, and a negative value means none.
	VerifyAtStartBytes int64
	// BootstrapLevel, if not nil, limits the feature level of a new cluster until its upgrade is finished.
	//
	// Experimental: intended for tests of upgrades. It may change or be removed in any release.
	BootstrapLevel *uint32
	// MaxMemory is the node's memory limit in bytes, from which the budgets for clients, writes and caches are derived;
	// default: what GOMEMLIMIT, the container and the host allow the process. Set it if the process has several nodes or
	// other uses for its memory. See also Node.HeapLimit.
	MaxMemory int64
	// MemtableBytes limits the writes that a shard has applied in memory but not yet checkpointed to its data file.
	// UncheckpointedBytes limits the total across all shards. If MemtableBytes is 0, a shard whose writes are scattered over
	// a large file may exceed DefaultMemtableBytes, up to its share of the total.
	MemtableBytes, UncheckpointedBytes int64
	// UncheckpointedDefault overrides DefaultUncheckpointedBytes as the default for UncheckpointedBytes, for applications
	// that know the node's memory limit. The default is reduced on small disks.
	UncheckpointedDefault int64
	// DrainTimeout limits how long Close waits for in-flight requests.
	DrainTimeout time.Duration
	// Version is the version reported to operators. It defaults to [Version].
	Version string
	// Settings holds the user's explicit settings, keyed by flag name. They are exposed on the HTTP port and must not
	// contain secrets.
	Settings map[string]string

	// Listen opens listeners, with the network "unix" for AdminSocket; default: like net.Listen.
	Listen func(network, addr string) (net.Listener, error)
	// Dial connects to peers over TCP; default: net.Dialer, with the last known addresses if DNS is slow or fails.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
	// WallClock returns the wall-clock time, which need not be accurate; default: time.Now.
	WallClock func() time.Time
	// FS is the file system; default: vfs.OS.
	FS vfs.FS
	// OnTxnStep and BeforeApply are for tests; see shard.Config.
	OnTxnStep   func(step shard.TxnStep)
	BeforeApply func(shard uint32, entries int)
	// Logger receives the node's log messages. If nil, they are discarded.
	Logger *slog.Logger
	// Registry collects the node's metrics, which are served at /metrics on the HTTP port. If nil, a new registry is
	// created. It must not be shared with another node.
	Registry *prometheus.Registry
}

// ConfigError reports an invalid setting. Field is the flag name without the leading dashes.
type ConfigError struct {
	Field string
	Msg   string
}

func (e *ConfigError) Error() string { return "--" + e.Field + ": " + e.Msg }

// configErrorf returns a *ConfigError.
func configErrorf(field, format string, args ...any) error {
	return &ConfigError{Field: field, Msg: fmt.Sprintf(format, args...)}
}

// zoneRE matches valid zone names, which must be printable in a table column.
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
	c.Version = cmp.Or(c.Version, Version)

	if c.AdvertisePeer == "" {
		c.AdvertisePeer = c.InitialCluster[c.Name]
	}
	if c.Listen == nil {
		c.Listen = Listen
	}

	shared := c.shardConfig().WithDefaults()
	c.Replicas = shared.Replicas
	c.FS = shared.FS
	c.Dial = shared.Dial
	c.WallClock = shared.WallClock
	c.Logger = shared.Logger
	if c.Registry == nil {
		c.Registry = prometheus.NewRegistry()
	}
	return c
}

// shardConfig returns the settings for package shard, which applies its own defaults to zero values.
func (c Config) shardConfig() shard.Config {
	out := shard.Config{
		Node:                       c.Name,
		Dir:                        c.DataDir,
		FS:                         c.FS,
		Dial:                       c.Dial,
		WallClock:                  c.WallClock,
		AdvertiseClient:            c.AdvertiseClient,
		AdvertisePeer:              c.AdvertisePeer,
		AdvertiseHTTP:              c.AdvertiseHTTP,
		AdvertiseEtcd:              c.AdvertiseEtcd,
		Zone:                       c.Zone,
		Version:                    c.Version,
		InitialCluster:             c.InitialCluster,
		Shards:                     c.Shards,
		Replicas:                   c.Replicas,
		LogStore:                   c.LogStore,
		Timing:                     c.Timing,
		Retention:                  c.Retention,
		ScrubInterval:              c.ScrubInterval,
		VerifyAtStartBytes:         c.VerifyAtStartBytes,
		BootstrapLevel:             c.BootstrapLevel,
		MemtableBytes:              c.MemtableBytes,
		UncheckpointedBytes:        c.UncheckpointedBytes,
		DefaultUncheckpointedBytes: c.UncheckpointedDefault,
		LogCacheBytes:              c.memoryPlan().LogCache,
		OnTxnStep:                  c.OnTxnStep,
		BeforeApply:                c.BeforeApply,
		Logger:                     c.Logger,
	}

	// A nil pointer in an interface is not nil, so package shard would not replace it with a default.
	if c.Registry != nil {
		out.Registry = c.Registry
	}
	return out
}

// Validate checks the configuration. The returned error joins one *ConfigError per invalid setting, each naming the
// flag and how to fix it.
func (c Config) Validate() error {
	peerPortErr := c.validatePeerPort()
	c = c.withDefaults()
	return errors.Join(
		peerPortErr,
		c.validateNode(),
		c.validateAddresses(),
		c.validateEtcd(),
		c.validateConsul(),
		c.validateZooKeeper(),
		c.validateCluster(),
		c.validateAdminSocket(),
		c.validateAllowedHosts(),
	)
}

func (c Config) validateNode() error {
	var errs []error
	if !shard.NodeName.MatchString(c.Name) {
		errs = append(errs, configErrorf("name", "invalid node name %q: use 1 to 63 letters, digits, '.', '_' or '-'", c.Name))
	}
	if !zoneRE.MatchString(c.Zone) {
		errs = append(errs, configErrorf("zone",
			"invalid zone %q: use up to 63 letters, digits and punctuation marks, without spaces", c.Zone))
	}
	if c.Shards < 0 || c.Shards > MaxShards {
		errs = append(errs, configErrorf("shards", "%d is out of range: use 1 to %d", c.Shards, MaxShards))
	}
	if c.LogStore != "" && !slices.Contains(raftlog.Kinds, c.LogStore) {
		errs = append(errs, configErrorf("log-store", "unknown log store %q: use one of %q", c.LogStore, raftlog.Kinds))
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
	if c.ScrubInterval != 0 && c.ScrubInterval < shard.MinScrubInterval {
		errs = append(errs, configErrorf("scrub-interval", "%s is too short: the minimum is %s", c.ScrubInterval, shard.MinScrubInterval))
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
	if c.AuditLevel != "" && c.AuditLog == "" {
		errs = append(errs, configErrorf("audit-level", "requires --audit-log: name the file to write to"))
	}
	if c.TLSDir != "" && c.ClusterKeyFile != "" {
		errs = append(errs, configErrorf("cluster-key-file", "cannot be combined with --tls-dir: use one or the other"))
	}
	return errors.Join(errs...)
}

func (c Config) validateAddresses() error {
	var errs []error
	flagByAddr := map[string]string{}
	type listenFlag struct{ field, addr, advertise string }
	ports := []listenFlag{
		{"listen-client", c.ListenClient, c.AdvertiseClient},
		{"listen-peer", c.ListenPeer, c.AdvertisePeer},
		{"listen-http", c.ListenHTTP, c.AdvertiseHTTP},
	}
	for _, l := range c.gatewayAddrs() {
		ports = append(ports, listenFlag{l.flag(), l.addr, c.etcdAdvertiseAddr(l)})
	}

	for _, l := range ports {
		host, port, err := net.SplitHostPort(l.addr)
		if err != nil {
			errs = append(errs, configErrorf(l.field, "%q is not HOST:PORT", l.addr))
			continue
		}
		if other, taken := flagByAddr[l.addr]; taken && port != "0" {
			errs = append(errs, configErrorf(l.field, "%s is already used by --%s: give each its own port", l.addr, other))
		}
		flagByAddr[l.addr] = l.field

		mustAdvertise := l.field != "listen-http" && l.field != "listen-consul" && l.field != "listen-zookeeper"
		if mustAdvertise && l.advertise == "" && isAnyHost(host) {
			errs = append(errs, configErrorf(l.field, "%s listens on all interfaces: set --%s to an address that other hosts can reach",
				l.addr, strings.Replace(l.field, "listen", "advertise", 1)))
		}
	}

	advertised := []addrFlag{
		{"advertise-client", c.AdvertiseClient},
		{"advertise-peer", c.AdvertisePeer},
		{"advertise-http", c.AdvertiseHTTP},
	}
	for _, a := range parseAddrs(etcdAPI, c.AdvertiseEtcd) {
		advertised = append(advertised, addrFlag{"advertise-etcd", a.addr})
	}

	for _, a := range advertised {
		if a.addr != "" && !isDialable(a.addr) {
			errs = append(errs, configErrorf(a.field, "%q is not a HOST:PORT that others can connect to", a.addr))
		}
	}
	return errors.Join(errs...)
}

// addrFlag is an address and the name of the flag that sets it.
type addrFlag struct{ field, addr string }

// isDialable reports whether addr names a specific host and port.
func isDialable(addr string) bool {
	host, port, err := net.SplitHostPort(addr)
	return err == nil && port != "0" && !isAnyHost(host)
}

// allowedHostsFlag is the setting for Config.AllowedHosts.
const allowedHostsFlag = "allowed-hosts"

func (c Config) validateAllowedHosts() error {
	for _, host := range c.AllowedHosts {
		if err := ca.CheckHost(host); err != nil {
			return configErrorf(allowedHostsFlag, "%v", err)
		}
		if strings.HasPrefix(host, "*") {
			return configErrorf(allowedHostsFlag, "wildcards such as %q are not supported: list each host", host)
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
			return configErrorf("replicas", "%d replicas require as many nodes: list them in --initial-cluster", c.Replicas)
		}
		return nil
	}

	var errs []error
	listedAddr, listed := c.InitialCluster[c.Name]
	nameByAddr := map[string]string{}
	for _, name := range slices.Sorted(maps.Keys(c.InitialCluster)) {
		addr := c.InitialCluster[name]
		if !shard.NodeName.MatchString(name) {
			errs = append(errs, configErrorf("initial-cluster", "invalid node name %q", name))
		}
		if !isDialable(addr) {
			errs = append(errs, configErrorf("initial-cluster",
				"%s=%s: the address is not a HOST:PORT that others can connect to", name, addr))
		}
		if other, taken := nameByAddr[addr]; taken {
			errs = append(errs, configErrorf("initial-cluster", "%s and %s have the same address %s", other, name, addr))
		}
		nameByAddr[addr] = name
	}

	peerAddr := cmp.Or(c.AdvertisePeer, c.ListenPeer)
	if other := nameByAddr[peerAddr]; other != "" && !listed {
		errs = append(errs, configErrorf("initial-cluster",
			"this node's address, %s, is listed under the name %s: fix --name, or use a different address for %s=HOST:PEERPORT",
			peerAddr, other, c.Name))
	}

	// A node that is not listed joins a cluster, which has its own number of replicas.
	replicasFit := c.Replicas >= 1 && c.Replicas <= nodes
	if listed && !replicasFit {
		errs = append(errs, configErrorf("replicas", "%d replicas do not fit on the %d nodes of --initial-cluster", c.Replicas, nodes))
	}
	if listed && listedAddr != c.AdvertisePeer {
		errs = append(errs, configErrorf("advertise-peer",
			"%s conflicts with %s=%s in --initial-cluster", c.AdvertisePeer, c.Name, listedAddr))
	}
	return errors.Join(errs...)
}

// validatePeerPort rejects an --initial-cluster that lists this node with a different port than it listens on. With
// --advertise-peer that is allowed, because the port may be mapped. It needs the config without defaults.
func (c Config) validatePeerPort() error {
	name := cmp.Or(c.Name, DefaultName)
	listedAddr := c.InitialCluster[name]
	if listedAddr == "" || c.AdvertisePeer != "" {
		return nil
	}

	listedPort := portOf(listedAddr)
	port := portOf(cmp.Or(c.ListenPeer, DefaultListenPeer))
	if listedPort == "" || port == "" || listedPort == port {
		return nil // malformed addresses are reported elsewhere
	}

	if c.hasData() {
		return configErrorf("initial-cluster",
			"%s=%s does not match this node's peer port %s: fix the entry, or omit --initial-cluster, since %s already exists",
			name, listedAddr, port, cmp.Or(c.DataDir, DefaultDataDir))
	}
	return configErrorf("listen-peer",
		"port %s does not match %s=%s in --initial-cluster: fix one of them, or add --advertise-peer %s if the port is mapped",
		port, name, listedAddr, listedAddr)
}

// portOf returns the port of an address, or an empty string.
func portOf(addr string) string {
	_, port, err := net.SplitHostPort(addr)
	if err != nil {
		return ""
	}
	return port
}
