package diagnostics

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/docs"
)

const sampleInterval = 10 * time.Second

// constantSamples returns samples of a node in which each figure is constant.
func constantSamples(name string, values map[string]float32) client.NodeMetrics {
	out := client.NodeMetrics{Node: name, Every: sampleInterval, Age: time.Second}
	for figure, v := range values {
		out.Figures = append(out.Figures, client.TimeSeries{Name: figure, Values: slices.Repeat([]float32{v}, 360)})
	}
	return out
}

// histogramSamples returns samples of a node that records a histogram with the bound 0.8192. Each sample has the given
// numbers of observations below and above it.
func histogramSamples(name, figure string, below, above float32) client.NodeMetrics {
	out := constantSamples(name, nil)
	for end, v := range map[float64]float32{0.8192: below, math.Inf(1): above} {
		out.Figures = append(out.Figures, client.TimeSeries{Name: figure, UpTo: end, Values: slices.Repeat([]float32{v}, 360)})
	}
	return out
}

// healthyCluster returns a cluster of three nodes without problems.
func healthyCluster() *Cluster {
	c := &Cluster{Members: &client.Members{}}
	s := client.ShardStatus{ID: 1, Leader: "n1", Slots: 8192}
	for _, id := range []string{"n1", "n2", "n3"} {
		c.Health.Status.Nodes = append(c.Health.Status.Nodes, client.NodeStatus{ID: id, Alive: true})
		s.Replicas = append(s.Replicas, client.ReplicaStatus{Node: id, Role: "follower"})
		c.Nodes = append(c.Nodes, constantSamples(id, map[string]float32{fileBytesMetric: 1 << 20, freeBytesMetric: 1 << 30}))
	}
	c.Health.Status.Shards = []client.ShardStatus{s, {ID: 2, Leader: "n1", Slots: 8192, Replicas: slices.Clone(s.Replicas)}}
	return c
}

func withSamples(n client.NodeMetrics) func(c *Cluster) { return func(c *Cluster) { c.Nodes[1] = n } }

func withFigure(name string, v float32) func(c *Cluster) {
	return withSamples(constantSamples("n2", map[string]float32{name: v}))
}

// withObject is withFigure for a value that comes from one shard or queue.
func withObject(name, object string, v float32) func(c *Cluster) {
	n := constantSamples("n2", map[string]float32{name: v})
	n.ByObject = map[string]map[string]float64{name: {object: float64(v)}}
	return withSamples(n)
}

func withWarning(alert string) func(c *Cluster) {
	return func(c *Cluster) {
		n := &c.Health.Status.Nodes[1]
		n.Warnings = []string{"its own words"}
		n.WarningAlerts = map[string]string{"its own words": alert}
	}
}

// TestFindingsMatchAlertingRules: findings and Prometheus alerts have the same names, severities and runbooks.
func TestFindingsMatchAlertingRules(t *testing.T) {
	onlyInPrometheus := map[string]string{
		"KvdAllNodesDown":   "without a node there is no diagnosis",
		"KvdNodeNotWatched": "it is about Prometheus",
		"KvdNodeRestarts":   "a node loses its samples when it restarts",
	}

	text, err := os.ReadFile("../../../../deploy/prometheus/kvd.rules.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var file struct {
		Groups []struct {
			Rules []struct {
				Alert               string
				Labels, Annotations map[string]string
			}
		}
	}
	if err := yaml.Unmarshal(text, &file); err != nil {
		t.Fatal(err)
	}
	var want []string
	for _, group := range file.Groups {
		for _, rule := range group.Rules {
			if onlyInPrometheus[rule.Alert] == "" {
				want = append(want, fmt.Sprintln(rule.Alert, rule.Labels["severity"] == "critical", rule.Annotations["runbook_url"]))
			}
		}
	}

	// Make every rule fire.
	rules := alertRules
	defer func() { alertRules = rules }()
	alertRules = maps.Clone(rules)
	for name := range alertRules {
		alertRules[name] = func(*Cluster) []line { return []line{{text: name}} }
	}
	var got []string
	for _, f := range FindProblems(healthyCluster()) {
		got = append(got, fmt.Sprintln(f.Alert, f.Critical, f.Runbook))
	}

	if len(got) != len(rules) {
		t.Errorf("got %d findings from %d rules, want each rule to have a section in the manual", len(got), len(rules))
	}
	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		t.Errorf("got the findings\n%v\nwant those of the alerting rules\n%v", got, want)
	}
}

