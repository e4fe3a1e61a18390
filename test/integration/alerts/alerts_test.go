package alerts

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/inmemory"
	"github.com/kvd-io/kvd/test/integration/sim"
)

func TestMain(m *testing.M) { os.Exit(inmemory.Run(m)) }

// scenario is a sequence of events in a cluster.
type scenario struct {
	name          string
	cfg           sim.Config
	events        []event
	unwatchedNode string // node that is missing in the configuration of Prometheus
}

// event is a change of the cluster. After the time checkAfter, exactly the alerts in `firing` have to fire.
type event struct {
	change     func(c *sim.Cluster)
	checkAfter time.Duration
	firing     []string
}

var scenarios = []scenario{
	{
		name:          "a leader is not watched",
		cfg:           sim.Config{Shards: 6},
		unwatchedNode: "n2",
		events: []event{
			{noChange, 9 * time.Minute, nil},
			{noChange, 4 * time.Minute, []string{"KvdNodeNotWatched"}},
		},
	},
	{name: "upgrade", events: []event{
		{noChange, 7 * time.Minute, nil},
		{stopNode("n1"), 90 * time.Second, nil},
		{startNode("n1"), 0, nil},
		{stopNode("n2"), 90 * time.Second, nil},
		{startNode("n2"), 0, nil},
		{stopNode("n3"), 90 * time.Second, nil},
		{startNode("n3"), time.Minute, nil},
	}},
	{name: "a cluster of one node", cfg: sim.Config{Nodes: 1}, events: []event{{noChange, 8 * time.Minute, nil}}},
	{
		name: "a node is lost, and replaced late",
		cfg:  sim.Config{Nodes: 4, Joiners: 1},
		events: []event{
			{noChange, time.Minute, nil},
			{crashNodes("n1"), 8 * time.Minute, []string{"KvdNoSpare", "KvdNodeDown"}},
			{noChange, 34 * time.Minute, []string{"KvdNoSpare", "KvdNodeDown", "KvdPlanWaits"}}, // no node could take the replicas
			{startNode("n4"), 2 * time.Minute, []string{"KvdNodeDown"}},
		},
	},
	{name: "most nodes are lost, then all", events: []event{
		{noChange, time.Minute, nil},
		{crashNodes("n1", "n2"), 3 * time.Minute, []string{"KvdNoLeader"}},
		{noChange, 4 * time.Minute, []string{"KvdNoLeader", "KvdNodeDown"}},
		{crashNodes("n3"), 2 * time.Minute, []string{"KvdAllNodesDown", "KvdNodeDown"}},
	}},
	{name: "a disk is nearly full", events: []event{
		{noChange, time.Minute, nil},
		{func(c *sim.Cluster) { c.Disk("n2").SetSpace(10<<20, 10<<30) }, 2 * time.Minute, []string{"KvdDiskNearlyFull"}},
	}},
	{name: "a node is partitioned", events: []event{
		{noChange, time.Minute, nil},
		{func(c *sim.Cluster) { c.Net.Partition([]string{"n1"}, []string{"n2", "n3"}) }, 7 * time.Minute, []string{"KvdNoSpare", "KvdReplicaStale"}},
	}},
	{name: "the backup has stopped", events: []event{
		{reportBackup, 25 * time.Minute, nil},
		{noChange, 8 * time.Minute, []string{"KvdBackupOld"}},
		{reportBackup, time.Minute, nil},
	}},
	{name: "a queue has no worker", cfg: sim.Config{Nodes: 1, Shards: 1}, events: []event{
		{withJobs(pushDelayedJob), 6 * time.Minute, nil},
		{noChange, 8 * time.Minute, []string{"KvdQueueNoWorker"}},
		{noChange, 5 * time.Minute, []string{"KvdQueueNoWorker", "KvdQueueNotServed"}},
		{withJobs(takeJob), 2 * time.Minute, nil},
	}},
	{name: "every job fails, and then their worker stops", cfg: sim.Config{Nodes: 1, Shards: 1, SameDate: true}, events: []event{
		{workFor(20*time.Minute, 6, failAlways), 5 * time.Minute, nil},
		{noChange, 15 * time.Minute, []string{"KvdQueueFailing"}},
		{noChange, 14 * time.Minute, []string{"KvdQueueNoWorker"}},
	}},
	{name: "one job fails among good ones", cfg: sim.Config{Nodes: 1, Shards: 1}, events: []event{
		{workFor(14*time.Minute, 20, failFirst), 14 * time.Minute, nil},
	}},
	{name: "a worker is busy with one job", cfg: sim.Config{Nodes: 1, Shards: 1}, events: []event{
		{workFor(14*time.Minute, 2, runUntilStopped), 14 * time.Minute, nil},
	}},
	{name: "a job hangs, and a pause is forgotten", cfg: sim.Config{Nodes: 1, Shards: 1}, events: []event{
		{withJobs(pushDelayedJob), time.Minute, nil},
		{withJobs(takeJob), 10 * time.Minute, nil},
		{withJobs(pauseJobs), 40 * time.Minute, nil},
		{withJobs(renewJob), 14 * time.Minute, []string{"KvdJobHung"}},
		{noChange, 10 * time.Minute, []string{"KvdJobHung", "KvdQueuePaused"}},
		{withJobs(cancelJobAndResume), time.Minute, nil},
	}},
	{name: "a job fails for good", cfg: sim.Config{Nodes: 1, Shards: 1}, events: []event{
		{withJobs(pushDelayedJob), 3 * time.Minute, nil},
		{withJobs(failJob), 4 * time.Minute, []string{"KvdDeadLetters"}},
		{withJobs(retryDeadJob), time.Minute, nil},
	}},
	{name: "a clock is wrong", events: []event{
		{noChange, time.Minute, nil},
		{func(c *sim.Cluster) { c.JumpClock("n3", 1500*time.Millisecond) }, 6 * time.Minute, []string{"KvdClockWrong"}},
	}},
}

