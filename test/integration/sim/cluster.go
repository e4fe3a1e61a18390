package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/fixedslots"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/shrink"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/test/harness/disk"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/operator"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// Ports of each node.
const (
	ClientPort    = "7400"
	PeerPort      = "7401"
	HTTPPort      = "7402"
	AdminPort     = "7403" // instead of a Unix socket, which would need real time
	EtcdPort      = "7404"
	ConsulPort    = "7405"
	ZooKeeperPort = "7406"
)

// closeTimeout limits the orderly stop of a node, in virtual time.
const closeTimeout = time.Minute

// defaultDiskBytes keeps the free space of the host from influencing a test.
const defaultDiskBytes = 16 << 30

// bubbleClockOffset is added to the clock of a bubble, which starts in the year 2000, because revisions can only
// express times since 2020.
const bubbleClockOffset = 26 * 365 * 24 * time.Hour

// Config describes a cluster. The zero value has three nodes and two shards.
type Config struct {
	Nodes, Shards int
	// DefaultShards starts the nodes without a number of shards, and Shards is ignored.
	DefaultShards bool
	// Gathers lets the planner gather contended slots, even after a call of FixSlots.
	Gathers bool
	// Zones has the zone of each node, by name.
	Zones map[string]string
	// Joiners is how many of the nodes do not bootstrap the cluster. They are the last ones, and join when the test
	// calls StartNode.
	Joiners int
	// HideJoiners keeps them out of GatewayNodes, whose clients would see an outage until they have joined.
	HideJoiners bool
	Dir         string // holds data and logs; default: a temporary directory
	// Disks has a disk for the data of each node, by name. If it is nil, the data is in Dir.
	Disks map[string]*disk.Disk
	// DiskSizes simulates disks of these sizes, by node. By default, nodes see an empty disk of defaultDiskBytes.
	DiskSizes map[string]int64
	PrintLogs bool          // print the nodes' logs, instead of writing them to Dir
	Latency   time.Duration // applies to all links
	// Traffic records all network writes. It may be nil.
	Traffic *memnet.Traffic
	// SyncDelay is how long each sync of a node's log takes. It has no effect on raftlog.Bolt.
	SyncDelay time.Duration
	// LoseUnsyncedWrites makes a crash during a delayed sync lose that write.
	LoseUnsyncedWrites bool
	// ConfigureNode and ConfigureClient change the final settings. Both may be nil.
	ConfigureNode   func(*server.Config)
	ConfigureClient func(host string, cfg *client.Config)
	// OnStart is called after a node has started, and OnStop before it stops or crashes. Both may be nil.
	OnStart func(*server.Node)
	OnStop  func(name string)
	// Timing of the shards; default: shard.DefaultTiming.
	Timing shard.Timing
	// Retention applies to all shards. It defaults as in package server.
	Retention shard.Retention
	// Rand makes the random decisions of power cuts.
	Rand *rand.Rand
	// OnTxnStep is called at each step of a cross-shard transaction, a membership change or a slot move.
	OnTxnStep func(node string, step shard.TxnStep)
	// MemtableBytes is how much data a shard applies before it writes a checkpoint.
	MemtableBytes int64
	// SameDate advances the bubble's clock to the date of the nodes. Otherwise the clocks of clients are decades behind.
	SameDate bool
	// ShrinkLimits lowers the fixed limits of the nodes.
	ShrinkLimits shrink.Divisor
	// ScrubInterval and VerifyAtStartBytes are passed to server.Config.
	ScrubInterval      time.Duration
	VerifyAtStartBytes int64
	// BootstrapLevel is the cluster's feature level until a client finishes the upgrade. The default is the newest.
	// Below level.Oldest, the nodes report that level, so the cluster does not migrate.
	BootstrapLevel *uint32
	// MaxMemory is the memory limit of each node. It defaults to 4 GiB, whatever the host has, so that a seed always
	// gets the same memory budget.
	MaxMemory int64
	// SlowCall is how long a call may take before the node logs it.
	SlowCall time.Duration
	// LogStore selects the Raft log implementation. It defaults as in package server.
	LogStore raftlog.Kind
	// Etcd, Consul and ZooKeeper start that gateway on each node. The HTTP API is always served.
	Etcd, Consul, ZooKeeper bool
	// AdvertiseClient has the advertised client addresses that differ from the real ones, by node.
	AdvertiseClient map[string]string
	// ExternalClientPorts keeps nodes from connecting to each other's client ports.
	ExternalClientPorts bool
	// ClusterKeyFile makes the nodes use TLS, and so do the clients of Connect.
	ClusterKeyFile string
	// InitialUsers and AwaitRestore are passed to server.Config.
	InitialUsers string
	AwaitRestore bool
	// ClockAhead is how far a node's wall clock is ahead, by name.
	ClockAhead map[string]time.Duration
}

