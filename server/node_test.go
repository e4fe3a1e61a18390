package server_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/loopback"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestThreeNodes writes to three nodes, and follows their hints to the leader. It stops one node, continues, starts the node
// again, and finds all writes.
func TestThreeNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 3)
		for i := range 20 {
			c.putAnywhere(fmt.Sprintf("k%d", i), fmt.Sprintf("v%d", i))
		}

		m, err := c.clusterClient("n2").GetMap(testContext(t), &kvdpb.GetMapRequest{})
		if err != nil {
			t.Fatal(err)
		}
		if len(m.Map.Nodes) != 3 || len(m.Map.Shards) != 2 || len(m.SlotOwners) != 16384 || m.Node != "n2" || m.Map.ClusterId == "" {
			t.Fatalf("the map has %d nodes, %d shards, %d slots, node %q", len(m.Map.Nodes), len(m.Map.Shards), len(m.SlotOwners), m.Node)
		}
		if m.Map.Nodes[0].Incarnation != 0 || len(m.Map.Removed) > 0 {
			t.Errorf("the map for clients has data that only nodes need: %v", m.Map)
		}

		known, err := c.clusterClient("n2").GetMap(testContext(t), &kvdpb.GetMapRequest{Header: &kvdpb.Header{Epoch: m.Map.Epoch}, OnlyChanges: true})
		if err != nil || len(known.SlotOwners) != 0 || known.Map.Epoch != m.Map.Epoch {
			t.Fatalf("a client that has the map gets %d slots, epoch %d, %v", len(known.GetSlotOwners()), known.GetMap().GetEpoch(), err)
		}
		if len(known.Map.Nodes)+len(known.Map.Shards) != 0 || known.Map.ClusterId != m.Map.ClusterId || len(known.Leaders) == 0 {
			t.Errorf("a client that has the map gets %v", known)
		}

		c.stop("n1")
		for i := range 20 {
			c.putAnywhere(fmt.Sprintf("k%d", i), fmt.Sprintf("w%d", i))
		}

		c.start("n1")
		c.waitReady()
		eventually(t, func() error {
			for i := range 20 {
				req := getReq(fmt.Sprintf("k%d", i))
				req.Stale = true
				resp, err := c.kvClient("n1").Get(testContext(t), req)
				if err != nil {
					return err
				}
				if string(resp.Kv.GetValue()) != fmt.Sprintf("w%d", i) {
					return fmt.Errorf("key %d: %w", i, errNotYet)
				}
				if resp.Header.StalenessMs > 5000 {
					return fmt.Errorf("stale by %d ms", resp.Header.StalenessMs)
				}
			}
			return nil
		})

		// Without two of the nodes there is no quorum, and calls fail.
		c.stop("n1")
		c.stop("n2")
		ctx := poll.Expiring(t, 2*time.Second)
		if _, err := c.kvClient("n3").Put(ctx, putReq("k1", "x")); err == nil {
			t.Error("a write without a quorum was acknowledged")
		}
		if _, err := c.kvClient("n3").Get(ctx, getReq("k1")); err == nil {
			t.Error("a linearizable read without a quorum got a response")
		}
		eventually(t, func() error {
			if c.nodes["n3"].Ready() == nil {
				return errNotYet
			}
			return nil
		})
	})
}

// putAnywhere writes through any node, like a client without a cluster map.
func (c *cluster) putAnywhere(key, value string) {
	c.t.Helper()
	conns := map[string]kvdpb.KVClient{}
	next := ""
	eventually(c.t, func() error {
		if c.nodes[next] == nil {
			for next = range c.nodes { // any
				break
			}
		}
		if conns[next] == nil {
			conns[next] = c.kvClient(next)
		}

		_, err := conns[next].Put(testContext(c.t), putReq(key, value))
		if err != nil {
			next = errorDetail(err).GetLeader()
		}
		return err
	})
}

// TestNotLeader checks that a node that does not lead names the leader.
func TestNotLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 3)
		kvs := c.kvClients()

		eventually(t, func() error {
			hints := 0
			for _, kv := range kvs {
				_, err := kv.Get(testContext(t), getReq("k"))
				if err == nil {
					continue
				}
				e, err := wantNotLeader(t, err)
				if err != nil {
					return err
				}
				if e.Leader == "" {
					return errNotYet
				}
				if e.LeaderAddr != c.nodes[e.Leader].ClientAddr() || e.Shard == 0 {
					return fmt.Errorf("hint %v; %s is at %s", e, e.Leader, c.nodes[e.Leader].ClientAddr())
				}
				hints++
			}

			if hints != 2 {
				return fmt.Errorf("%d hints of 2: %w", hints, errNotYet)
			}
			return nil
		})
	})
}