func noChange(*sim.Cluster) {}

// reportBackup reports a new backup to the cluster, as kvctl does.
func reportBackup(c *sim.Cluster) {
	c.WaitReady(time.Minute, c.Names()...)
	cl, ctx := c.Connect("archivist", client.Config{}), context.Background()
	defer cl.Close()
	now, err := cl.Put(ctx, "key", nil)
	if err == nil {
		err = cl.Admin().ReportArchive(ctx, client.ArchiveReport{Archive: "/backups/kvd", Revision: now.Revision, Follows: true})
	}
	if err != nil {
		panic(err)
	}
}

// withJobs returns a change that uses a queue.
func withJobs(use func(*concurrency.Queue) error, opts ...concurrency.QueueOption) func(*sim.Cluster) {
	opts = append([]concurrency.QueueOption{concurrency.Visibility(time.Hour), concurrency.MaxAttempts(1)}, opts...)
	return func(c *sim.Cluster) {
		c.WaitReady(time.Minute, c.Names()...)
		cl := c.Connect("worker", client.Config{})
		defer cl.Close()
		if err := use(concurrency.NewQueue(cl, "jobs", opts...)); err != nil {
			panic(err)
		}
	}
}

// workFor returns a change that pushes a job every 30 s, and runs a worker with default options in the background.
func workFor(d time.Duration, jobs int, handle func(context.Context, concurrency.Message) error) func(*sim.Cluster) {
	return func(c *sim.Cluster) {
		c.WaitReady(time.Minute, c.Names()...)
		go withJobs(func(q *concurrency.Queue) error {
			ctx, cancel := context.WithTimeout(context.Background(), d-time.Second)
			defer cancel()
			for i := range jobs {
				if err := q.PushWith(ctx, fmt.Append(nil, i), concurrency.PushDelay(time.Duration(i)*30*time.Second)); err != nil {
					return err
				}
			}
			return q.Work(ctx, handle, concurrency.Grace(0), concurrency.OnError(func(concurrency.Message, error) {}))
		}, concurrency.MaxAttempts(0), concurrency.Visibility(concurrency.DefaultVisibility))(c)
	}
}

func failAlways(context.Context, concurrency.Message) error { return errors.New("card declined") }

func failFirst(ctx context.Context, m concurrency.Message) error {
	if string(m.Value) == "0" {
		return failAlways(ctx, m)
	}
	return nil
}

func runUntilStopped(ctx context.Context, _ concurrency.Message) error {
	<-ctx.Done()
	return ctx.Err()
}