// Cluster is a group of nodes in one bubble. KV, Put, Get and Disk may be called from any goroutine, and the other methods
// only from the goroutine of the test.
type Cluster struct {
	// Token is the default token for Connect, and the token for ConnectEtcd.
	Token string

	t            testing.TB
	cfg          Config
	Net          *memnet.Network
	peers        map[string]string // peer addresses of all nodes, by name
	initialPeers map[string]string // the same, without Config.Joiners
	// peersAfterWipe has the peers that a node is started with after it lost its data. The initial peers may no longer
	// exist by then.
	peersAfterWipe map[string]map[string]string
	nodes          map[string]*server.Node
	embedded       map[string]EmbeddedNode // the same nodes, with their gateways
	disks          map[string]*faultfs.FS
	corrupted      []corruptedReplica // by CorruptionFaults
	flippedBits    []*flippedBit      // by schedule.CorruptLog
	occupiedBytes  map[string]int64   // see Occupy
	registries     map[string]*prometheus.Registry

	operator *operator.Operator // nil: not needed yet

	clients     map[string]*client.Client // by host
	brokenDisks []string                  // nodes whose disks do not work now
	logs        map[string]*os.File
	crashed     map[string]*atomic.Bool // whether the latest process of a node has crashed

	mu           sync.Mutex // guards conns, clientHosts and writes to disks
	clientHosts  []string
	conns        map[string]*grpc.ClientConn
	clockOffsets map[string]*atomic.Int64 // how far each node's wall clock is ahead of the bubble's clock
}

// Start starts a cluster. Call it in a bubble, and call Close before the bubble ends.
func Start(t testing.TB, cfg Config) *Cluster {
	t.Helper()
	if cfg.Nodes == 0 {
		cfg.Nodes = 3
	}
	switch {
	case cfg.DefaultShards:
		cfg.Shards = 0
	case cfg.Shards == 0:
		cfg.Shards = 2
	}
	if cfg.Dir == "" {
		cfg.Dir = t.TempDir()
	}

	c := &Cluster{
		t:              t,
		cfg:            cfg,
		Net:            memnet.New(),
		peers:          map[string]string{},
		initialPeers:   map[string]string{},
		peersAfterWipe: map[string]map[string]string{},
		nodes:          map[string]*server.Node{},
		embedded:       map[string]EmbeddedNode{},
		disks:          map[string]*faultfs.FS{},
		occupiedBytes:  map[string]int64{},
		registries:     map[string]*prometheus.Registry{},
		conns:          map[string]*grpc.ClientConn{},
		clockOffsets:   map[string]*atomic.Int64{},
		clients:        map[string]*client.Client{},
		logs:           map[string]*os.File{},
		crashed:        map[string]*atomic.Bool{},
	}
	c.Net.Traffic = cfg.Traffic
	c.Net.SetDefaultLatency(cfg.Latency)

	clockOffset := bubbleClockOffset
	if cfg.SameDate {
		time.Sleep(clockOffset)
		clockOffset = 0
	}

	for i := range cfg.Nodes {
		name := fmt.Sprintf("n%d", i+1)
		c.peers[name] = net.JoinHostPort(name, PeerPort)
		if i < cfg.Nodes-cfg.Joiners {
			c.initialPeers[name] = c.peers[name]
		}
		c.clockOffsets[name] = new(atomic.Int64)
		c.clockOffsets[name].Store(int64(clockOffset + cfg.ClockAhead[name]))
		c.openLog(name)
	}

	for _, name := range slices.Sorted(maps.Keys(c.initialPeers)) {
		c.StartNode(name)
	}
	return c
}

// Names returns the names of all nodes, whether they run or not, except for those that never come back. The network
// has a host with the same name for each node.
func (c *Cluster) Names() []string { return slices.Sorted(maps.Keys(c.peers)) }

