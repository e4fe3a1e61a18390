package releases

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/loopback"
	"github.com/kvd-io/kvd/test/harness/poll"
)

const (
	// patience bounds each wait for the cluster.
	patience     = 30 * time.Second
	pollInterval = 100 * time.Millisecond
	// initialShards is the number of shards before the slot move.
	initialShards = 3
	// writers is the number of concurrent transactions at the kill.
	writers = 24
)

// nodeFlags make the nodes store their data in different ways. The first one also has prepared transactions in its data files.
var nodeFlags = [][]string{{"--memtable-bytes", "1024"}, {"--log-store", "boltdb"}, {}}

// TestCapture adds the samples of the release whose binaries are in the directory CAPTURE; see the package comment. If CAPTURE_FROM
// has the binaries of an earlier release, they create the cluster, and the upgrade is never finalized.
func TestCapture(t *testing.T) {
	binaries, name := os.Getenv("CAPTURE"), os.Getenv("CAPTURE_NAME")
	if binaries == "" {
		t.Skip("set CAPTURE and CAPTURE_NAME to add the samples of a release")
	}
	if name == "" {
		t.Fatal("set CAPTURE_NAME to the version of the release")
	}

	for kind, data := range capture(t, cmp.Or(os.Getenv("CAPTURE_FROM"), binaries), binaries) {
		f, err := os.OpenFile(samplePath(kind, name), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
		check(t, err)
		_, err = f.Write(data)
		check(t, errors.Join(err, f.Close()))
	}
}

// recording is a cluster of real processes that becomes a sample. It uses no current client, which may reject old clusters.
type recording struct {
	sample
	t         *testing.T
	binaries  string
	env       []string // of kvctl
	processes []*exec.Cmd
	// isUnfinalized is set if a later release takes over the cluster.
	isUnfinalized bool
	// timersStarted is when the first shortTTL began.
	timersStarted time.Time
}

// capture returns the samples by kind. The binaries in `first` create the cluster, and those in `last` are killed.
func capture(t *testing.T, first, last string) map[string][]byte {
	r := newRecording(t, first)
	r.isUnfinalized = last != first
	r.start()
	r.writeFirstHalf()
	if r.isUnfinalized {
		r.kill()
		r.binaries = last
		r.start()
	}

	finishBackups := r.startBackups()
	r.writeSecondHalf()
	r.report()
	samples := map[string][]byte{}
	if r.Level >= withOperations {
		finishBackups()
		r.Time = time.Now()
		samples[backupKind] = r.pack(t, clusterKeyFile, plainBackup, encryptedBackup)
	}

	samples[directoryKind] = r.killUntilUnfinished()
	return samples
}

func newRecording(t *testing.T, binaries string) *recording {
	r := &recording{t: t, binaries: binaries, sample: sample{dir: t.TempDir()}}
	t.Cleanup(r.kill)

	const portsPerNode = 6
	var endpoints []string
	for a := range slices.Chunk(loopback.Free(t, len(nodeFlags)*portsPerNode), portsPerNode) {
		name := fmt.Sprintf("n%d", len(r.Nodes)+1)
		r.Nodes = append(r.Nodes, node{Name: name, Client: a[0], Peer: a[1], HTTP: a[2], Etcd: a[3], Consul: a[4], ZooKeeper: a[5]})
		endpoints = append(endpoints, a[0])
	}
	r.env = []string{"KVCTL_CONFIG=" + r.path("no-contexts"), "KVCTL_ENDPOINTS=" + strings.Join(endpoints, ",")}

	// The flags of the nodes depend on the level, which only a running cluster reports.
	check(t, os.WriteFile(r.path(clusterKeyFile), nil, 0o600))
	r.start()
	m, err := r.clusterMap()
	check(t, err)
	r.Level = m.FeatureLevel
	r.kill()
	r.removeDirectories()

	if r.Level >= withOperations {
		check(t, os.Remove(r.path(clusterKeyFile)))
		r.kvctl("cert", "create-key", r.path(clusterKeyFile))
		r.env = append(r.env, "KVCTL_CA="+r.path("cluster.crt"))
	}
	return r
}

// start starts all nodes, and waits until they are healthy.
func (r *recording) start() {
	r.t.Helper()
	for i := range r.Nodes {
		r.processes = append(r.processes, r.launch(i))
	}
	poll.Eventually(r.t, patience, pollInterval, func() error {
		_, err := r.tryKvctl("check", "health")
		return err
	})
}

// launch returns the process of a node.
func (r *recording) launch(index int) *exec.Cmd {
	var peers []string
	for _, n := range r.Nodes {
		peers = append(peers, n.Name+"="+n.Peer)
	}

	n := r.Nodes[index]
	args := []string{
		"start", "--name", n.Name, "--data-dir", r.path(n.Name),
		"--listen-client", n.Client, "--listen-peer", n.Peer, "--listen-http", n.HTTP,
		"--initial-cluster", strings.Join(peers, ","), "--shards", fmt.Sprint(initialShards),
	}
	if r.Level >= withOperations {
		args = append(args, "--cluster-key-file", r.path(clusterKeyFile), "--listen-etcd", n.Etcd)
	}
	if r.Level >= withQuotas {
		args = append(args, "--listen-consul", n.Consul)
	}
	if r.Level >= withZooKeeper {
		args = append(args, "--listen-zookeeper", n.ZooKeeper)
	}

	cmd := exec.CommandContext(r.t.Context(), filepath.Join(r.binaries, "kvd"), append(args, nodeFlags[index]...)...)
	cmd.Env = []string{}
	cmd.Stderr = r.t.Output()
	check(r.t, cmd.Start())
	return cmd
}

// kill sends SIGKILL to all nodes.
func (r *recording) kill() {
	killAll(r.processes...)
	r.processes = nil
}

func killAll(processes ...*exec.Cmd) {
	for _, cmd := range processes {
		_ = cmd.Process.Kill() // it may have exited
	}
	for _, cmd := range processes {
		_ = cmd.Wait() // reports the signal
	}
}

func (r *recording) removeDirectories() {
	for _, n := range r.Nodes {
		check(r.t, os.RemoveAll(r.path(n.Name)))
	}
}

func (r *recording) packDirectories() []byte {
	names := []string{clusterKeyFile}
	for _, n := range r.Nodes {
		names = append(names, n.Name)
	}
	return r.pack(r.t, names...)
}

func (r *recording) command(args ...string) *exec.Cmd {
	cmd := exec.CommandContext(r.t.Context(), filepath.Join(r.binaries, "kvctl"), args...)
	cmd.Env = r.env
	return cmd
}

func (r *recording) tryKvctl(args ...string) (string, error) {
	var stderr bytes.Buffer
	cmd := r.command(append(args, "--timeout", "20s")...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("kvctl %.100q: %w: %.500s%.500s", args, err, out, &stderr)
	}
	return strings.TrimSpace(string(out)), nil
}

func (r *recording) kvctl(args ...string) string {
	r.t.Helper()
	out, err := r.tryKvctl(args...)
	check(r.t, err)
	return out
}

// kvctlJSON decodes the output of a command.
func (r *recording) kvctlJSON(result any, args ...string) {
	r.t.Helper()
	check(r.t, json.Unmarshal([]byte(r.kvctl(append(args, "-o", "json")...)), result))
}

// background starts a kvctl that runs until it is killed.
func (r *recording) background(args ...string) *exec.Cmd {
	cmd := r.command(args...)
	cmd.Stderr = r.t.Output()
	check(r.t, cmd.Start())
	r.t.Cleanup(func() { killAll(cmd) })
	return cmd
}

func dialTCP(ctx context.Context, addr string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

func (r *recording) clusterMap() (*kvdpb.ClusterMap, error) {
	conn := r.connect(r.t, r.Nodes[0], dialTCP)
	defer conn.Close()
	resp, err := kvdpb.NewClusterClient(conn).GetMap(r.t.Context(), &kvdpb.GetMapRequest{})
	return resp.GetMap(), err
}

// killUntilUnfinished kills the cluster under load, and returns its directories. What a kill leaves unfinished is a matter of
// chance, so it repeats that from the same state until everything is there.
func (r *recording) killUntilUnfinished() []byte {
	r.kill()
	before := r.packDirectories()
	for {
		r.start()
		r.killUnderLoad()
		r.Time = time.Now()
		if age := r.Time.Sub(r.timersStarted); age > shortTTL-2*downtime {
			r.t.Fatalf("no kill within %v has left enough work unfinished: run the capture again, on an idle host", age)
		}

		data := r.packDirectories()
		work := inspect(r.t, openSample(r.t, data))
		err := work.checkComplete(r.Level)
		r.t.Logf("killed after %d transactions, with %+v: %v", len(r.Acknowledged), work, err)
		if err == nil {
			return data
		}
		r.removeDirectories()
		unpack(r.t, before, r.dir)
	}
}

// killUnderLoad kills the cluster while slots move, and while cross-shard transactions run.
func (r *recording) killUnderLoad() {
	var conns []*grpc.ClientConn
	for _, n := range r.Nodes {
		conn := r.connect(r.t, n, dialTCP)
		defer conn.Close()
		conn.Connect()
		conns = append(conns, conn)
	}
	if r.Level >= withOperations {
		r.kvctl("shard", "add")
		poll.Eventually(r.t, patience, time.Millisecond, poll.True("a move", func() bool {
			resp, err := kvdpb.NewClusterClient(conns[0]).GetMap(r.t.Context(), &kvdpb.GetMapRequest{})
			return err == nil && len(resp.Map.Moves) > 0 && slices.ContainsFunc(resp.Leaders, func(l *kvdpb.ShardLeader) bool {
				return l.Shard > initialShards && l.Node != ""
			})
		}))
	}

	ctx, cancel := context.WithTimeout(r.t.Context(), patience)
	defer cancel()
	var (
		last  atomic.Int64
		mu    sync.Mutex // guards r.Acknowledged
		group sync.WaitGroup
	)
	r.Acknowledged = nil
	const fewest, spread = 4, 40
	enough := fewest + rand.IntN(spread)
	for range writers {
		group.Go(func() {
			for ctx.Err() == nil {
				// A failed transaction is not retried, so that it takes effect at most once. Most fail because the node is not the leader.
				n := int(last.Add(1))
				if _, err := kvdpb.NewKVClient(conns[rand.IntN(len(conns))]).Txn(ctx, txnRequest(n)); err != nil {
					continue
				}

				mu.Lock()
				r.Acknowledged = append(r.Acknowledged, n)
				if len(r.Acknowledged) == enough {
					r.kill()
					cancel()
				}
				mu.Unlock()
			}
		})
	}
	group.Wait()
	if len(r.Acknowledged) < enough {
		r.t.Fatalf("got %d acknowledged transactions, want %d", len(r.Acknowledged), enough)
	}
}
