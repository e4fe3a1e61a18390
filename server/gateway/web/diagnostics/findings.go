// Package diagnostics finds the problems of a cluster, for 'kvctl check health' and the dashboard. Each finding is named
// after the alert for the same problem. The package also aggregates the nodes' metrics of the last hour for graphs.
//
// This package is not a stable API; see docs/internals/formats.md.
package diagnostics

import (
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/docs"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Finding is a problem that an operator should look at.
type Finding struct {
	// Alert is the name of the alert for the same problem, and Runbook the URL of its section in the manual.
	Alert    string `json:"alert"`
	Runbook  string `json:"runbook"`
	Critical bool   `json:"critical"`
	// Affected names the affected nodes, shards, queues or backups, and says what is wrong with them. Each line stands alone.
	Affected []string `json:"about"`
	Objects  []Object `json:"objects"`
	// Text is the manual's explanation of the alert, in paragraphs. Text between backticks is code.
	Text     []string `json:"text"`
	Commands []string `json:"commands"`
}

// FindProblems returns the problems of a cluster, critical ones first.
func FindProblems(c *Cluster) []Finding {
	found := []Finding{}
	for _, alert := range docs.Alerts() {
		find := alertRules[alert.Name]
		if find == nil {
			continue
		}
		if affected := find(c); len(affected) > 0 {
			found = append(found, Finding{
				Alert:    alert.Name,
				Runbook:  alert.Runbook,
				Critical: alert.Critical,
				Affected: textsOf(affected),
				Objects:  objectsOf(affected),
				Text:     alert.Text,
				Commands: append([]string{}, alert.Commands...),
			})
		}
	}
	return found
}

// alertRules mirror the conditions in deploy/prometheus/kvd.rules.yaml, and return what is affected. Most fire sooner than
// the alerts, because an operator is already looking. TestFindingsMatchAlertingRules keeps the two lists equal.
var alertRules = map[string]func(c *Cluster) []line{
	kvdpb.AlertAuditLogFails:   warningRule(kvdpb.AlertAuditLogFails),
	kvdpb.AlertCertificateEnds: warningRule(kvdpb.AlertCertificateEnds),
	kvdpb.AlertLeaseLimit:      warningRule(kvdpb.AlertLeaseLimit),
	kvdpb.AlertLogCorrupt:      warningRule(kvdpb.AlertLogCorrupt),
	kvdpb.AlertRepairsRepeat:   warningRule(kvdpb.AlertRepairsRepeat),
	kvdpb.AlertReplicaRepaired: warningRule(kvdpb.AlertReplicaRepaired),
	kvdpb.AlertTokenExpires:    warningRule(kvdpb.AlertTokenExpires),
	kvdpb.AlertReplicaCorrupt: func(c *Cluster) []line {
		corruptRule := forEachNode(func(n *nodeSamples) string {
			return findingIf(n.lastValue("kvd_replicas_corrupt") > 0, "a corrupt replica is waiting for its repair")
		})
		return append(corruptRule(c), warningRule(kvdpb.AlertReplicaCorrupt)(c)...)
	},

	"KvdNoSpare":  shardsWithoutSpare,
	"KvdNoLeader": shardsWithoutLeader,
	"KvdCallsFail": func(c *Cluster) []line {
		gatewayRule := forEachNode((*nodeSamples).gatewayProblems)
		return append(requestProblems(c.Health.Status), gatewayRule(c)...)
	},
	"KvdNodeDown": downNodes,
	"KvdPlanWaits": func(c *Cluster) (found []line) {
		for _, m := range c.openMoves() {
			if m.Since > 30*time.Minute {
				found = append(found, lineAbout(kindShard, fmt.Sprint(m.Shard), "shard %d: a move has been in the same step for %s", m.Shard, formatDuration(m.Since)))
			}
		}
		return found
	},
	kvdpb.AlertCertificateLastWeek: warningRule(kvdpb.AlertCertificateLastWeek),
	"KvdBackupOld": func(c *Cluster) (found []line) {
		for _, a := range OldBackups(c.Archives, 30*time.Minute, 26*time.Hour) {
			found = append(found, lineAbout(kindBackup, a.Archive, "%s: the latest backup is %s old", a.Archive, formatDuration(a.Age())))
		}
		return found
	},
	"KvdMirrorBehind": func(c *Cluster) (found []line) {
		for _, standby := range FindStandbys(c.Archives) {
			if behind := time.Duration(standby.BehindMS) * time.Millisecond; behind > time.Minute {
				found = append(found, lineAbout(kindStandby, standby.Name, "standby %s is %s behind", standby.Name, formatDuration(behind)))
			}
		}
		return found
	},
	"KvdLeadersChange": func(c *Cluster) []line {
		// The samples hold only the sum over all shards, so scale the threshold by the shard count.
		shards := float64(len(c.Health.Status.Shards) + 1)
		changes := 0.0
		for i := range c.Nodes {
			changes += (*nodeSamples)(&c.Nodes[i]).sumOfIncreases("kvd_shard_leaderships_total", 30*time.Minute)
		}
		if changes <= 7*shards {
			return nil
		}
		return []line{lineAbout(kindShard, "", "%.0f leader changes in 30 minutes", changes)}
	},

	"KvdDiskNearlyFull": forEachNode(func(n *nodeSamples) string {
		nearlyFull := n.lastValue("kvd_disk_nearly_full") == 1
		return findingIf(nearlyFull, "the disk is nearly full, with %.0f MiB free", n.lastValue(freeBytesMetric)/mib)
	}),
	"KvdDiskFills": forEachNode(func(n *nodeSamples) string {
		used, free := n.lastValue(fileBytesMetric), n.lastValue(freeBytesMetric)
		return findingIf(used > 0.7*(used+free), "%.0f%% of the disk space is used", 100*used/(used+free))
	}),
	"KvdMovesWait": forEachNode(func(n *nodeSamples) string {
		slowShare := n.overflowShare("kvd_move_wait_seconds", 10*time.Minute)
		return findingIf(slowShare > 0.01, "slot moves are delaying writes")
	}),
	"KvdReplicaStale": forWorstShard("kvd_shard_staleness_seconds", func(n *nodeSamples) string {
		stale := n.holdsThroughout("kvd_shard_staleness_seconds", time.Minute, magnitudeAbove(10))
		return findingIf(stale, "a replica is %s behind", formatSeconds(n.lastValue("kvd_shard_staleness_seconds")))
	}),
	"KvdDiskSlow": func(c *Cluster) []line {
		var groups nodeGroups
		for _, n := range c.Health.Status.Nodes {
			groups.add(n.ID, n.Slow)
		}
		return groups.lines(len(c.Health.Status.Nodes))
	},
	"KvdCPUStarved": forEachNode(func(n *nodeSamples) string {
		const period = 2 * time.Minute
		share := n.sumOfIncreases("kvd_cpu_wait_seconds_total", period) / period.Seconds()
		return findingIf(share > 0.25, "waits for a CPU %.0f%% of the time", 100*share)
	}),
	"KvdWritesQueue": forWorstShard("kvd_shard_queue_bytes", func(n *nodeSamples) string {
		backlogged := n.holdsThroughout("kvd_shard_queue_bytes", 30*time.Second, magnitudeAbove(12<<20))
		return findingIf(backlogged, "%.0f MiB of writes are queued", n.lastValue("kvd_shard_queue_bytes")/mib)
	}),
	"KvdCheckpointsSlow": forEachNode(func(n *nodeSamples) string {
		nearlyFull := n.holdsThroughout("kvd_store_memtable_share", time.Minute, magnitudeAbove(0.8))
		return findingIf(nearlyFull, "memtables are %.0f%% full", 100*n.lastValue("kvd_store_memtable_share"))
	}),
	"KvdLogGrows": forEachNode(func(n *nodeSamples) string {
		manySegments := n.holdsThroughout("kvd_nodelog_segments", 15*time.Minute, magnitudeAbove(5))
		logBytes := n.lastValue("kvd_nodelog_bytes")
		mostlyGarbage := logBytes > 3*n.lastValue("kvd_nodelog_live_bytes")
		return findingIf(manySegments && mostlyGarbage, "the Raft log is %.0f MiB", logBytes/mib)
	}),
	"KvdReadsFail": forEachNode(func(n *nodeSamples) string {
		const metric = "kvd_shard_read_round_failures_total"
		failed := n.sumOfIncreases(metric, time.Minute)
		// Skip a minute, because the failures of a single outage may lie on both sides of a boundary.
		recurring := failed > 0 && n.sumOfIncreases(metric, recentPeriod) > n.sumOfIncreases(metric, 2*time.Minute)
		return findingIf(recurring, "%.0f failures to confirm leadership for reads in the last minute", failed)
	}),
	"KvdClockWrong": forEachNode(func(n *nodeSamples) string {
		skewed := n.holdsThroughout("kvd_clock_offset_seconds", time.Minute, magnitudeAbove(1))
		offset := math.Abs(n.lastValue("kvd_clock_offset_seconds"))
		return findingIf(skewed, "the clock is off by %s", formatSeconds(offset))
	}),
	// Require two samples, because a node that has just started may still be resolving old transactions.
	"KvdTxnInDoubt": forWorstShard("kvd_txn_in_doubt_seconds", func(n *nodeSamples) string {
		inDoubt := n.holdsThroughout("kvd_txn_in_doubt_seconds", 2*n.Every, magnitudeAbove(10))
		return findingIf(inDoubt, "a transaction has been in doubt for %s", formatSeconds(n.lastValue("kvd_txn_in_doubt_seconds")))
	}),
	"KvdTxnTorn": forWorstShard("kvd_fsm_commit_violations_total", func(n *nodeSamples) string {
		return findingIf(n.lastValue("kvd_fsm_commit_violations_total") > 0, "a transaction was applied only in part: see the node's error log")
	}),
	"KvdTxnsWait": forEachNode(func(n *nodeSamples) string {
		slowShare := n.overflowShare("kvd_txn_wait_seconds", 10*time.Minute)
		return findingIf(slowShare > 0.01, "p99 contention time is above 800 ms")
	}),
	"KvdQueueNotServed":     queueAgeRule(waitingMetric, 15*time.Minute, "a message has waited for %s"),
	"KvdQueueNoWorker":      queueAgeRule(noWorkerMetric, 5*time.Minute, "has had no worker for %s"),
	"KvdQueueFailing":       queueAgeRule(failingMetric, 10*time.Minute, "every attempt has failed for %s"),
	"KvdJobHung":            queueAgeRule(runningMetric, time.Hour, "a job has been running for %s"),
	"KvdQueuePaused":        queueAgeRule(pausedMetric, time.Hour, "paused for %s"),
	"KvdDeadLetters":        deadLetters,
	"KvdMemoryPressure":     forEachNode((*nodeSamples).memoryPressure),
	"KvdConnectionsRefused": lossRule("kvd_connections_refused_total", "connections rejected"),
	"KvdLogLinesLost":       lossRule("kvd_stderr_dropped_lines_total", "log lines dropped"),
	"KvdAuditLinesLost":     lossRule("kvd_audit_dropped_total", "audit records dropped"),
}

const mib = 1 << 20

// forEachNode applies a rule to each node.
func forEachNode(find func(n *nodeSamples) string) func(*Cluster) []line {
	return func(c *Cluster) []line {
		var groups nodeGroups
		for i := range c.Nodes {
			groups.add(c.Nodes[i].Node, find((*nodeSamples)(&c.Nodes[i])))
		}
		return groups.lines(len(c.Nodes))
	}
}

// findingIf returns a message if condition is true, and "" otherwise.
func findingIf(condition bool, format string, args ...any) string {
	if !condition {
		return ""
	}
	return fmt.Sprintf(format, args...)
}

// requestProblems names the shards whose requests recently failed or took over a second, whatever the cause.
func requestProblems(st client.Status) (found []line) {
	for _, s := range st.Shards {
		shard, objects := fmt.Sprintf("shard %d", s.ID), []Object{shardObject(s.ID)}
		if s.Leader != "" {
			shard += ", now led by " + s.Leader
			objects = append(objects, Object{Kind: kindNode, Name: s.Leader})
		}
		if s.FailedCalls > 0 {
			found = append(found, line{fmt.Sprintf("%s: %d requests failed in the last 10 seconds", shard, s.FailedCalls), objects})
		}
		if s.SlowestCall > 0 {
			slowest := s.SlowestCall.Round(100 * time.Millisecond)
			found = append(found, line{fmt.Sprintf("%s: the slowest request in the last 10 seconds took %v", shard, slowest), objects})
		}
	}
	return found
}

// gatewayProblems describes failed and slow requests at a node's gateways. Shard metrics miss requests that never reach a
// shard.
func (n *nodeSamples) gatewayProblems() string {
	var problems []string
	for _, f := range n.Figures {
		api, isGateway := strings.CutPrefix(f.Name, "gateway_failed_")
		if failed := sumValues(n.lastValues(n.Every, f.Values)); isGateway && failed > 0 {
			problems = append(problems, fmt.Sprintf("%.0f %s requests failed in %s", failed, api, formatDuration(n.Every)))
		}
	}

	if slow := n.overflowShare("kvd_gateway_request_duration_seconds", 2*time.Minute); slow > 0.05 {
		problems = append(problems, fmt.Sprintf("%.0f%% of gateway requests take over 1 second", 100*slow))
	}
	return findingIf(len(problems) > 0, "%s", strings.Join(problems, ", "))
}

// lossRule returns a rule that fires when a counter of losses increases.
func lossRule(metric, description string) func(*Cluster) []line {
	return forEachNode(func(n *nodeSamples) string {
		count := n.sumOfIncreases(metric, 10*time.Minute)
		return findingIf(count > 0, "%.0f %s in 10 minutes", count, description)
	})
}

func magnitudeAbove(bound float64) func(float64) bool {
	return func(v float64) bool { return math.Abs(v) > bound }
}

func (c *Cluster) openMoves() []client.Move {
	if c.Members == nil {
		return nil
	}
	return c.Members.Open
}

// shardsWithoutSpare finds the shards with slots that would lose quorum if one more replica failed.
func shardsWithoutSpare(c *Cluster) []line {
	var ids []uint32
	for _, s := range c.Health.Status.Shards {
		alive := 0
		for _, r := range s.Replicas {
			if r.Role != "" {
				alive++
			}
		}

		atBareQuorum := len(s.Replicas) > 2 && alive == len(s.Replicas)/2+1
		if atBareQuorum && s.Leader != "" && s.Slots > 0 {
			ids = append(ids, s.ID)
		}
	}
	return shardFinding(ids, c, "one failure away from losing quorum")
}

func shardsWithoutLeader(c *Cluster) []line {
	var ids []uint32
	for _, s := range c.Health.Status.Shards {
		if s.Unavailable() {
			ids = append(ids, s.ID)
		}
	}
	return shardFinding(ids, c, "no leader")
}

// maxListedShards bounds how many shards a finding lists.
const maxListedShards = 10

func shardFinding(ids []uint32, c *Cluster, problem string) []line {
	if len(ids) == 0 {
		return nil
	}

	var listed []string
	var objects []Object
	for _, id := range ids[:min(len(ids), maxListedShards)] {
		listed = append(listed, fmt.Sprint(id))
		objects = append(objects, shardObject(id))
	}
	names := strings.Join(listed, ", ")

	switch {
	case len(ids) == len(c.Health.Status.Shards):
		names = "all shards"
		objects = []Object{{Kind: kindShard}}
	case len(ids) == 1:
		names = "shard " + names
	case len(ids) > len(listed):
		names = fmt.Sprintf("shards %s and %d more", names, len(ids)-len(listed))
		objects = append(objects, Object{Kind: kindShard})
	default:
		names = "shards " + names
	}
	return []line{{names + ": " + problem, objects}}
}

func downNodes(c *Cluster) (found []line) {
	for _, n := range c.Health.Status.Nodes {
		if n.Alive {
			continue
		}

		duration := ""
		if down := FindDowntime(c.Nodes, n.ID); down != nil {
			duration = " for " + down.String()
		}
		found = append(found, lineAbout(kindNode, n.ID, "%s: unreachable%s", n.ID, duration))
	}
	return found
}

// Standby is a cluster that mirrors this one.
type Standby struct {
	Name     string `json:"name"`
	BehindMS int64  `json:"behind_ms"`
}

// FindStandbys returns the standbys that have reported their progress.
func FindStandbys(reports []client.ArchiveReport) (found []Standby) {
	for i := range reports {
		if name, ok := reports[i].Mirror(); ok {
			found = append(found, Standby{Name: name, BehindMS: reports[i].Age().Milliseconds()})
		}
	}
	return found
}

// OldBackups returns the continuous backups that are older than maxContinuousAge. If there are none, it returns the newest
// backup of any kind, provided that it is older than maxAge.
func OldBackups(reports []client.ArchiveReport, maxContinuousAge, maxAge time.Duration) (old []client.ArchiveReport) {
	var newest client.ArchiveReport
	for _, report := range reports {
		if report.Revision == 0 || !report.OfBackups() {
			continue
		}
		if report.Revision > newest.Revision {
			newest = report
		}
		if report.Follows && report.Age() > maxContinuousAge {
			old = append(old, report)
		}
	}

	if len(old) == 0 && newest.Revision != 0 && newest.Age() > maxAge {
		old = append(old, newest)
	}
	return old
}

// formatDuration returns a duration in its largest unit, such as "3 hours". It adds the next unit if that is over a tenth of the whole.
func formatDuration(d time.Duration) string {
	units := []struct {
		size time.Duration
		name string
	}{{24 * time.Hour, "days"}, {time.Hour, "hours"}, {time.Minute, "minutes"}, {time.Second, "seconds"}}

	for i, unit := range units[:len(units)-1] {
		if d < 2*unit.size {
			continue
		}
		text := fmt.Sprintf("%d %s", d/unit.size, unit.name)
		if rest, next := d%unit.size, units[i+1]; rest > d/10 {
			text += fmt.Sprintf(" %d %s", rest/next.size, next.name)
		}
		return text
	}
	return fmt.Sprintf("%d seconds", d/time.Second)
}

func formatSeconds(s float64) string { return formatDuration(time.Duration(s * float64(time.Second))) }