func pushDelayedJob(q *concurrency.Queue) error {
	return q.PushWith(context.Background(), nil, concurrency.PushDelay(time.Second))
}

func takeJob(q *concurrency.Queue) error {
	_, err := q.TryPop(context.Background())
	return err
}

func pauseJobs(q *concurrency.Queue) error { return q.Pause(context.Background()) }

func renewJob(q *concurrency.Queue) error {
	taken, err := q.List(context.Background(), concurrency.StateTaken, 1, "" /* token */)
	if err != nil {
		return err
	}
	return q.Renew(context.Background(), taken.Messages[0].ID)
}

func cancelJobAndResume(q *concurrency.Queue) error {
	taken, err := q.List(context.Background(), concurrency.StateTaken, 1, "" /* token */)
	if err != nil {
		return err
	}
	return errors.Join(q.Cancel(context.Background(), taken.Messages[0].ID, concurrency.CancelRunning()), q.Resume(context.Background()))
}

func failJob(q *concurrency.Queue) error {
	job, err := q.TryPop(context.Background())
	if err != nil {
		return err
	}
	return q.Nack(context.Background(), job.ID)
}

func retryDeadJob(q *concurrency.Queue) error {
	dead, err := q.Dead(context.Background(), 1)
	if err != nil {
		return err
	}
	_, err = q.RetryDead(context.Background(), dead[0].ID)
	return err
}

func stopNode(node string) func(*sim.Cluster) { return func(c *sim.Cluster) { c.StopNode(node) } }

func startNode(node string) func(*sim.Cluster) {
	return func(c *sim.Cluster) {
		c.StartNode(node)
		c.WaitReady(time.Minute, node)
	}
}

func crashNodes(nodes ...string) func(*sim.Cluster) {
	return func(c *sim.Cluster) {
		for _, node := range nodes {
			c.Crash(node)
		}
	}
}