// GatewayNodes returns the nodes to which clients of the HTTP API and of the gateways send requests.
func (c *Cluster) GatewayNodes() []string {
	if c.cfg.HideJoiners {
		return slices.Sorted(maps.Keys(c.initialPeers))
	}
	return c.Names()
}

// NamesExcept returns the names of all nodes except one.
func (c *Cluster) NamesExcept(name string) []string {
	return slices.DeleteFunc(c.Names(), func(other string) bool { return other == name })
}

// StartNode starts a node.
func (c *Cluster) StartNode(name string) {
	c.t.Helper()
	host := c.Net.Host(name)
	var output io.Writer = c.logs[name]
	if c.cfg.PrintLogs {
		output = c.t.Output()
	}
	log := slog.New(slog.NewTextHandler(output, nil)).With("host", name)
	wall := c.clockOffsets[name]
	initial := c.initialPeers
	if others := c.peersAfterWipe[name]; others != nil {
		initial = others
	}

	c.mu.Lock()
	c.disks[name] = faultfs.New()
	c.mu.Unlock()
	c.registries[name] = prometheus.NewRegistry()
	c.disks[name].SetSyncDelay(c.cfg.SyncDelay)
	if c.cfg.LoseUnsyncedWrites {
		c.disks[name].LoseUnsyncedWrites()
	}
	if c.cfg.Disks[name] == nil {
		c.disks[name].SetSpace(defaultDiskBytes, defaultDiskBytes)
	}
	if bytes := c.cfg.DiskSizes[name]; bytes > 0 {
		c.disks[name].SetDiskSize(c.dataDir(name), bytes)
		c.disks[name].OccupyBytes(c.occupiedBytes[name])
	}

	gatewayAddr := func(enabled bool, port string) string {
		if !enabled {
			return ""
		}
		return net.JoinHostPort(name, port)
	}

	defer disk.PauseForks()() // the node opens files that were just closed, and locks them
	cfg := server.Config{
		Name:               name,
		DataDir:            c.dataDir(name),
		Zone:               c.cfg.Zones[name],
		ListenClient:       net.JoinHostPort(name, ClientPort),
		AdvertiseClient:    c.cfg.AdvertiseClient[name],
		ListenPeer:         c.peers[name],
		ListenHTTP:         net.JoinHostPort(name, HTTPPort),
		AdminSocket:        net.JoinHostPort(name, AdminPort),
		ClusterKeyFile:     c.cfg.ClusterKeyFile,
		InitialUsers:       c.cfg.InitialUsers,
		AwaitRestore:       c.cfg.AwaitRestore,
		ListenEtcd:         gatewayAddr(c.cfg.Etcd, EtcdPort),
		ListenConsul:       gatewayAddr(c.cfg.Consul, ConsulPort),
		ListenZooKeeper:    gatewayAddr(c.cfg.ZooKeeper, ZooKeeperPort),
		HTTPKeys:           true,
		Insecure:           true,
		InitialCluster:     initial,
		Shards:             c.cfg.Shards,
		Timing:             c.cfg.Timing,
		Retention:          c.cfg.Retention,
		MemtableBytes:      c.cfg.MemtableBytes,
		SlowCall:           c.cfg.SlowCall,
		ScrubInterval:      c.cfg.ScrubInterval,
		VerifyAtStartBytes: c.cfg.VerifyAtStartBytes,
		BootstrapLevel:     c.cfg.BootstrapLevel,
		LogStore:           c.cfg.LogStore,
		Listen:             host.Listen,
		Dial:               c.newDialer(name),
		FS:                 c.disks[name],
		MaxMemory:          cmp.Or(c.cfg.MaxMemory, 4<<30),
		WallClock:          func() time.Time { return time.Now().Add(time.Duration(wall.Load())) },
		Logger:             log,
		Registry:           c.registries[name],
		OnTxnStep: func(step shard.TxnStep) {
			if c.cfg.OnTxnStep != nil {
				c.cfg.OnTxnStep(name, step)
			}
		},
	}
	if c.cfg.ConfigureNode != nil {
		c.cfg.ConfigureNode(&cfg)
	}

	ctx := fixedslots.NewContext(c.t.Context(), slotsAreFixed && !c.cfg.Gathers)
	n, err := openNode(shrink.NewContext(ctx, c.cfg.ShrinkLimits), cfg)
	if err != nil {
		c.t.Fatalf("open %s: %v", name, err)
	}
	c.nodes[name] = n.Server()
	c.embedded[name] = n
	if c.cfg.OnStart != nil {
		c.cfg.OnStart(n.Server())
	}
}

