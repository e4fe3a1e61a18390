package shard

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/store/vfs"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// network is how the nodes of a test cluster reach each other.
type network interface {
	listen(node string) net.Listener
	dialer(node string) func(ctx context.Context, addr string) (net.Conn, error)
}

// tcp is loopback TCP.
type tcp struct{ t testing.TB }

func (n tcp) listen(string) net.Listener {
	n.t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		n.t.Fatal(err)
	}
	return l
}

func (tcp) dialer(string) func(context.Context, string) (net.Conn, error) { return nil }

// cluster is a set of nodes in this process, on real disks.
type cluster struct {
	t              testing.TB
	net            network
	dir            string
	names          []string
	initialCluster map[string]string
	listeners      map[string]net.Listener // listeners of nodes that are not running yet
	mu             sync.Mutex              // held to change nodes, and to read it while it may change
	nodes          map[string]*Node        // running
	configure      func(*Config)
}

func newCluster(t testing.TB, network network, names ...string) *cluster {
	c := &cluster{
		t:              t,
		net:            network,
		dir:            t.TempDir(),
		names:          names,
		initialCluster: map[string]string{},
		listeners:      map[string]net.Listener{},
		nodes:          map[string]*Node{},
		configure:      func(*Config) {},
	}
	for _, name := range names {
		l := network.listen(name)
		c.listeners[name], c.initialCluster[name] = l, l.Addr().String()
	}
	t.Cleanup(c.stop)
	return c
}

func (c *cluster) config(name string) Config {
	cfg := Config{
		Node:            name,
		Dir:             filepath.Join(c.dir, name),
		Listener:        c.listeners[name],
		Dial:            c.net.dialer(name),
		AdvertiseClient: name + ".client:1",
		AdvertiseHTTP:   name + ".http:1",
		Version:         "test",
		InitialCluster:  c.initialCluster,
		Shards:          2,
		FixedSlots:      true,
		Replicas:        len(c.names),
		FS:              vfs.OS,
		Logger:          testLogger(),
	}

	c.configure(&cfg)
	if cfg.Retention == (Retention{}) {
		cfg.Retention = DefaultRetention
		cfg.Retention.LogBytes = 16 << 20 // each start allocates a segment of a quarter of this size
	}
	return cfg
}

// useBootstrapLevel makes the nodes bootstrap a cluster of a feature level.
func (c *cluster) useBootstrapLevel(featureLevel uint32) {
	inner := c.configure
	c.configure = func(cfg *Config) {
		inner(cfg)
		cfg.BootstrapLevel = &featureLevel
	}
}

// keepManualMembers keeps the leaders from undoing the test's changes of the members of shard 1, by ending the goroutine that would.
func (c *cluster) keepManualMembers() {
	inner := c.configure
	c.configure = func(cfg *Config) {
		inner(cfg)
		cfg.OnTxnStep = func(step TxnStep) {
			actions := []planner.Action{planner.AddLearner, planner.Promote, planner.Demote, planner.Remove, planner.TransferLeadership}
			if slices.ContainsFunc(actions, func(a planner.Action) bool { return step == replica.MemberStep(1, "before", a) }) {
				runtime.Goexit()
			}
		}
	}
}

// useTestDisks gives each node a disk of its own, whose faults the test controls. It returns the disks by node. A node that
// is started again gets a new one.
func (c *cluster) useTestDisks() map[string]*faultfs.FS {
	disks, inner := make(map[string]*faultfs.FS), c.configure
	c.configure = func(cfg *Config) {
		inner(cfg)
		disks[cfg.Node] = faultfs.New()
		cfg.FS = disks[cfg.Node]
	}
	return disks
}

func testLogger() *slog.Logger {
	if os.Getenv("KVD_TEST_LOG") == "" {
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(slog.NewTextHandler(os.Stderr, nil))
}

// countingLogger returns a logger that counts the messages that begin with a text.
func countingLogger(log *slog.Logger, text string, lines *atomic.Int64) *slog.Logger {
	return slog.New(counter{log.Handler(), text, lines})
}

type counter struct {
	slog.Handler
	text  string
	lines *atomic.Int64
}

func (c counter) Enabled(context.Context, slog.Level) bool { return true }

func (c counter) Handle(ctx context.Context, r slog.Record) error {
	if strings.HasPrefix(r.Message, c.text) {
		c.lines.Add(1)
	}
	return c.Handler.Handle(ctx, r)
}

func (c counter) WithAttrs(attrs []slog.Attr) slog.Handler {
	return counter{c.Handler.WithAttrs(attrs), c.text, c.lines}
}

// start starts nodes, or all that are not running if none is named. Each listens where it did before, unless its
// address was changed in between.
func (c *cluster) start(names ...string) {
	c.t.Helper()
	if len(names) == 0 {
		names = c.names
	}

	for _, name := range names {
		if c.nodes[name] != nil {
			continue
		}
		if c.listeners[name] == nil {
			c.listeners[name] = c.net.listen(name)
		}
		n, err := Open(c.t.Context(), c.config(name))
		if err != nil {
			c.t.Fatalf("open %s: %v", name, err)
		}

		delete(c.listeners, name)
		c.mu.Lock()
		c.nodes[name] = n
		c.mu.Unlock()
	}
}

// close closes nodes gracefully, or all running ones if none is named.
func (c *cluster) close(names ...string) {
	c.t.Helper()
	if len(names) == 0 {
		names = c.names
	}
	for _, name := range names {
		if n := c.takeNode(name); n != nil {
			if err := n.Close(context.Background()); err != nil {
				c.t.Errorf("close %s: %v", name, err)
			}
		}
	}
}

// takeNode removes a node from the running ones, and returns it.
func (c *cluster) takeNode(name string) *Node {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.nodes[name]
	delete(c.nodes, name)
	return n
}

func (c *cluster) runningNodes() []*Node {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Values(c.nodes))
}