// TestHandOver: a node that transfers leadership continues as a follower.
func TestHandOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 3)
		c.putAnywhere("k", "v")
		kvs := c.kvClients()

		// On a busy host, a transfer may take longer than Raft allows, or the preferred leader may have taken over again before
		// the second Get.
		eventually(t, func() error {
			for name, kv := range kvs {
				if _, err := kv.Get(testContext(t), getReq("k")); err != nil {
					continue
				}
				if err := c.nodes[name].HandOver(testContext(t)); err != nil {
					return err
				}
				_, err := kv.Get(testContext(t), getReq("k"))
				if err == nil {
					return fmt.Errorf("%s leads after it has transferred leadership: %w", name, errNotYet)
				}
				_, err = wantNotLeader(t, err)
				return err
			}
			return fmt.Errorf("no node leads the key's shard: %w", errNotYet)
		})
		c.putAnywhere("k", "w")
	})
}

// TestRestartWithNewAddresses: a restarted node has all its data, even with new addresses.
func TestRestartWithNewAddresses(t *testing.T) {
	c := startCluster(t, 1)
	if _, err := c.kvClient("n1").Put(testContext(t), putReq("k", "v")); err != nil {
		t.Fatal(err)
	}

	c.stop("n1")
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	c.peers["n1"] = ln.Addr().String()
	c.heldPorts[c.peers["n1"]] = ln
	c.start("n1")
	c.waitReady()

	got, err := c.kvClient("n1").Get(testContext(t), getReq("k"))
	if err != nil || string(got.Kv.GetValue()) != "v" {
		t.Fatalf("got %v, %v", got, err)
	}
	eventually(t, func() error {
		m, err := c.clusterClient("n1").GetMap(testContext(t), &kvdpb.GetMapRequest{})
		if err != nil {
			return err
		}
		if n := m.Map.Nodes[0]; n.PeerAddr != c.peers["n1"] || n.ClientAddr != c.nodes["n1"].ClientAddr() {
			return fmt.Errorf("the map has %v: %w", n, errNotYet)
		}
		return nil
	})
}

func TestStatusAndDisk(t *testing.T) {
	t.Setenv("TMPDIR", "") // use a real disk: a sync in memory may take less than a microsecond, which counts as 0
	c := startCluster(t, 1)
	if _, err := c.kvClient("n1").Put(testContext(t), putReq("k", "v")); err != nil {
		t.Fatal(err)
	}

	st, err := c.clusterClient("n1").NodeStatus(testContext(t), &kvdpb.NodeStatusRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if st.Node != "n1" || st.Version != "test" || st.NotReady != "" || len(st.Replicas) < 2 {
		t.Fatalf("status %v", st)
	}

	var keys uint64
	for _, r := range st.Replicas {
		if r.Role != "leader" || r.Leader != "n1" || r.Term == 0 || r.Applied == 0 {
			t.Errorf("replica %v", r)
		}
		if r.Shard != 0 {
			keys += r.Keys
		}
	}
	if keys != 1 {
		t.Errorf("%d keys", keys)
	}

	stream, err := c.clusterClient("n1").CheckDisk(testContext(t), &kvdpb.CheckDiskRequest{})
	if err != nil {
		t.Fatal(err)
	}
	replicas, disks := 0, 0
	for {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}

		if len(resp.Faults) > 0 {
			t.Errorf("faults: %v", resp)
		}
		if resp.Shard != nil {
			replicas++
			continue
		}
		disks++
		if resp.SyncP50Us == 0 || resp.SyncP99Us < resp.SyncP50Us || resp.Path == "" {
			t.Errorf("disk: %v", resp)
		}
	}
	if replicas != 3 || disks != 1 { // two shards and the meta shard
		t.Errorf("%d replicas and %d disks were checked", replicas, disks)
	}
}