// newDialer returns the dial function for a new process of a node. It fails after a crash, because the goroutines of that
// process may run for some time, and would otherwise reconnect and hand over their shards.
func (c *Cluster) newDialer(name string) func(context.Context, string) (net.Conn, error) {
	crashed := new(atomic.Bool)
	c.crashed[name] = crashed

	return func(ctx context.Context, addr string) (net.Conn, error) {
		if crashed.Load() {
			return nil, errCrash
		}
		if target, ok := strings.CutSuffix(addr, ":"+ClientPort); ok && target != name && c.cfg.ExternalClientPorts {
			return nil, errors.New("no route to the client port")
		}

		conn, err := c.Net.Host(name).Dial(ctx, addr)
		if err == nil && crashed.Load() {
			return nil, errors.Join(errCrash, conn.Close())
		}
		return conn, err
	}
}

func (c *Cluster) openLog(name string) {
	file, err := os.Create(filepath.Join(c.cfg.Dir, name+".log"))
	if err != nil {
		c.t.Fatal(err)
	}
	c.logs[name] = file
}

// dataDir returns the directory with a node's data.
func (c *Cluster) dataDir(name string) string {
	if d := c.cfg.Disks[name]; d != nil {
		return filepath.Join(d.Dir(), "data")
	}
	return filepath.Join(c.cfg.Dir, name)
}

// JumpClock moves a node's wall clock by d, which may be negative.
func (c *Cluster) JumpClock(name string, d time.Duration) { c.clockOffsets[name].Add(int64(d)) }

// Node returns a node, or nil if it does not run.
func (c *Cluster) Node(name string) *server.Node { return c.nodes[name] }

// Embedded returns the *embed.Node of a running node.
func (c *Cluster) Embedded(name string) EmbeddedNode { return c.embedded[name] }

// Occupy makes other programs take this much space on a node's disk, which needs Config.DiskSizes. It stays so after
// a restart.
func (c *Cluster) Occupy(name string, bytes int64) {
	c.occupiedBytes[name] = bytes
	c.disks[name].OccupyBytes(bytes)
}

// Disk returns the file layer of a running node.
func (c *Cluster) Disk(name string) *faultfs.FS {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.disks[name]
}

// StopNode stops a node in good order.
func (c *Cluster) StopNode(name string) {
	c.t.Helper()
	if c.cfg.OnStop != nil {
		c.cfg.OnStop(name)
	}
	defer disk.PauseForks()()
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	if err := c.embedded[name].Close(ctx); err != nil {
		c.t.Errorf("close %s: %v", name, err)
	}
	delete(c.nodes, name)
	delete(c.embedded, name)
}

// errCrash is the error of all file operations and dials of a crashed node.
var errCrash = errors.New("crashed")

// Crash stops a node like kill -9 does. Its files stay as they are, and its connections are reset.
func (c *Cluster) Crash(name string) {
	if c.cfg.OnStop != nil {
		c.cfg.OnStop(name)
	}
	defer disk.PauseForks()()
	c.disks[name].Break(errCrash)
	c.crashed[name].Store(true)
	c.Net.Crash(name)
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	// This ends the goroutines. The node goes first, so that it cannot take part in Raft while the gateways drain.
	_ = c.nodes[name].Close(ctx)
	c.embedded[name].CloseGateways()
	delete(c.nodes, name)
	delete(c.embedded, name)
}

// Close stops all clients and nodes.
func (c *Cluster) Close() {
	for _, cl := range c.clients {
		if err := cl.Close(); err != nil {
			c.t.Errorf("close client: %v", err)
		}
	}
	for _, conn := range c.conns {
		_ = conn.Close()
	}
	for _, name := range slices.Sorted(maps.Keys(c.nodes)) {
		c.StopNode(name)
	}
	for _, file := range c.logs {
		_ = file.Close()
	}
}

// KV returns a client for the KV service of a node, which uses Conn.
func (c *Cluster) KV(name string) kvdpb.KVClient { return kvdpb.NewKVClient(c.Conn(name)) }

// Conn returns a connection to a node. It comes from a host of its own, so partitions between nodes do not affect it.
func (c *Cluster) Conn(name string) *grpc.ClientConn {
	c.t.Helper()
	return c.connToAddr(net.JoinHostPort(name, ClientPort))
}

