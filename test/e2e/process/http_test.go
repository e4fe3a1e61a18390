package process

import (
	"bufio"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection/grpc_reflection_v1"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// requiredMetrics has the metrics on which operators and dashboards rely, with their types, and a label that each must have.
var requiredMetrics = []struct{ name, kind, label string }{
	{"kvd_shard_leader", "gauge", "shard"},
	{"kvd_shard_has_leader", "gauge", "shard"},
	{"kvd_shard_term", "gauge", "shard"},
	{"kvd_shard_applied_index", "gauge", "shard"},
	{"kvd_shard_committed_index", "gauge", "shard"},
	{"kvd_shard_revision", "gauge", "shard"},
	{"kvd_shard_leaderships_total", "counter", "shard"},
	{"kvd_shard_proposal_seconds", "histogram", "shard"},
	{"kvd_shard_entry_commands", "histogram", "shard"},
	{"kvd_shard_queue_groups", "gauge", "shard"},
	{"kvd_shard_queue_bytes", "gauge", "shard"},
	{"kvd_fsm_apply_seconds", "histogram", "shard"},
	{"kvd_fsm_batch_commands", "histogram", "shard"},
	{"kvd_fsm_txns_total", "counter", "branch"},
	{"kvd_txn_attempts_total", "counter", "outcome"},
	{"kvd_txn_phase_seconds", "histogram", "phase"},
	{"kvd_txn_wait_seconds", "histogram", "for"},
	{"kvd_txn_settled_total", "counter", "outcome"},
	{"kvd_txn_prepared", "gauge", "shard"},
	{"kvd_fsm_commit_violations_total", "counter", "shard"},
	{"kvd_txn_in_doubt_seconds", "gauge", "shard"},
	{"kvd_txn_decided", "gauge", "shard"},
	{"kvd_shard_load", "gauge", "shard"},
	{"kvd_move_bytes_total", "counter", ""},
	{"kvd_move_wait_seconds", "histogram", ""},
	{"kvd_backup_age_seconds", "gauge", "archive"},
	{"kvd_backup_drill_age_seconds", "gauge", "archive"},
	{"kvd_leases", "gauge", "shard"},
	{"kvd_lock_tickets", "gauge", "shard"},
	{"kvd_log_append_seconds", "histogram", "shard"}, // includes the fsync
	{"kvd_log_append_entries", "histogram", "shard"},
	{"kvd_nodelog_sync_seconds", "histogram", ""}, // empty with --log-store boltdb
	{"kvd_nodelog_sync_groups", "histogram", ""},
	{"kvd_nodelog_written_bytes_total", "counter", ""},
	{"kvd_nodelog_segments", "gauge", ""},
	{"kvd_nodelog_live_segments", "gauge", ""},
	{"kvd_nodelog_live_bytes", "gauge", ""},
	{"kvd_store_keys", "gauge", "shard"},
	{"kvd_store_file_bytes", "gauge", "shard"},
	{"kvd_store_memtable_bytes", "gauge", "shard"},
	{"kvd_store_memtable_share", "gauge", "shard"},
	{"kvd_request_duration_seconds", "histogram", "method"},
	{"kvd_requests_in_flight", "gauge", ""},
	{"kvd_batch_writes", "histogram", ""},
	{"kvd_peer_connections", "gauge", ""},
	{"kvd_clock_offset_seconds", "gauge", ""},
	{"kvd_map_epoch", "gauge", ""},
	{"kvd_map_nodes", "gauge", ""},
	{"go_goroutines", "gauge", ""},
	{"process_resident_memory_bytes", "gauge", ""},
}

// certificateMetrics has the metrics that only nodes with TLS have.
var certificateMetrics = []string{"kvd_certificate_expires_seconds", "kvd_certificate_warning"}

// TestMonitoring: the HTTP and gRPC ports of a node serve metrics, health checks and profiles. They report the state
// correctly with and without a majority.
func TestMonitoring(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{})
	cl := c.Client()
	if _, err := cl.Put(t.Context(), "k", []byte("v")); err != nil {
		t.Fatal(err)
	}
	t.Run("Metrics", func(t *testing.T) { testMetrics(t, c, cl) })
	t.Run("Healthy", func(t *testing.T) { testHealthy(t, c.Node(0).HTTPAddr) })
	t.Run("Pprof", func(t *testing.T) { testPprof(t, c.Node(0).HTTPAddr) })
	t.Run("GRPC", func(t *testing.T) { testGRPC(t, c.Node(0).ClientAddr) })
	awaitReplicasCaughtUp(t, cl)
	c.Kill(1)
	c.Kill(2)
	t.Run("NoQuorum", func(t *testing.T) { testNoQuorum(t, c) })
}