// thresholds has alerts for problems that cannot occur in virtual time, such as slow disks. Each alert has to fire if some
// metrics of a healthy cluster are replaced by the values in series.
var thresholds = []struct {
	alert string
	// series has values in the notation of promtool, START+STEPx. A name without labels replaces all series of that metric,
	// or the +Inf buckets of a histogram. A name with labels adds a series.
	series map[string]string
}{
	// The healthy cluster has the shards 0 to 2. Shard 3 has no leader, which matters only if it has slots.
	{"KvdNoLeader", map[string]string{`kvd_map_shards{instance="n4:7402"}`: "4+0x"}},
	{"", map[string]string{
		`kvd_map_shards{instance="n4:7402"}`:                    "4+0x",
		`kvd_shard_has_leader{instance="n4:7402",shard="3"}`:    "0+0x",
		`kvd_shard_without_slots{instance="n4:7402",shard="3"}`: "1+0x",
	}},
	{"KvdNoSpare", map[string]string{`kvd_shard_spare{instance="n4:7402",shard="3"}`: "0+0x"}},
	{"", map[string]string{
		`kvd_shard_spare{instance="n4:7402",shard="3"}`:         "0+0x",
		`kvd_shard_without_slots{instance="n4:7402",shard="3"}`: "1+0x",
	}},
	{"KvdDiskFills", map[string]string{"kvd_store_file_bytes": "1e15+0x"}},
	{"KvdNodeRestarts", map[string]string{"process_start_time_seconds": "0+60x"}},
	{"KvdLeadersChange", map[string]string{"kvd_shard_leaderships_total": "0+1x"}},
	{"KvdDiskSlow", map[string]string{"kvd_log_append_seconds_sum": "0+10x", "kvd_log_append_seconds_count": "0+50x"}},
	{"KvdDiskSlow", map[string]string{`kvd_disk_slow{instance="n4:7402"}`: "1+0x"}},
	{"KvdCallsFail", map[string]string{
		`kvd_request_duration_seconds_count{method="Batch",code="OK"}`:         "0+90x",
		`kvd_request_duration_seconds_count{method="etcd.Put",code="Unknown"}`: "0+10x",
	}},
	{"KvdCallsFail", map[string]string{
		`kvd_request_duration_seconds_bucket{method="Batch",le="0.8192"}`: "0+90x",
		`kvd_request_duration_seconds_bucket{method="Batch",le="1.6384"}`: "0+100x",
		`kvd_request_duration_seconds_bucket{method="Batch",le="+Inf"}`:   "0+100x",
	}},
	{"KvdCallsFail", map[string]string{"kvd_shard_proposal_seconds_bucket": "0+1x"}},
	{"KvdCallsFail", map[string]string{
		`kvd_gateway_requests_total{api="etcd",outcome="ok"}`:       "0+9000x",
		`kvd_gateway_requests_total{api="consul",outcome="ok"}`:     "0+90x",
		`kvd_gateway_requests_total{api="consul",outcome="failed"}`: "0+10x",
	}},
	{"KvdCallsFail", map[string]string{"kvd_gateway_request_duration_seconds_bucket": "0+1x"}},
	{"KvdCPUStarved", map[string]string{
		"kvd_cpu_wait_seconds_total":   "0+20x",
		"kvd_log_append_seconds_sum":   "0+10x",
		"kvd_log_append_seconds_count": "0+50x",
	}},
	{"KvdWritesQueue", map[string]string{"kvd_shard_queue_bytes": "15e6+0x"}},
	{"KvdCheckpointsSlow", map[string]string{"kvd_store_memtable_share": "1+0x"}},
	{"KvdLogGrows", map[string]string{"kvd_nodelog_segments": "9+0x", "kvd_nodelog_bytes": "1e9+0x"}},
	{"KvdReadsFail", map[string]string{"kvd_shard_read_round_failures_total": "0+1x"}},
	{"KvdCertificateEnds", map[string]string{"kvd_certificate_warning": "1+0x"}},
	{"KvdCertificateEnds KvdCertificateLastWeek", map[string]string{"kvd_certificate_warning": "1+0x", "kvd_certificate_expires_seconds": "6e5+0x"}},
	{"KvdTokenExpires", map[string]string{"kvd_tokens_expiring": "1+0x"}},
	{"KvdBackupOld", map[string]string{"kvd_backup_age_seconds": "1e5+0x"}},
	{"KvdMirrorBehind", map[string]string{"kvd_mirror_behind_seconds": "120+0x"}},
	{"KvdReplicaCorrupt", map[string]string{"kvd_replicas_corrupt": "1+0x"}},
	{"KvdReplicaCorrupt", map[string]string{"kvd_shards_differing": "1+0x"}},
	{"KvdReplicaRepaired", map[string]string{"kvd_replicas_repaired": "1+0x"}},
	{"KvdRepairsRepeat KvdReplicaRepaired", map[string]string{"kvd_replicas_repaired": "3+0x"}},
	{"KvdLogCorrupt", map[string]string{"kvd_log_corrupt": "1+0x"}},
	{"KvdTxnTorn", map[string]string{"kvd_fsm_commit_violations_total": "1+0x"}},
	{"KvdTxnInDoubt", map[string]string{"kvd_txn_in_doubt_seconds": "11+0x"}},
	{"KvdMovesWait", map[string]string{"kvd_move_wait_seconds_bucket": "0+1x"}},
	{"KvdTxnsWait", map[string]string{"kvd_txn_wait_seconds_bucket": "0+1x"}},
	{"KvdMemoryPressure", map[string]string{"kvd_memory_used_bytes": "1e12+0x"}},
	{"KvdMemoryPressure", map[string]string{"kvd_memory_rejected_total": "0+1x"}},
	{"KvdLeaseLimit", map[string]string{`kvd_lease_limit_usage_ratio{limit="memory"}`: "0.81+0x"}},
	{"KvdLeaseLimit", map[string]string{`kvd_lease_limit_rejected_total{limit="user_leases"}`: "0+1x"}},
	{"KvdConnectionsRefused", map[string]string{"kvd_connections_refused_total": "0+1x"}},
	{"KvdLogLinesLost", map[string]string{"kvd_stderr_dropped_lines_total": "0+1x"}},
	{"KvdAuditLogFails", map[string]string{"kvd_audit_failing": "1+0x"}},
	{"KvdAuditLinesLost", map[string]string{"kvd_audit_dropped_total": "0+1x"}},
}