// crash stops a node without a hand-over.
func (c *cluster) crash(name string) {
	if n := c.takeNode(name); n != nil {
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		_ = n.Close(ctx)
	}
}

func (c *cluster) stop() {
	for _, name := range c.names {
		c.crash(name)
	}
	for _, l := range c.listeners {
		l.Close()
	}
}

// waitUntil waits until cond returns nil; its error says what is missing.
func (c *cluster) waitUntil(limit time.Duration, cond func() error) {
	c.t.Helper()
	poll.Eventually(c.t, limit, 5*time.Millisecond, cond)
}

func (c *cluster) awaitReady() {
	c.t.Helper()
	c.waitUntil(20*time.Second, func() error {
		for name, n := range c.nodes {
			if err := n.Ready(); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
		}
		return nil
	})
}

// leader waits until a replica leads the shard, and returns it.
func (c *cluster) leader(shard uint32) *Replica {
	c.t.Helper()
	var found *Replica
	c.waitUntil(20*time.Second, func() error {
		for _, n := range c.runningNodes() {
			if r, ok := n.Replica(shard); ok && r.IsLeader() {
				found = r
				return nil
			}
		}
		return fmt.Errorf("shard %d has no leader", shard)
	})
	return found
}

// keyInShard returns the i-th key that belongs to the shard.
func (c *cluster) keyInShard(shard uint32, i int) []byte {
	var m *Map
	if nodes := c.runningNodes(); len(nodes) > 0 {
		m = nodes[0].Map()
	} else {
		m = meta.NewMap(meta.BootstrapPlan{Members: c.names, Shards: 2, Replicas: len(c.names)}.ClusterMap(nil))
	}

	for n := 0; ; n++ {
		key := fmt.Appendf(nil, "key-%d", n)
		if m.ShardOfKey(key) != shard {
			continue
		}
		i--
		if i < 0 {
			return key
		}
	}
}

func newPutGroup(key, value []byte) *logpb.Group {
	return &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Put{Put: &logpb.Put{Key: key, Value: value}}}}}
}

// put writes through the current leader, and repeats the write until it is acknowledged.
func (c *cluster) put(shard uint32, key, value []byte) fsm.Outcome {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	for {
		outcomes, err := c.leader(shard).Propose(ctx, newPutGroup(key, value))
		if err == nil {
			return outcomes[0]
		}
		if ctx.Err() != nil {
			c.t.Fatalf("put %s: %v", key, err)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// get reads linearizably through the current leader.
func (c *cluster) get(shard uint32, key []byte) string {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	for {
		r := c.leader(shard)
		err := r.Linearize(ctx)
		if err == nil {
			v, ok, err := r.Store().Get(c.t.Context(), key, 0)
			if err != nil {
				c.t.Fatalf("get %s: %v", key, err)
			}
			if !ok {
				return ""
			}
			return string(v.Value)
		}
		if ctx.Err() != nil {
			c.t.Fatalf("get %s: %v", key, err)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// addNode adds a node to the cluster, which is not one of its founders.
func (c *cluster) addNode(name string) {
	l := c.net.listen(name)
	c.names = append(c.names, name)
	c.initialCluster = maps.Clone(c.initialCluster) // running nodes have the old one
	c.listeners[name], c.initialCluster[name] = l, l.Addr().String()
}

// checkInMap returns an error until the node has a cluster map that includes it.
func (n *Node) checkInMap() error {
	if m := n.Map(); m.Epoch == 0 || m.NodeByID(n.cfg.Node) == nil {
		return fmt.Errorf("%s has no place: %w", n.cfg.Node, n.Ready())
	}
	return nil
}

// Constants of package replica.
const (
	maxEntryBytes     = 256 << 10
	maxInFlight       = 4
	slotsTimeout      = 2 * time.Second
	singleSlotTimeout = 2500 * time.Millisecond
	moveTargetHold    = 0xc0b1<<48 + 2
)

// unexportedField returns an unexported field of a replica or its group, or a field of that field. Tests of whole
// clusters use it to break Raft in ways that no other part of kvd could, and to look inside.
func unexportedField[T any](owner any, fields ...string) *T {
	v := reflect.ValueOf(owner)
	for _, field := range fields {
		v = v.Elem().FieldByName(field)
		if v.Kind() != reflect.Pointer {
			v = v.Addr()
		}
	}
	return reflect.NewAt(reflect.TypeFor[T](), v.UnsafePointer()).Interface().(*T)
}

// raftOf returns the current Raft object of a group.
func raftOf(g *consensus.Group) *raft.Raft {
	engine := reflect.ValueOf(g).Elem().FieldByName("engine")
	engine = reflect.NewAt(engine.Type(), engine.Addr().UnsafePointer()).MethodByName("Load").Call(nil)[0]
	return *(**raft.Raft)(engine.Elem().FieldByName("raft").Addr().UnsafePointer())
}
