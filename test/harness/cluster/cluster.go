package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/test/harness/loopback"
	"github.com/kvd-io/kvd/test/harness/slowdisk"
)

// WaitTimeout limits each wait for something that must happen: a start, an exit, a response or a state of the cluster.
// It only turns a hang into a failure. On a busy host a single start can take over a minute, so time bounds are checked
// in virtual time instead.
const WaitTimeout = 5 * time.Minute

// Options describe a cluster. The zero value has three nodes and two shards.
type Options struct {
	Nodes  int
	Shards int
	// DefaultShards starts the nodes without a number of shards, and Shards is ignored.
	DefaultShards bool
	// The last Joiners nodes do not belong to the first members. They join when they are started.
	Joiners int
	// Args are added to each node's command line.
	Args []string
	// Env is added to each node's environment.
	Env []string
	// Dir has the data directories and logs; default: t.TempDir().
	Dir string
	// Faults enables fault injection; nil: the nodes run the same program that users get.
	Faults *Faults
	// TLS creates certificates for the nodes and for Client.
	TLS bool
	// Etcd opens a port for etcd's clients on each node.
	Etcd bool
	// Consul opens a port for Consul's clients on each node.
	Consul bool
	// ZooKeeper opens a port for ZooKeeper's clients on each node.
	ZooKeeper bool
}

// Cluster is a set of kvd processes. Its methods may be called concurrently for different nodes.
type Cluster struct {
	t       testing.TB
	options Options
	binary  string
	nodes   []*Node

	// These are set if Options.TLS is: the CA of all certificates, and the directory that holds a client certificate.
	CA     *ca.Authority
	TLSDir string

	http *http.Client
}

// Node is a kvd process, running or not.
type Node struct {
	Name       string
	ClientAddr string
	PeerAddr   string
	HTTPAddr   string
	EtcdAddr   string // empty: none
	ConsulAddr string // empty: none
	// ZooKeeperAddr is the address for ZooKeeper's clients; empty: none.
	ZooKeeperAddr string
	DataDir       string
	LogFile       string
	// Program is the path of the kvd that the node runs from its next start on; default: one that is built from the
	// working tree.
	Program string
	// DialAddrs maps the addresses of other nodes to those that this node dials instead. It needs Options.Faults.
	DialAddrs map[string]string
	// TLSDir has the node's certificates; empty: none.
	TLSDir string
	// InitialMembers is the node's --initial-cluster; default: the first members.
	InitialMembers []*Node

	clockFile, controlAddr string // used with Options.Faults

	mu   sync.Mutex // guards the fields below
	cmd  *exec.Cmd
	disk *slowdisk.Disk // nil without Options.Faults
	done chan error     // receives the result of the process once
}

// Start starts a cluster, and waits until it is ready. When the test ends, the processes are killed, and if the test
// has failed, their logs are printed.
func Start(t testing.TB, o Options) *Cluster {
	t.Helper()
	c := New(t, o)
	for i := range len(c.nodes) - o.Joiners {
		c.StartNode(i)
	}
	c.WaitHealthy(WaitTimeout)
	return c
}

// New prepares a cluster without starting its nodes.
func New(t testing.TB, o Options) *Cluster {
	t.Helper()
	o.Nodes, o.Shards = cmp.Or(o.Nodes, 3), cmp.Or(o.Shards, 2)
	if o.Dir == "" {
		o.Dir = t.TempDir()
	}
	programs := shippedBuild
	if o.Faults != nil {
		programs = faultsBuild
	}
	c := &Cluster{t: t, options: o, binary: programs.kvdPath(t), http: http.DefaultClient}

	const portsPerNode = 7
	ports := loopback.Free(t, portsPerNode*o.Nodes)
	for i := range o.Nodes {
		name, port := fmt.Sprintf("n%d", i+1), ports[portsPerNode*i:]
		c.nodes = append(c.nodes, &Node{
			Name:        name,
			ClientAddr:  port[0],
			PeerAddr:    port[1],
			HTTPAddr:    port[2],
			DataDir:     filepath.Join(o.Dir, name),
			LogFile:     filepath.Join(o.Dir, name+".log"),
			DialAddrs:   map[string]string{},
			clockFile:   filepath.Join(o.Dir, name+".clock"),
			controlAddr: port[3],
		})
		if o.Etcd {
			c.nodes[i].EtcdAddr = port[4]
		}
		if o.Consul {
			c.nodes[i].ConsulAddr = port[5]
		}
		if o.ZooKeeper {
			c.nodes[i].ZooKeeperAddr = port[6]
		}
	}

	for i := range c.nodes {
		if o.Faults == nil {
			break
		}
		if err := c.SkewClock(i, 0); err != nil {
			t.Fatal(err)
		}
	}

	t.Cleanup(c.cleanup)
	if o.TLS {
		c.createCertificates()
	}
	return c
}