// TestRepeatedWarnings: a warning appears once, with all nodes that report it, either in a finding or as a notice.
func TestRepeatedWarnings(t *testing.T) {
	c := healthyCluster()
	for i := range c.Health.Status.Nodes {
		n := &c.Health.Status.Nodes[i]
		n.Slow = "slow"
		n.Warnings = []string{"open", "expiring", "slow", "new"}
		n.WarningAlerts = map[string]string{"expiring": "KvdCertificateEnds", "new": "KvdOfNextRelease"}
	}
	c.Health.Status.Nodes[2].WarningAlerts = nil // a node before 1.2
	c.Archives = []client.ArchiveReport{{Archive: "/backups", Follows: true, Warning: "expired"}}

	d := Diagnose(c)
	if want := []string{"n1 n2 n3: open", "n1 n2 n3: new", "n3: expiring", "/backups: expired"}; !slices.Equal(d.Notices, want) {
		t.Errorf("got the notices %q, want %q", d.Notices, want)
	}
	var got []string
	for _, f := range d.Findings {
		got = append(got, fmt.Sprint(f.Alert, f.Affected))
	}
	if want := []string{"KvdDiskSlow[n1 n2 n3: slow]", "KvdCertificateEnds[n1 n2: expiring]"}; !slices.Equal(got, want) {
		t.Errorf("got the findings %q, want %q", got, want)
	}
}

// TestSummaryOfOneNode: the figures of a node leave out all other nodes.
func TestSummaryOfOneNode(t *testing.T) {
	nodes := []client.NodeMetrics{
		constantSamples("n1", map[string]float32{"reads": 1000, "process_cpu_seconds_total": 10}),
		constantSamples("n2", map[string]float32{
			"reads": 20, "process_cpu_seconds_total": 5, "process_resident_memory_bytes": 4096, appendSecondsMetric: 1, appendCountMetric: 250,
		}),
	}
	hour, _ := SummarizeNodeHour(nodes, "n2")
	f := hour.Figures
	if got, want := fmt.Sprint(f.Reads[0], f.CPU[0], f.MemoryBytes[0], f.SyncMS[0]), "2 0.5 4096 4"; got != want {
		t.Errorf("got reads, CPU, memory and fsync of %s, want %s", got, want)
	}
	if _, ok := SummarizeNodeHour(nodes, "n3"); ok {
		t.Error("got a summary of a node that does not exist")
	}
}

