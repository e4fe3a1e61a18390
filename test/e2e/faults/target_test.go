package faults

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/disk"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/operator"
	"github.com/kvd-io/kvd/test/harness/proxy"
	"github.com/kvd-io/kvd/test/harness/schedule"
)

const (
	shardCount = 3
	// diskBytes is enough for the data of a run. The image only takes the space that is used.
	diskBytes = 512 << 20
	// memoryDir is a file system in memory. These tests do not measure syncs, and simulate power cuts inside of the image.
	memoryDir = "/dev/shm"
	// memtableBytes and logEntries are small, so that there are many checkpoints, and so that nodes often need
	// snapshots.
	memtableBytes = "64Ki"
	logEntries    = 64
	// maxMemory gives a seed the same memory budget on every host.
	maxMemory = "4Gi"
	// clientHost is the name of the host with all clients.
	clientHost = "clients"
)

// portableFaults are the faults that work on every machine.
var portableFaults = []schedule.Fault{
	schedule.Partition, schedule.OneWayPartition, schedule.FlappingPartition, schedule.SlowNetwork, schedule.LossyNetwork, schedule.ResetConns,
	schedule.Crash, schedule.LongCrash, schedule.Restart, schedule.Pause, schedule.HandOver, schedule.BadDisk,
	schedule.SlowDisk, schedule.SlowCPU,
	schedule.ClockJump, schedule.ClockStrobe,
	schedule.CrashAll, schedule.RestartAll,
}

// diskFaults are the faults that need a separate file system for each node.
var diskFaults = []schedule.Fault{schedule.PowerCut, schedule.StalledDisk, schedule.FullDisk, schedule.PowerCutAll}

// faultTarget is a cluster of processes that are connected by proxies. If the host allows it, each has a file system of
// its own. It implements schedule.Target.
type faultTarget struct {
	t          *testing.T
	cluster    *cluster.Cluster
	links      *proxy.Links
	proxies    map[string]string // the clients' proxies, by address of the node
	dirs       []string          // directories with logs and data
	disks      []*disk.Disk      // nil: the machine does not support them
	rng        *rand.Rand        // chooses what a power cut deletes
	nodeStates []nodeState
	targetOptions
	wrongClocks          schedule.WrongClocks
	operator             *operator.Operator
	upgrades, downgrades int // upgrades and downgrades of nodes
}

// targetOptions has the options of a cluster.
type targetOptions struct {
	nodes           int
	joiners         int    // the last nodes, which join later
	releasedProgram string // path of a released kvd for the first start, and for some of the later ones; empty: always today's kvd
}

// nodeState is the state of a node after the faults so far.
type nodeState struct {
	absent  bool // the node has not joined yet, or is dead for good
	stopped bool // a fault has stopped the node, or may stop it
	// the disk has failed since the last start, so the node may end by itself
	diskFailed bool
	diskFrozen bool // the disk does not respond
	noPower    bool // the disk has no power
	clockSkew  time.Duration
}