// Node returns node i, counted from 0.
func (c *Cluster) Node(i int) *Node { return c.nodes[i] }

// Index returns the index of the node with this name, or -1.
func (c *Cluster) Index(name string) int {
	for i, n := range c.nodes {
		if n.Name == name {
			return i
		}
	}
	return -1
}

// Endpoints returns the client addresses of all nodes.
func (c *Cluster) Endpoints() []string {
	var addrs []string
	for _, n := range c.nodes {
		addrs = append(addrs, n.ClientAddr)
	}
	return addrs
}

// EtcdEndpoints returns the addresses of all nodes for etcd's clients.
func (c *Cluster) EtcdEndpoints() []string {
	var addrs []string
	for _, n := range c.nodes {
		addrs = append(addrs, n.EtcdAddr)
	}
	return addrs
}

// ZooKeeperEndpoints returns the addresses of all nodes for ZooKeeper's clients.
func (c *Cluster) ZooKeeperEndpoints() []string {
	var addrs []string
	for _, n := range c.nodes {
		addrs = append(addrs, n.ZooKeeperAddr)
	}
	return addrs
}

// Client returns a client of the cluster, which is closed when the test ends. Its requests wait for up to WaitTimeout.
func (c *Cluster) Client() *client.Client {
	c.t.Helper()
	return c.Connect(client.Config{Timeout: WaitTimeout})
}

// Connect is like Client, but with the given configuration. It sets the endpoints and the certificates.
func (c *Cluster) Connect(cfg client.Config) *client.Client {
	c.t.Helper()
	cfg.Endpoints = c.Endpoints()
	cfg.TLSDir = c.TLSDir
	cl, err := client.New(cfg)
	if err != nil {
		c.t.Fatalf("new client: %v", err)
	}
	c.t.Cleanup(func() {
		if err := cl.Close(); err != nil {
			c.t.Errorf("close client: %v", err)
		}
	})
	return cl
}

// Command returns the command that starts node i, for tests of the start itself.
func (c *Cluster) Command(i int, extra ...string) *exec.Cmd {
	n := c.nodes[i]
	members := n.InitialMembers
	if members == nil {
		members = c.nodes[:len(c.nodes)-c.options.Joiners]
	}
	var initial []string
	for _, m := range members {
		initial = append(initial, m.Name+"="+m.PeerAddr)
	}

	args := []string{
		"start", "--name", n.Name, "--data-dir", n.DataDir,
		"--listen-client", n.ClientAddr, "--listen-peer", n.PeerAddr, "--listen-http", n.HTTPAddr,
		"--initial-cluster", strings.Join(initial, ","),
	}
	if !c.options.DefaultShards {
		args = append(args, "--shards", fmt.Sprint(c.options.Shards))
	}
	if n.TLSDir != "" {
		args = append(args, "--tls-dir", n.TLSDir)
	}
	if n.EtcdAddr != "" {
		args = append(args, "--listen-etcd", n.EtcdAddr)
	}
	if n.ConsulAddr != "" {
		args = append(args, "--listen-consul", n.ConsulAddr)
	}
	if n.ZooKeeperAddr != "" {
		args = append(args, "--listen-zookeeper", n.ZooKeeperAddr)
	}
	args = append(args, c.options.Args...)
	args = append(args, extra...)

	cmd := exec.CommandContext(context.WithoutCancel(c.t.Context()), cmp.Or(n.Program, c.binary), args...)
	cmd.Env = append(os.Environ(), c.options.Env...)
	if c.options.Faults != nil {
		cmd.Env = append(cmd.Env, n.env(c.options.Faults)...)
	}
	// The node must not outlive a test binary that is killed.
	cmd.SysProcAttr = dieWithParent()
	return cmd
}