// fetchPage returns the HTTP status and the body of a page.
func fetchPage(t *testing.T, addr, path string) (int, string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), cluster.WaitTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+addr+path, nil)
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

// fetchPageWhenReady is like fetchPage, but retries as long as the node is not ready: on a busy host, a shard can briefly
// be without a leader.
func fetchPageWhenReady(t *testing.T, addr, path string) (status int, body string) {
	t.Helper()
	for end := time.Now().Add(cluster.WaitTimeout); ; time.Sleep(50 * time.Millisecond) {
		status, body = fetchPage(t, addr, path)
		if status != http.StatusServiceUnavailable || time.Now().After(end) {
			return status, body
		}
	}
}

func testMetrics(t *testing.T, c *cluster.Cluster, cl *client.Client) {
	puts := make([]client.Op, 64) // enough to reach all shards
	for i := range puts {
		puts[i] = client.OpPut(strconv.Itoa(i), nil)
	}
	if _, err := cl.Txn(t.Context(), client.Txn{Then: puts}); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"/backups", kvdpb.MirrorNotePrefix + "west"} {
		if err := cl.Admin().ReportArchive(t.Context(), client.ArchiveReport{Archive: name, Revision: 1, Drilled: time.Now()}); err != nil {
			t.Fatal(err)
		}
	}

	var types, samples map[string]string
	eventually(t, func() bool { // appears after all nodes have reported to the leader of the meta shard
		types, samples = scrapeMetrics(t, c)
		return types["kvd_nodes"] != ""
	})
	for _, name := range usedMetrics(t) {
		if types[name] == "" && !slices.Contains(certificateMetrics, name) {
			t.Errorf("/metrics has no %s, which the alerts or the dashboard in deploy use", name)
		}
	}

	for _, f := range requiredMetrics {
		if types[f.name] != f.kind {
			t.Errorf("/metrics has %s as a %q, want a %s", f.name, types[f.name], f.kind)
			continue
		}
		if labels, ok := samples[f.name]; !ok || !strings.Contains(labels, f.label) {
			t.Errorf("/metrics has %s with labels {%s, want %q among them", f.name, labels, f.label)
		}
	}
}

// scrapeMetrics returns the type of each metric, and the labels of one of its samples. It merges the metrics of all
// nodes, because leaders have metrics that followers lack.
func scrapeMetrics(t *testing.T, c *cluster.Cluster) (types, samples map[string]string) {
	t.Helper()
	types, samples = map[string]string{}, map[string]string{}
	for i := range 3 {
		status, body := fetchPage(t, c.Node(i).HTTPAddr, "/metrics")
		if status != http.StatusOK {
			t.Fatalf("/metrics: status %d", status)
		}

		lines := bufio.NewScanner(strings.NewReader(body))
		for lines.Scan() {
			fields := strings.Fields(lines.Text())
			switch {
			case strings.HasPrefix(lines.Text(), "# TYPE "):
				types[fields[2]] = fields[3]
			case !strings.HasPrefix(lines.Text(), "#"):
				name, labels, _ := strings.Cut(lines.Text(), "{")
				name, _, _ = strings.Cut(name, " ")
				samples[strings.TrimSuffix(name, "_count")] = labels
			}
		}
	}
	return types, samples
}

// usedMetrics returns the metrics that occur in the alerts and the dashboard in deploy.
func usedMetrics(t *testing.T) (names []string) {
	t.Helper()
	for _, file := range []string{"prometheus/kvd.rules.yaml", "grafana/kvd.json"} {
		text, err := os.ReadFile("../../../deploy/" + file)
		if err != nil {
			t.Fatal(err)
		}
		found := regexp.MustCompile(`\b(kvd|process)_[a-z_]+`).FindAllString(string(text), -1)
		if len(found) == 0 {
			t.Errorf("%s uses no metrics", file)
		}
		for _, name := range found {
			for _, part := range []string{"_bucket", "_count", "_sum"} { // suffixes of histograms
				name = strings.TrimSuffix(name, part)
			}
			names = append(names, name)
		}
	}
	return names
}

func testHealthy(t *testing.T, addr string) {
	for _, path := range []string{"/livez", "/readyz"} {
		if status, body := fetchPageWhenReady(t, addr, path); status != http.StatusOK || body != "ok\n" {
			t.Errorf("%s: %d %q, want 200 and ok", path, status, body)
		}
	}
	status, body := fetchPage(t, addr, "/version")
	var v map[string]string
	if err := json.Unmarshal([]byte(body), &v); status != http.StatusOK || err != nil || v["version"] == "" || v["go"] == "" || v["node"] != "n1" {
		t.Errorf("/version: %d %q, %v", status, body, err)
	}
	if status, _ := fetchPage(t, addr, "/absent"); status != http.StatusNotFound {
		t.Errorf("/absent: status %d", status)
	}
}