// newTarget starts a cluster. If the test fails, keep is called at the end, while the files still exist.
func newTarget(t *testing.T, rng *rand.Rand, s targetOptions, keep func(*faultTarget)) *faultTarget {
	t.Helper()
	x := &faultTarget{t: t, links: proxy.New(), proxies: map[string]string{}, rng: rng, targetOptions: s, nodeStates: make([]nodeState, s.nodes)}
	t.Cleanup(x.links.Close)
	logs := filepath.Join(t.TempDir(), "cluster")
	if err := os.Mkdir(logs, 0o700); err != nil {
		t.Fatal(err)
	}
	x.dirs = append(x.dirs, logs)
	x.openDisks()
	t.Cleanup(func() { // runs after the processes have ended, and before the files are deleted
		if t.Failed() {
			keep(x)
		}
	})

	logStore := raftlog.Kinds[rng.IntN(len(raftlog.Kinds))]
	args := []string{"--memtable-bytes", memtableBytes, "--log-store", string(logStore), "--max-memory", maxMemory}
	x.cluster = cluster.New(t, cluster.Options{
		Nodes:     s.nodes,
		Joiners:   s.joiners,
		Shards:    shardCount,
		Dir:       logs,
		Args:      args,
		Faults:    &cluster.Faults{LogEntries: logEntries, Gathers: s.releasedProgram != ""},
		Etcd:      true,
		Consul:    s.releasedProgram != "",
		ZooKeeper: s.releasedProgram != "",
	})
	t.Cleanup(x.repairDisks)

	for i := range x.nodeStates {
		if x.disks != nil {
			x.cluster.Node(i).DataDir = filepath.Join(x.disks[i].Dir(), "data")
		}
		x.openProxies(i)
		x.cluster.Node(i).Program = s.releasedProgram
		x.nodeStates[i].absent = i >= s.nodes-s.joiners
	}

	for _, i := range x.joinedNodes() {
		x.cluster.StartNode(i)
	}
	x.operator = operator.New(x.connect(client.Config{}))
	return x
}

// joinedNodes returns all nodes that have been started, except for dead ones.
func (x *faultTarget) joinedNodes() (nodes []int) {
	for i, m := range x.nodeStates {
		if !m.absent {
			nodes = append(nodes, i)
		}
	}
	return nodes
}

// openDisks creates a file system for each node, or logs why this is not possible.
func (x *faultTarget) openDisks() {
	dir, err := os.MkdirTemp(memoryDir, "kvd-faults-")
	if err != nil {
		dir = x.t.TempDir()
	} else {
		x.t.Cleanup(func() {
			if err := os.Remove(dir); err != nil {
				x.t.Error(err)
			}
		})
	}

	for i := range x.nodeStates {
		d, err := disk.New(dir, fmt.Sprintf("n%d", i+1), diskBytes)
		if errors.Is(err, disk.ErrUnsupported) {
			x.t.Logf("LEFT OUT: %v: %v", diskFaults, err)
			x.disks = nil
			return
		}
		if err != nil {
			x.t.Fatal(err)
		}
		x.t.Cleanup(func() {
			if err := d.Close(); err != nil {
				x.t.Error(err)
			}
		})
		x.disks, x.dirs = append(x.disks, d), append(x.dirs, d.Dir())
	}
}

// openProxies opens proxies to a node's ports, for the other nodes and for clients.
func (x *faultTarget) openProxies(i int) {
	n := x.cluster.Node(i)
	open := func(from, target string) string {
		addr, err := x.links.Open(x.t.Context(), from, n.Name, target)
		if err != nil {
			x.t.Fatal(err)
		}
		return addr
	}

	for j := range x.nodeStates {
		if peer := x.cluster.Node(j); j != i {
			peer.DialAddrs[n.PeerAddr] = open(peer.Name, n.PeerAddr)
		}
	}
	x.proxies[n.ClientAddr] = open(clientHost, n.ClientAddr)
	for _, addr := range gatewayAddrs(n) {
		if addr != "" {
			x.proxies[addr] = open(clientHost, addr)
		}
	}
}

// supportedFaults returns the faults that work on this host.
func (x *faultTarget) supportedFaults() []schedule.Fault {
	if x.disks == nil {
		return portableFaults
	}
	return slices.Concat(portableFaults, diskFaults)
}

// connect returns a client that reaches the nodes through the proxies.
func (x *faultTarget) connect(cfg client.Config) *client.Client {
	x.t.Helper()
	cfg.Endpoints = x.cluster.Endpoints()
	cfg.Timeout = cluster.WaitTimeout // requests during faults have deadlines of their own
	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
		proxy, ok := x.proxies[addr]
		if !ok {
			return nil, fmt.Errorf("dial %s: no node has this address", addr)
		}
		return new(net.Dialer).DialContext(ctx, "tcp", proxy)
	}

	cl, err := client.New(cfg)
	if err != nil {
		x.t.Fatal(err)
	}
	x.t.Cleanup(func() {
		if err := cl.Close(); err != nil {
			x.t.Errorf("close client: %v", err)
		}
	})
	return cl
}