// StartNode starts node i, which must not be running. It does not wait until the node is ready.
func (c *Cluster) StartNode(i int, extra ...string) {
	c.t.Helper()
	n := c.nodes[i]
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cmd != nil {
		c.t.Fatalf("start %s: it is already running", n.Name)
	}

	log, err := os.OpenFile(n.LogFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		c.t.Fatal(err)
	}
	defer log.Close()

	cmd := c.Command(i, extra...)
	cmd.Stdout, cmd.Stderr = log, log
	if c.options.Faults != nil {
		n.disk, err = slowdisk.Start(cmd)
	} else {
		err = cmd.Start()
	}
	if err != nil {
		c.t.Fatalf("start %s: %v", n.Name, err)
	}

	done := make(chan error, 1)
	go func() { done <- cmd.Wait() }()
	n.cmd, n.done = cmd, done
}

// Kill kills node i (SIGKILL), so that it cannot clean up.
func (c *Cluster) Kill(i int) {
	c.t.Helper()
	c.signal(i, syscall.SIGKILL)
	_ = c.waitForExit(i) // the error only says that the node was killed
}

// Stop stops node i gracefully (SIGTERM), and fails the test if it does not end with status 0.
func (c *Cluster) Stop(i int) {
	c.t.Helper()
	c.signal(i, syscall.SIGTERM)
	if err := c.waitForExit(i); err != nil {
		c.t.Errorf("stop %s: %v", c.nodes[i].Name, err)
	}
}

// Pause pauses the process of node i (SIGSTOP).
func (c *Cluster) Pause(i int) { c.t.Helper(); c.signal(i, syscall.SIGSTOP) }

// Resume continues a paused process (SIGCONT).
func (c *Cluster) Resume(i int) { c.t.Helper(); c.signal(i, syscall.SIGCONT) }

// Terminate sends node i the signal to stop (SIGTERM), without waiting.
func (c *Cluster) Terminate(i int) { c.t.Helper(); c.signal(i, syscall.SIGTERM) }

// Signal sends node i a signal that does not end the process.
func (c *Cluster) Signal(i int, sig syscall.Signal) { c.t.Helper(); c.signal(i, sig) }

// WaitExit waits until node i has ended by itself, and returns its exit error.
func (c *Cluster) WaitExit(i int) error {
	c.t.Helper()
	return c.waitForExit(i)
}

// Exited reports whether node i has ended by itself, and returns its exit error. It can then be started again.
func (c *Cluster) Exited(i int) (ended bool, err error) {
	n := c.nodes[i]
	select {
	case err := <-n.exitResult():
		n.markExited()
		return true, err
	default:
		return false, nil
	}
}

// Running reports whether node i runs. A node that has ended by itself counts as running until WaitExit or Exited has
// noticed that.
func (c *Cluster) Running(i int) bool {
	n := c.nodes[i]
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.cmd != nil
}

// Log returns the output of node i so far.
func (c *Cluster) Log(i int) string {
	data, err := os.ReadFile(c.nodes[i].LogFile)
	if err != nil {
		return err.Error()
	}
	return string(data)
}

// WaitHealthy waits until all running nodes are ready.
func (c *Cluster) WaitHealthy(timeout time.Duration) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), timeout)
	defer cancel()

	for i, n := range c.nodes {
		if !c.Running(i) {
			continue
		}
		for {
			err := c.CheckReady(ctx, i)
			if err == nil {
				break
			}

			select {
			case <-ctx.Done():
				c.t.Fatalf("%s is not ready after %v: %v", n.Name, timeout, err)
			case err := <-n.exitResult():
				n.markExited()
				c.t.Fatalf("%s ended before it was ready: %v\n%s", n.Name, err, c.Log(i))
			case <-time.After(20 * time.Millisecond):
			}
		}
	}
}