func fetchPage(t *testing.T, url string) (int, string) {
	t.Helper()
	req, err := http.NewRequestWithContext(testContext(t), http.MethodGet, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, string(body)
}

func TestHTTPPages(t *testing.T) {
	c := startCluster(t, 1)
	if _, err := c.kvClient("n1").Put(testContext(t), putReq("k", "v")); err != nil {
		t.Fatal(err)
	}
	if _, err := kvdpb.NewLeaseClient(dial(t, c.nodes["n1"].ClientAddr())).Grant(testContext(t), &kvdpb.LeaseGrantRequest{TtlMs: 1000}); err != nil {
		t.Fatal(err)
	}

	base := "http://" + c.nodes["n1"].HTTPAddr()
	for _, p := range []string{"/livez", "/readyz"} {
		if code, body := fetchPage(t, base+p); code != http.StatusOK || body != "ok\n" {
			t.Errorf("%s returned %d %q", p, code, body)
		}
	}

	_, body := fetchPage(t, base+"/metrics")
	for _, want := range []string{
		`kvd_request_duration_seconds_count{code="OK",method="Put"} 1`,
		`kvd_request_duration_seconds_count{code="OK",method="Lease.Grant"} 1`,
		"kvd_batch_streams 0", "go_goroutines", "process_resident_memory_bytes",
	} {
		if !strings.Contains(body, want) {
			t.Errorf("/metrics has no %s", want)
		}
	}

	_, body = fetchPage(t, base+"/version")
	var version map[string]string
	if err := json.Unmarshal([]byte(body), &version); err != nil || version["version"] != "test" || version["node"] != "n1" {
		t.Errorf("/version returned %s", body)
	}
	if code, _ := fetchPage(t, base+"/debug/pprof/goroutine?debug=1"); code != http.StatusOK {
		t.Errorf("/debug/pprof/goroutine returned %d", code)
	}

	health := grpc_health_v1.NewHealthClient(dial(t, c.nodes["n1"].ClientAddr()))
	eventually(t, func() error {
		resp, err := health.Check(testContext(t), &grpc_health_v1.HealthCheckRequest{Service: "kvd.v1.KV"})
		if err != nil {
			return err
		}
		if resp.Status != grpc_health_v1.HealthCheckResponse_SERVING {
			return errNotYet
		}
		return nil
	})
}

// TestNotReady checks the errors of a node whose two peers are missing.
func TestNotReady(t *testing.T) {
	peers := loopback.Free(t, 3)
	cfg := server.Config{
		Name:           "n1",
		DataDir:        t.TempDir(),
		ListenClient:   "127.0.0.1:0",
		ListenHTTP:     "127.0.0.1:0",
		ListenPeer:     peers[0],
		InitialCluster: map[string]string{"n1": peers[0], "n2": peers[1], "n3": peers[2]},
		Timing:         testTiming,
	}
	n := openNode(t, cfg)
	code, body := fetchPage(t, "http://"+n.HTTPAddr()+"/readyz")
	if code != http.StatusServiceUnavailable || len(body) < 10 {
		t.Errorf("/readyz returned %d %q", code, body)
	}
	if code, _ := fetchPage(t, "http://"+n.HTTPAddr()+"/livez"); code != http.StatusOK {
		t.Errorf("/livez returned %d", code)
	}
}

func openNode(t *testing.T, cfg server.Config) *server.Node {
	t.Helper()
	n := openNodeWithoutCleanup(t, cfg)
	t.Cleanup(func() { closeNode(t, n) })
	return n
}

// singleNodeConfig returns the config of a single node on free ports.
func singleNodeConfig(dir string) server.Config {
	return server.Config{
		DataDir:      dir,
		Shards:       server.DefaultShards,
		ListenClient: "127.0.0.1:0",
		ListenPeer:   "127.0.0.1:0",
		ListenHTTP:   "127.0.0.1:0",
		Timing:       testTiming,
	}
}

// TestRejectedStarts tries to start nodes with errors in the config, or with a port or directory in use. After each, a
// correct start succeeds.
func TestRejectedStarts(t *testing.T) {
	busy, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer busy.Close()
	dir := t.TempDir()
	running := openNode(t, singleNodeConfig(filepath.Join(dir, "running")))

	foreign := filepath.Join(dir, "foreign")
	if err := os.MkdirAll(foreign, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(foreign, "thesis.txt"), []byte("dear"), 0o600); err != nil {
		t.Fatal(err)
	}
	corrupt := filepath.Join(dir, "damaged")
	closeNode(t, openNodeWithoutCleanup(t, singleNodeConfig(corrupt)))
	if err := os.WriteFile(filepath.Join(corrupt, "node.json"), []byte(`{"format`), 0o600); err != nil {
		t.Fatal(err)
	}
	initialized := filepath.Join(dir, "made")
	closeNode(t, openNodeWithoutCleanup(t, singleNodeConfig(initialized)))

	for _, c := range []struct {
		name    string
		change  func(*server.Config)
		wantErr error
		want    []string
	}{
		{"client port in use", func(c *server.Config) { c.ListenClient = busy.Addr().String() }, nil, []string{"in use", "--listen-client", busy.Addr().String()}},
		{"peer port in use", func(c *server.Config) { c.ListenPeer = busy.Addr().String() }, nil, []string{"in use", "--listen-peer"}},
		{"HTTP port in use", func(c *server.Config) { c.ListenHTTP = busy.Addr().String() }, nil, []string{"in use", "--listen-http"}},
		{"directory in use", func(c *server.Config) { c.DataDir = filepath.Join(dir, "running") }, shard.ErrDirInUse, nil},
		{"foreign directory", func(c *server.Config) { c.DataDir = foreign }, shard.ErrForeignDir, []string{"thesis.txt"}},
		{"corrupt directory", func(c *server.Config) { c.DataDir = corrupt }, shard.ErrCorruptDir, []string{"node.json"}},
		{"directory of another node", func(c *server.Config) { c.DataDir, c.Name = initialized, "n9" }, shard.ErrForeignDir, []string{"n9"}},
		{"other shards", func(c *server.Config) { c.DataDir, c.Shards = initialized, 5 }, nil, []string{"--shards", "created with 4"}},
		{"directory is a file", func(c *server.Config) { c.DataDir = filepath.Join(foreign, "thesis.txt") }, nil, []string{"thesis.txt"}},
	} {
		cfg := singleNodeConfig(filepath.Join(dir, "fresh"))
		c.change(&cfg)
		n, err := server.Open(t.Context(), cfg)
		if err == nil {
			closeNode(t, n)
			t.Errorf("%s: it started", c.name)
			continue
		}

		if c.wantErr != nil && !errors.Is(err, c.wantErr) {
			t.Errorf("%s: %v is not %v", c.name, err, c.wantErr)
		}
		for _, part := range c.want {
			if !strings.Contains(err.Error(), part) {
				t.Errorf("%s: %q does not say %q", c.name, err, part)
			}
		}
	}

	if err := running.Ready(); err != nil && !errors.Is(err, errNotYet) {
		eventually(t, running.Ready)
	}
	closeNode(t, openNodeWithoutCleanup(t, singleNodeConfig(initialized)))
	if data, err := os.ReadFile(filepath.Join(foreign, "thesis.txt")); err != nil || string(data) != "dear" {
		t.Errorf("the foreign file was touched: %q, %v", data, err)
	}
}

func openNodeWithoutCleanup(t *testing.T, cfg server.Config) *server.Node {
	t.Helper()
	n, err := server.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	return n
}

func closeNode(t *testing.T, n *server.Node) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), poll.Timeout())
	defer cancel()
	if err := n.Close(ctx); err != nil {
		t.Errorf("close: %v", err)
	}
}