// connectEtcd returns the connections of one etcd client to all nodes, through the proxies.
func (x *faultTarget) connectEtcd() (nodes []*etcdclient.Conn) {
	x.t.Helper()
	for _, addr := range x.cluster.EtcdEndpoints() {
		conn, err := etcdclient.New(x.proxies[addr], etcdclient.ReconnectOptions()...)
		if err != nil {
			x.t.Fatal(err)
		}
		x.t.Cleanup(func() {
			if err := conn.Close(); err != nil {
				x.t.Errorf("close client of the etcd API: %v", err)
			}
		})
		nodes = append(nodes, conn)
	}
	return nodes
}

// startNodes starts nodes that a fault has stopped.
func (x *faultTarget) startNodes(victims ...int) {
	for _, i := range victims {
		x.chooseProgram(x.cluster.Node(i))
		x.cluster.StartNode(i)
		x.nodeStates[i].stopped, x.nodeStates[i].diskFailed = false, false
	}
}

// chooseProgram decides whether a node starts with today's version or with the released one.
func (x *faultTarget) chooseProgram(n *cluster.Node) {
	if x.releasedProgram == "" || x.rng.IntN(4) == 0 {
		return
	}
	if n.Program == "" {
		n.Program = x.releasedProgram
		x.downgrades++
	} else {
		n.Program = ""
		x.upgrades++
	}
}

// restartEnded restarts nodes that have ended because their disk failed. It returns an error if another node has ended
// by itself.
func (x *faultTarget) restartEnded() error {
	var errs []error
	for i := range x.nodeStates {
		if x.nodeStates[i].stopped || x.nodeStates[i].absent {
			continue
		}
		ended, err := x.cluster.Exited(i)
		if !ended {
			continue
		}
		if err == nil {
			err = errors.New("exit status 0")
		}
		if !x.nodeStates[i].diskFailed || !isDiskFailure(err) {
			errs = append(errs, fmt.Errorf("%s has ended by itself: %w", x.cluster.Node(i).Name, err))
		}
		x.startNodes(i)
	}
	return errors.Join(errs...)
}

// isDiskFailure reports whether a node has ended with the status for a failed disk.
func isDiskFailure(err error) bool {
	var exit *exec.ExitError
	return errors.As(err, &exit) && exit.ExitCode() == 1
}

// awaitAllReady waits until every node is ready.
func (x *faultTarget) awaitAllReady(timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(x.t.Context(), timeout)
	defer cancel()
	for {
		if err := x.restartEnded(); err != nil {
			return err
		}

		var errs []error
		for _, i := range x.joinedNodes() {
			errs = append(errs, x.cluster.CheckReady(ctx, i))
		}
		if !x.operator.RetryCancellations() {
			errs = append(errs, errors.New("the cluster has not confirmed that it keeps its nodes"))
		}
		err := errors.Join(errs...)
		if err == nil {
			return nil
		}

		select {
		case <-time.After(50 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("wait %v until all nodes are ready: %w", timeout, err)
		}
	}
}

// repairDisks ends the disk faults of a run that was interrupted. A process can only exit if its disk responds, and the
// data can only be copied if the disk has power.
func (x *faultTarget) repairDisks() {
	for i, m := range x.nodeStates {
		if m.diskFrozen {
			if err := x.unfreezeDisk(i); err != nil {
				x.t.Error(err)
			}
		}
		if m.noPower {
			if err := x.restorePower(i); err != nil {
				x.t.Error(err)
			}
		}
	}
}

// disturbed returns what the faults disturb. The nodes keep their default retentions.
func (x *faultTarget) disturbed() history.Resources {
	if x.disks != nil {
		return history.Service | history.DiskSpace
	}
	return history.Service
}