// TestFindings: each finding names what is affected.
func TestFindings(t *testing.T) {
	if found := FindProblems(healthyCluster()); len(found) != 0 {
		t.Errorf("a healthy cluster has %+v", found)
	}

	old := client.ArchiveReport{Archive: "/backups", Revision: 1, Follows: true}
	cases := map[string]struct {
		change func(c *Cluster)
		about  string
	}{
		"KvdNoSpare":         {func(c *Cluster) { c.Health.Status.Shards[1].Replicas[2].Role = "" }, "shard 2"},
		"KvdNoLeader":        {func(c *Cluster) { c.Health.Status.Shards[0].Leader = "" }, "shard 1"},
		"KvdCallsFail":       {func(c *Cluster) { c.Health.Status.Shards[1].FailedCalls = 7 }, "shard 2, now led by n1: 7 requests failed"},
		"KvdDiskNearlyFull":  {withFigure("kvd_disk_nearly_full", 1), "n2"},
		"KvdDiskFills":       {withFigure(fileBytesMetric, 1), "n2: 100% of the disk"},
		"KvdNodeDown":        {func(c *Cluster) { c.Health.Status.Nodes[2].Alive = false }, "n3"},
		"KvdPlanWaits":       {func(c *Cluster) { c.Members.Open = []client.Move{{Shard: 3, Since: time.Hour}} }, "shard 3: a move has been"},
		"KvdMovesWait":       {withSamples(histogramSamples("n2", "kvd_move_wait_seconds", 95, 5)), "n2"},
		"KvdLeadersChange":   {withFigure("kvd_shard_leaderships_total", 1), "180 leader changes"},
		"KvdReplicaStale":    {withObject("kvd_shard_staleness_seconds", "2", 200), "n2: a replica is 3 minutes behind (shard 2)"},
		"KvdDiskSlow":        {func(c *Cluster) { c.Health.Status.Nodes[1].Slow = "the disk is slow" }, "n2: the disk is slow"},
		"KvdCPUStarved":      {withFigure("kvd_cpu_wait_seconds_total", 5), "n2: waits for a CPU 50%"},
		"KvdWritesQueue":     {withFigure("kvd_shard_queue_bytes", 13<<20), "n2: 13 MiB"},
		"KvdCheckpointsSlow": {withFigure("kvd_store_memtable_share", 0.81), "n2: memtables are 81% full"},
		"KvdLogGrows": {withSamples(constantSamples("n2", map[string]float32{"kvd_nodelog_segments": 9, "kvd_nodelog_bytes": 4, "kvd_nodelog_live_bytes": 1})),
			"n2"},
		"KvdMemoryPressure": {withSamples(constantSamples("n2", map[string]float32{memoryBudgetMetric: 100, memoryUsedMetric: 71})),
			"n2: 71% of the memory budget used"},
		"KvdLeaseLimit":      {withWarning("KvdLeaseLimit"), "n2: its own words"},
		"KvdTokenExpires":    {withWarning("KvdTokenExpires"), "n2: its own words"},
		"KvdReadsFail":       {withFigure("kvd_shard_read_round_failures_total", 1), "n2: 6 failures"},
		"KvdClockWrong":      {withFigure("kvd_clock_offset_seconds", -5), "n2: the clock is off by 5 seconds"},
		"KvdCertificateEnds": {withWarning("KvdCertificateEnds"), "n2"},
		"KvdBackupOld":       {func(c *Cluster) { c.Archives = []client.ArchiveReport{old} }, "/backups"},
		"KvdMirrorBehind": {func(c *Cluster) {
			c.Archives = []client.ArchiveReport{{Archive: "mirror west", Revision: 1, Follows: true}}
		}, "standby west is "},
		"KvdReplicaCorrupt":     {withFigure("kvd_replicas_corrupt", 1), "n2: a corrupt replica"},
		"KvdLogCorrupt":         {withWarning("KvdLogCorrupt"), "n2"},
		"KvdRepairsRepeat":      {withWarning("KvdRepairsRepeat"), "n2"},
		"KvdReplicaRepaired":    {withWarning("KvdReplicaRepaired"), "n2"},
		"KvdTxnTorn":            {withFigure("kvd_fsm_commit_violations_total", 1), "n2: a transaction was applied only in part"},
		"KvdTxnInDoubt":         {withFigure("kvd_txn_in_doubt_seconds", 11), "n2: a transaction has been in doubt for 11 seconds"},
		"KvdQueueNotServed":     {withObject(waitingMetric, "mail", 1200), "queue mail: a message has waited for 20 minutes"},
		"KvdQueueNoWorker":      {withObject(noWorkerMetric, "mail", 1200), "queue mail: has had no worker for 20 minutes"},
		"KvdQueueFailing":       {withObject(failingMetric, "mail", 1200), "queue mail: every attempt has failed for 20 minutes"},
		"KvdJobHung":            {withObject(runningMetric, "mail", 3*3600), "queue mail: a job has been running for 3 hours"},
		"KvdQueuePaused":        {withObject(pausedMetric, "mail", 3*3600), "queue mail: paused for 3 hours"},
		"KvdDeadLetters":        {withObject(deadLettersMetric, "mail", 3), "queue mail: 3 dead letters"},
		"KvdTxnsWait":           {withSamples(histogramSamples("n2", "kvd_txn_wait_seconds", 95, 5)), "n2"},
		"KvdConnectionsRefused": {withFigure("kvd_connections_refused_total", 1), "n2: 60 connections"},
		"KvdLogLinesLost":       {withFigure("kvd_stderr_dropped_lines_total", 1), "n2: 60 log lines"},
		"KvdAuditLogFails":      {withWarning("KvdAuditLogFails"), "n2"},
		"KvdAuditLinesLost":     {withFigure("kvd_audit_dropped_total", 1), "n2: 60 audit records"},

		"KvdCertificateLastWeek": {withWarning("KvdCertificateLastWeek"), "n2"},
	}

	for _, a := range docs.Alerts() {
		c, tried := cases[a.Name]
		if tried != (alertRules[a.Name] != nil) {
			t.Errorf("%s needs both a rule and a test case", a.Name)
		}
		if !tried {
			continue
		}

		cluster := healthyCluster()
		c.change(cluster)
		found := FindProblems(cluster)
		if len(found) != 1 || found[0].Alert != a.Name || len(found[0].Text) == 0 || !strings.HasPrefix(strings.Join(found[0].Affected, " "), c.about) {
			t.Fatalf("%s: found %+v", a.Name, found)
		}
		for i, text := range found[0].Affected {
			isMentioned := func(o Object) bool { return o.Line == i && strings.Contains(text, o.Name) }
			if !slices.ContainsFunc(found[0].Objects, isMentioned) {
				t.Errorf("%s: %q has the objects %+v, want one that it mentions", a.Name, text, found[0].Objects)
			}
		}
	}
}