func testPprof(t *testing.T, addr string) {
	for _, path := range []string{"/debug/pprof/", "/debug/pprof/cmdline", "/debug/pprof/heap", "/debug/pprof/goroutine?debug=1"} {
		if status, body := fetchPage(t, addr, path); status != http.StatusOK || body == "" {
			t.Errorf("%s: status %d, %d bytes", path, status, len(body))
		}
	}
}

// dialGRPC returns a gRPC connection without TLS.
func dialGRPC(t *testing.T, addr string) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func testGRPC(t *testing.T, addr string) {
	ctx, cancel := context.WithTimeout(t.Context(), cluster.WaitTimeout)
	defer cancel()
	conn := dialGRPC(t, addr)
	for _, service := range []string{"", "kvd.v1.KV", "kvd.v1.Cluster", "kvd.v1.Lease", "kvd.v1.Lock"} {
		eventually(t, func() bool {
			health, err := grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{Service: service})
			if err != nil {
				t.Fatalf("health of %q: %v", service, err)
			}
			return health.Status == grpc_health_v1.HealthCheckResponse_SERVING
		})
	}

	stream, err := grpc_reflection_v1.NewServerReflectionClient(conn).ServerReflectionInfo(ctx)
	if err != nil {
		t.Fatal(err)
	}
	request := &grpc_reflection_v1.ServerReflectionRequest{
		MessageRequest: &grpc_reflection_v1.ServerReflectionRequest_ListServices{},
	}
	if err := stream.Send(request); err != nil {
		t.Fatal(err)
	}
	response, err := stream.Recv()
	if err != nil {
		t.Fatal(err)
	}

	var names []string
	for _, s := range response.GetListServicesResponse().GetService() {
		names = append(names, s.Name)
	}
	for _, want := range []string{"kvd.v1.KV", "kvd.v1.Cluster", "grpc.health.v1.Health"} {
		if !slices.Contains(names, want) {
			t.Errorf("reflection lists %v, not %s", names, want)
		}
	}
}

// testNoQuorum: two of three nodes are dead. The third one is alive, but not ready, and reports the reason. kvctl reports
// it, too.
func testNoQuorum(t *testing.T, c *cluster.Cluster) {
	addr := c.Node(0).HTTPAddr
	var status int
	var reason string
	for end := time.Now().Add(cluster.WaitTimeout); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
		status, reason = fetchPage(t, addr, "/readyz")
		if status != http.StatusOK {
			break
		}
	}
	if status != http.StatusServiceUnavailable || !strings.Contains(reason, "shard") || !strings.Contains(reason, "leader") {
		t.Errorf("/readyz without a quorum: %d %q, want 503 and the shard without a leader", status, reason)
	}
	if status, body := fetchPage(t, addr, "/livez"); status != http.StatusOK {
		t.Errorf("/livez without a quorum: %d %q: a restart would not help", status, body)
	}

	k := newKvctl(t, c.Endpoints()...)
	var calls []*kvctlProcess
	for _, args := range [][]string{{"put", "k", "w"}, {"get", "k"}, {"del", "k"}, {"range"}} {
		calls = append(calls, k.start(t, append(args, "--timeout", "2s")...)) // the default of range is 10 minutes
	}
	// Use a get, because the outcome of a put could be unknown.
	patient := k.start(t, "get", "k", "--timeout", "5s")
	for _, call := range calls {
		call.awaitEnd(t).wantStatus(t, statusFailed)
	}

	a := k.run(t, "check", "health", "--timeout", "10s")
	a.wantStatus(t, statusFailed)
	if !strings.Contains(a.stdout, "n2") || !strings.Contains(a.stdout, "n3") {
		t.Errorf("check health does not name the dead nodes: %q", a.stdout)
	}
	k.run(t, "check", "ready", "--endpoints", c.Endpoints()[0], "--timeout", "5s").wantStatus(t, statusFailed, "1 of 1 endpoints")
	if out := k.runOK(t, "status", "--timeout", "10s"); strings.Count(out, "unreachable") < 2 {
		t.Errorf("status does not show two nodes as unreachable:\n%s", out)
	}
	wantEqual(t, "stale value", k.runOK(t, "get", "k", "--stale"), "v")
	patient.awaitEnd(t).wantStatus(t, statusFailed, "the cluster is reachable, but", "quorum")

	c.Kill(0)
	k.run(t, "put", "k", "w", "--timeout", "5s").wantStatus(t, statusFailed, "is kvd running")
}