// TestCloseKeepsAcknowledgedWrites closes a node under load. Acknowledged writes are there afterwards, and streams end
// with a reason.
func TestCloseKeepsAcknowledgedWrites(t *testing.T) {
	c := startCluster(t, 1)
	b := openBatch(t, c.kvClient("n1"))
	acked, underLoad := make(chan int, 1), make(chan struct{})
	go func() {
		n := 0
		for {
			resp, err := b.stream.Recv()
			if err != nil {
				if e := errorDetail(err); e == nil || e.Reason != kvdpb.Reason_REASON_STOPPING {
					t.Errorf("the stream ended with %v", err)
				}
				acked <- n
				return
			}
			if resp.Error == nil && resp.Writes[0].Error == nil {
				n++
				if n == 10 {
					close(underLoad)
				}
			}
		}
	}()

	go func() {
		for i := 1; ; i++ {
			if b.stream.Send(&kvdpb.BatchRequest{Id: uint64(i), Writes: []*kvdpb.WriteOp{putOp(fmt.Sprintf("{t}%d", i), "v")}}) != nil {
				return
			}
		}
	}()
	select {
	case <-underLoad:
	case <-time.After(poll.Timeout()):
		t.Fatal("nothing is acknowledged")
	}

	c.stop("n1")
	n := <-acked
	c.start("n1")
	c.waitReady()
	if stored := len(scanBothShards(t, c.kvClient("n1"), &kvdpb.RangeRequest{KeysOnly: true})); stored < n {
		t.Errorf("%d writes were acknowledged, %d are there", n, stored)
	}
}