// TestGatewayFindings: KvdCallsFail covers the gateways, even if no shard sees a failure.
func TestGatewayFindings(t *testing.T) {
	const latency = "kvd_gateway_request_duration_seconds"
	for want, samples := range map[string]client.NodeMetrics{
		"n2: 3 consul requests failed in 10 seconds":     constantSamples("n2", map[string]float32{"gateway_failed_consul": 3, "gateway_failed_etcd": 0}),
		"n2: 10% of gateway requests take over 1 second": histogramSamples("n2", latency, 90, 10),
		"": histogramSamples("n2", latency, 99, 1),
	} {
		c := healthyCluster()
		c.Nodes[1] = samples
		if got := strings.Join(textsOf(alertRules["KvdCallsFail"](c)), "; "); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// TestMemoryRejections: below the usage threshold, only rejections raise KvdMemoryPressure.
func TestMemoryRejections(t *testing.T) {
	for rejected, want := range map[float32]string{0: "", 2: "69% of the memory budget used, 12 rejections in the last minute"} {
		n := nodeSamples(constantSamples("n2", map[string]float32{memoryBudgetMetric: 100, memoryUsedMetric: 69, memoryRejectedMetric: rejected}))
		if got := n.memoryPressure(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// TestQuickWaits: transactions and moves that delay others only briefly are no finding, however many there are.
func TestQuickWaits(t *testing.T) {
	for _, figure := range []string{"kvd_txn_wait_seconds", "kvd_move_wait_seconds"} {
		c := healthyCluster()
		c.Nodes[1] = histogramSamples("n2", figure, 1000, 1)
		if found := FindProblems(c); len(found) > 0 {
			t.Errorf("after quick waits: %+v", found)
		}
	}
}

// TestSlowDiskShows: the duration of a write comes from the newest sample with writes. So a disk counts as slow
// although it completed thousands of quick writes shortly before, and as quick as soon as it is quick again.
func TestSlowDiskShows(t *testing.T) {
	for _, test := range []struct {
		sums, counts []float32
		ms           float64
	}{
		{[]float32{1, 1, 10}, []float32{1000, 1000, 20}, 500},
		{[]float32{1, 10, 0}, []float32{1000, 20, 0}, 500},
		{[]float32{10, 10, 1}, []float32{20, 20, 1000}, 1},
	} {
		n := client.NodeMetrics{
			Node:    "n1",
			Every:   sampleInterval,
			Figures: []client.TimeSeries{{Name: appendSecondsMetric, Values: test.sums}, {Name: appendCountMetric, Values: test.counts}},
		}
		if ms := *SummarizeHour([]client.NodeMetrics{n}).Nodes[0].SlowSyncMS; math.Abs(ms-test.ms) > 0.1 {
			t.Errorf("after %v writes in %v s one takes %v ms, want %v", test.counts, test.sums, ms, test.ms)
		}
	}
}

// TestNoFindingsJustAfterStart: a node that replays its log sees old transactions, which have ended long ago.
func TestNoFindingsJustAfterStart(t *testing.T) {
	c := healthyCluster()
	c.Nodes[1] = client.NodeMetrics{Node: "n2", Every: sampleInterval, Figures: []client.TimeSeries{{Name: "kvd_txn_in_doubt_seconds", Values: []float32{180}}}}
	if found := FindProblems(c); len(found) > 0 {
		t.Errorf("just after a start: %+v", found)
	}
}

// TestSummaryOfLastHour: durations of two nodes are added by histogram bucket. If only one node has a
// sample, the sum is this sample. If neither has one, there is a gap.
func TestSummaryOfLastHour(t *testing.T) {
	nan := float32(math.NaN())
	node := func(name string, age time.Duration, reads []float32, fast, late float32) client.NodeMetrics {
		return client.NodeMetrics{
			Node:  name,
			Every: sampleInterval,
			Age:   age,
			Figures: []client.TimeSeries{
				{Name: "reads", Values: reads},
				{Name: "seconds", UpTo: 0.001, Values: []float32{fast}}, {Name: "seconds", UpTo: 0.1, Values: []float32{late}},
			},
		}
	}

	h := SummarizeHour([]client.NodeMetrics{
		node("n1", time.Second, []float32{10, nan, nan, 40}, 97, 0),
		node("n2", 17*time.Second, []float32{nan, 60}, 0, 3), // it has no newer sample
		{Node: "n3", Err: errors.New("does not answer")},
	})

	got, err := json.Marshal(h.Figures.Reads)
	if err != nil || string(got) != "[1,null,6,4]" {
		t.Errorf("reads are %s, %v", got, err)
	}
	if m, s := h.Figures.MedianMS, h.Figures.SlowMS; len(m) != 2 || m[1] > 1 || s[0] < 50 {
		t.Errorf("half of the calls take %v ms, one in a hundred %v", m, s)
	}
	if h.Nodes[2].Problem == "" {
		t.Errorf("the nodes are %+v", h.Nodes)
	}
}

// TestSilences: a node was unreachable if most others reported it. A partitioned node reports all others.
func TestSilences(t *testing.T) {
	names := []string{"n1", "n2", "n3"}
	var nodes []client.NodeMetrics
	for _, name := range names {
		nodes = append(nodes, constantSamples(name, map[string]float32{"reads": 1}))
	}
	nodes[0].Silences = []client.Outage{{Node: "n3", Began: 10 * time.Minute, Ended: 5 * time.Minute}, {Node: "n3", Began: time.Minute}}
	nodes[1].Silences = []client.Outage{{Node: "n3", Began: 10*time.Minute - time.Second, Ended: 5 * time.Minute}, {Node: "n3", Began: time.Minute}}
	nodes[2].Silences = []client.Outage{
		{Node: "n1", Began: 10 * time.Minute, Ended: 5 * time.Minute},
		{Node: "n2", Began: 10 * time.Minute, Ended: 5 * time.Minute},
	}
	// n4 has just started.
	nodes = append(nodes, client.NodeMetrics{
		Node:    "n4",
		Every:   sampleInterval,
		Age:     time.Second,
		Figures: []client.TimeSeries{{Name: "reads", Values: []float32{1}}},
	})

	got := SummarizeHour(nodes).Silences
	if len(got) != 2 || got[0].Node != "n3" || got[0].BeganAgoMS != 600_000 || *got[0].EndedAgoMS != 300_000 || got[1].EndedAgoMS != nil {
		t.Errorf("the silences are %+v", got)
	}
}

// Nodes may differ in their histogram bounds and in the length of their history.
func TestPercentilesWithDifferentBounds(t *testing.T) {
	median, _ := callDurationPercentiles([]client.NodeMetrics{
		{Every: sampleInterval, Figures: []client.TimeSeries{{Name: "seconds", UpTo: 0.001, Values: []float32{1, 1}}}},
		{Every: sampleInterval, Figures: []client.TimeSeries{{Name: "seconds", UpTo: 0.1, Values: []float32{100}}}},
	})
	if len(median) != 2 || median[0] >= median[1] {
		t.Errorf("got medians %v, want two, with the slow requests in the second", median)
	}
}

// TestMissingMetrics: a node that returns its status but not its metrics does not look free of problems.
func TestMissingMetrics(t *testing.T) {
	c := healthyCluster()
	c.Nodes = []client.NodeMetrics{{Node: "n1", Err: client.ErrUnavailable}}

	want := []string{"n1: the node did not return its metrics, so findings may be missing"}
	if got := Diagnose(c).Notices; !slices.Equal(got, want) {
		t.Errorf("got the notices %q, want %q", got, want)
	}
}

// TestUnnamedQueues: a queue that a node does not name still has a line.
func TestUnnamedQueues(t *testing.T) {
	c := healthyCluster()
	c.Nodes[1] = constantSamples("n2", map[string]float32{deadLettersMetric: 7, pausedMetric: 3 * 3600})
	c.Nodes[1].ByObject = map[string]map[string]float64{deadLettersMetric: {"a": 1, "b": 4}, pausedMetric: {"a": 2 * 3600, "b": 60}}
	want := func(lines ...string) {
		t.Helper()
		var got []string
		for _, f := range FindProblems(c) {
			got = append(got, f.Affected...)
		}
		if !slices.Equal(got, lines) {
			t.Errorf("got the lines %q, want %q", got, lines)
		}
	}

	want("queue a: paused for 2 hours", "other queues: paused for 3 hours",
		"queue b: 4 dead letters", "queue a: 1 dead letter", "other queues: 2 dead letters")
	c.HideQueueNames()
	want("queues whose names are not available to you: paused for 3 hours", "queues whose names are not available to you: 7 dead letters")
}

// TestRatesDuringUpgrade: a current rate is never a sum that lacks a reachable node.
func TestRatesDuringUpgrade(t *testing.T) {
	upgraded := client.NodeMetrics{Every: sampleInterval, RateWindow: 2 * time.Second, Rates: map[string]float64{"writes": 100}}
	nodes := []client.NodeMetrics{upgraded, upgraded, {Err: client.ErrUnavailable}}
	if got := SummarizeHour(nodes).Current; got == nil || got.Writes != 200 {
		t.Errorf("got %+v, want 200 writes/s", got)
	}
	if got := SummarizeHour(append(nodes, client.NodeMetrics{Every: sampleInterval})).Current; got != nil {
		t.Errorf("got %+v although a node reports no rates, want none", got)
	}
}

// TestSingleReadOutage: the failed reads of one outage do not count as recurring a minute later.
func TestSingleReadOutage(t *testing.T) {
	c := healthyCluster()
	c.Nodes[1].Figures = []client.TimeSeries{{Name: "kvd_shard_read_round_failures_total", Values: []float32{0, 3, 9, 0, 0, 0, 0, 0}}}
	if found := FindProblems(c); len(found) > 0 {
		t.Errorf("got %+v, want no findings", found)
	}
}