func (c *Cluster) connToAddr(addr string) *grpc.ClientConn {
	c.t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	conn := c.conns[addr]
	if conn == nil {
		dial := c.Net.Host("client").Dial
		var err error
		conn, err = grpc.NewClient("passthrough:///"+addr,
			grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(dial),
			grpc.WithDefaultCallOptions(grpc.ForceCodecV2(wire.Codec{})))
		if err != nil {
			c.t.Fatal(err)
		}
		c.conns[addr] = conn
	}
	return conn
}

// WaitReady waits until the nodes are ready, and returns how long that took in virtual time.
func (c *Cluster) WaitReady(limit time.Duration, names ...string) time.Duration {
	c.t.Helper()
	start := time.Now()
	poll.Eventually(c.t, limit, 10*time.Millisecond, func() error {
		var errs []error
		for _, name := range names {
			if err := c.embedded[name].Ready(); err != nil {
				errs = append(errs, fmt.Errorf("%s is not ready within the limit: %w", name, err))
			}
		}
		return errors.Join(errs...)
	})
	return time.Since(start)
}

var errNotExecuted = errors.New("no node executed the call")

// callAny tries a call on one node after the other, until a node executes it or ctx ends. If a node names the leader,
// that one is next.
func (c *Cluster) callAny(ctx context.Context, names []string, call func(context.Context, kvdpb.KVClient) error) error {
	next := ""
	var err error
	for i := 0; ctx.Err() == nil; i++ {
		if !slices.Contains(names, next) {
			next = names[i%len(names)]
		}
		callCtx, cancel := context.WithTimeout(ctx, time.Second)
		err = call(callCtx, c.KV(next))
		cancel()
		if err == nil {
			return nil
		}

		next = leaderHint(err)
		select {
		case <-time.After(20 * time.Millisecond):
		case <-ctx.Done():
		}
	}
	return fmt.Errorf("%w: %w", errNotExecuted, err)
}

func leaderHint(err error) string {
	for _, d := range status.Convert(err).Details() {
		if e, ok := d.(*kvdpb.Error); ok {
			return e.Leader
		}
	}
	return ""
}

// Put writes a key through any of the nodes.
func (c *Cluster) Put(ctx context.Context, names []string, key, value string) error {
	return c.callAny(ctx, names, func(ctx context.Context, kv kvdpb.KVClient) error {
		_, err := kv.Put(ctx, &kvdpb.PutRequest{Op: &kvdpb.PutOp{Key: []byte(key), Value: []byte(value)}})
		return err
	})
}

// Get reads a key through any of the nodes. The read is linearizable.
func (c *Cluster) Get(ctx context.Context, names []string, key string) (string, error) {
	var value string
	err := c.callAny(ctx, names, func(ctx context.Context, kv kvdpb.KVClient) error {
		resp, err := kv.Get(ctx, &kvdpb.GetRequest{Op: &kvdpb.GetOp{Key: []byte(key)}})
		value = string(resp.GetKv().GetValue())
		return err
	})
	return value, err
}

// EnableAccessControl creates the first administrator over the node's admin port, and turns access control on. It returns a
// client of the administrator, on the host "admin".
func (c *Cluster) EnableAccessControl(ctx context.Context) *client.Client {
	c.t.Helper()
	c.enableAuthentication(ctx)
	return c.clients["admin"]
}

func (c *Cluster) enableAuthentication(ctx context.Context) (adminToken string) {
	c.t.Helper()
	if c.cfg.InitialUsers != "" {
		token, err := secure.ReadToken(filepath.Join(filepath.Dir(c.cfg.InitialUsers), "root.token"))
		if err != nil {
			c.t.Fatal(err)
		}
		return token
	}

	socket := kvdpb.NewAccessClient(c.connToAddr(net.JoinHostPort(c.Names()[0], AdminPort)))
	made, err := socket.ChangeAccess(ctx, &kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_User{User: &kvdpb.UserChange{
		Name:     "root",
		Create:   true,
		AddRoles: []string{"admin"},
		Token:    new(kvdpb.Token),
	}}}})
	if err != nil {
		c.t.Fatal(err)
	}
	admin := c.Connect("admin", client.Config{Token: made.Token})
	if _, err := admin.Admin().SetAccessMode(ctx, client.AccessOn); err != nil {
		c.t.Fatal(err)
	}
	return made.Token
}