// TestAlerts: in each scenario, exactly the right alerts fire.
func TestAlerts(t *testing.T) {
	for _, s := range scenarios {
		t.Run(s.name, func(t *testing.T) {
			t.Parallel()
			findPromtool(t)
			runRuleTests(t, runScenario(t, s))
		})
	}
}

// runScenario runs a scenario. It returns the metrics that Prometheus scrapes meanwhile, with the expected alerts.
func runScenario(t *testing.T, s scenario) (g testGroup) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c := sim.Start(t, s.cfg)
		defer c.Close()
		p := newPrometheus(t, c)
		p.unwatchedNode = s.unwatchedNode
		for _, e := range s.events {
			e.change(c)
			p.scrapeFor(e.checkAfter)
			p.tests = append(p.tests, newAlertTest(time.Duration(p.scrapes-1)*scrapeInterval, e.firing...))
		}
		g = p.newTestGroup(s.name, rulesFile)
	})
	return g
}

// TestThresholds: a metric beyond its threshold makes exactly the listed alerts fire.
func TestThresholds(t *testing.T) {
	t.Parallel()
	findPromtool(t)
	const length = 20 * time.Minute
	healthy := runScenario(t, scenario{events: []event{{noChange, time.Minute, nil}}})
	// Nodes in virtual time lack these metrics, because they have no certificates, audit log, backup or mirror.
	for name, value := range map[string]string{
		"kvd_stderr_dropped_lines_total":  "0",
		"kvd_audit_dropped_total":         "0",
		"kvd_audit_failing":               "0",
		"kvd_certificate_warning":         "0",
		"kvd_certificate_expires_seconds": "9e6",
		"kvd_backup_age_seconds":          "0",
		"kvd_mirror_behind_seconds":       "0",
	} {
		healthy.Series = append(healthy.Series, inputSeries{name + `{instance="n1:7402",job="kvd"}`, value})
	}

	var groups []testGroup
	for _, threshold := range thresholds {
		g := testGroup{Name: threshold.alert, Interval: scrapeInterval.String(), Exprs: []exprTest{newAlertTest(length, strings.Fields(threshold.alert)...)}}
		for _, s := range healthy.Series {
			name, labels, _ := strings.Cut(s.Series, "{")
			values := strings.Fields(s.Values)
			value := values[len(values)-1] + "+0x"
			if v := threshold.series[name]; v != "" && (!strings.HasSuffix(name, "_bucket") || strings.Contains(labels, `le="+Inf"`)) {
				value = v
			}
			g.Series = append(g.Series, inputSeries{s.Series, value + fmt.Sprint(int(length/scrapeInterval))})
		}
		for name, value := range threshold.series {
			if strings.Contains(name, "{") {
				g.Series = append(g.Series, inputSeries{name, value + fmt.Sprint(int(length/scrapeInterval))})
			}
		}
		groups = append(groups, g)
	}

	runRuleTests(t, groups...)
}

// TestPrometheusAcceptsConfig: Prometheus accepts the example configuration and the rules.
func TestPrometheusAcceptsConfig(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	example, err := os.ReadFile("../../../deploy/prometheus/prometheus.yaml")
	if err != nil {
		t.Fatal(err)
	}
	rules, err := os.ReadFile(rulesFile)
	if err != nil {
		t.Fatal(err)
	}
	for name, data := range map[string][]byte{
		"prometheus.yaml": bytes.ReplaceAll(example, []byte("/etc/kvd/"), nil), "kvd.rules.yaml": rules, "prometheus.token": nil,
	} {
		if err := os.WriteFile(filepath.Join(dir, name), data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	runPromtool(t, "check", "config", filepath.Join(dir, "prometheus.yaml"))
}

// TestAllAlertsFire: each alert in the rules fires in one of the tests above.
func TestAllAlertsFire(t *testing.T) {
	fires := make(map[string]bool)
	for _, s := range scenarios {
		for _, e := range s.events {
			for _, alert := range e.firing {
				fires[alert] = true
			}
		}
	}
	for _, threshold := range thresholds {
		for alert := range strings.FieldsSeq(threshold.alert) {
			fires[alert] = true
		}
	}
	for _, alert := range alertNames(t) {
		if !fires[alert] {
			t.Errorf("%s has no test", alert)
		}
	}
}