// CheckReady returns nil if node i reports that it is ready, and otherwise an error that includes its response.
func (c *Cluster) CheckReady(ctx context.Context, i int) error {
	body, err := c.fetch(ctx, i, "/readyz")
	if err != nil {
		return fmt.Errorf("%s is not ready: %w: %s", c.nodes[i].Name, err, body)
	}
	return nil
}

// Metrics returns the metrics of node i, as text.
func (c *Cluster) Metrics(ctx context.Context, i int) (string, error) {
	return c.fetch(ctx, i, "/metrics")
}

// fetch returns a page of node i's HTTP port.
func (c *Cluster) fetch(ctx context.Context, i int, path string) (string, error) {
	scheme := "http"
	if c.nodes[i].TLSDir != "" {
		scheme = "https"
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, scheme+"://"+c.nodes[i].HTTPAddr+path, nil)
	if err != nil {
		return "", err
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = errors.New(resp.Status)
	}
	return string(body), err
}

func (c *Cluster) signal(i int, sig syscall.Signal) {
	c.t.Helper()
	n := c.nodes[i]
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cmd == nil {
		c.t.Fatalf("%s is not running", n.Name)
	}
	if err := n.cmd.Process.Signal(sig); err != nil && !errors.Is(err, os.ErrProcessDone) {
		c.t.Fatalf("signal %s: %v", n.Name, err)
	}
}

func (c *Cluster) waitForExit(i int) error {
	c.t.Helper()
	n := c.nodes[i]
	select {
	case err := <-n.exitResult():
		n.markExited()
		return err
	case <-time.After(WaitTimeout):
		c.t.Fatalf("%s did not end within %v", n.Name, WaitTimeout)
		return nil
	}
}

// PID returns the process ID of the node, or 0 if it is not running.
func (n *Node) PID() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cmd == nil {
		return 0
	}
	return n.cmd.Process.Pid
}

// exitResult returns the channel that receives the result of the process.
func (n *Node) exitResult() chan error {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.done
}

func (n *Node) markExited() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cmd = nil
}

func (c *Cluster) cleanup() {
	for i, n := range c.nodes {
		if c.Running(i) {
			n.mu.Lock()
			err := n.cmd.Process.Kill()
			n.mu.Unlock()
			if err != nil && !errors.Is(err, os.ErrProcessDone) {
				c.t.Errorf("kill %s: %v", n.Name, err)
			}
			<-n.exitResult() //nolint:errcheck // the error only says that the node was killed
			n.markExited()
		}
		if c.t.Failed() {
			c.t.Logf("log of %s:\n%s", n.Name, lastBytes(c.Log(i), 20_000))
		}
	}
}

// lastBytes returns the end of a text.
func lastBytes(s string, most int) string {
	if len(s) <= most {
		return s
	}
	return "... " + s[len(s)-most:]
}

// nextBasePort is the next port that FreeBase tries. Each test process starts at a random one, below the ports that the
// system assigns by itself.
var nextBasePort = func() (n atomic.Int32) { n.Store(20_000 + rand.Int32N(8_000)); return }()

// FreeBase returns a base port for three nodes, as kvd dev and scripts/cluster.sh use it. Each node has three ports in
// a row, and the next node's start ten higher. The port after each three is free, too.
func FreeBase(t testing.TB) int {
	t.Helper()
	const tries, nodes, apart, ports = 100, 3, 10, 4
	for range tries {
		base := int(nextBasePort.Add(nodes * apart))
		free := true
		for i := range nodes * ports {
			// Probe by connecting. A listener could outlive its Close, in a process that a parallel test has just forked.
			conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(base+i/ports*apart+i%ports)))
			if err == nil {
				conn.Close()
				free = false
				break
			}
		}
		if free {
			return base
		}
	}

	t.Fatal("found no free ports")
	return 0
}
