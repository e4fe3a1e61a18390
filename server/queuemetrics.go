package server

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard/queues"
)

const (
	// maxNamedQueues limits the queues that have series of their own on a node, and maxQueueLabelBytes their names.
	maxNamedQueues     = 100
	maxQueueLabelBytes = 256
	// maxNamedErrors limits the errors in the labels of a node, because each new text is a new series. maxErrorLabelBytes limits their size.
	maxNamedErrors     = 10
	maxErrorLabelBytes = 200
	// otherQueues is the label of all other queues.
	otherQueues = "(others)"
	// queueStatsTimeout limits how long a scrape waits for the stores.
	queueStatsTimeout = 2 * time.Second
	surveyLogInterval = time.Minute
)

// queueMetrics returns the metrics of the queues on the shards that this node leads. They are not in the node's registry, because
// their labels depend on the permissions of the caller. A nil caller gets no names.
func (n *Node) queueMetrics(ctx context.Context, caller *authz.Caller) prometheus.Gatherer {
	all, untracked, failed := n.readQueueSeries(ctx)
	return newQueueMetrics(all, untracked, failed, caller)
}

func newQueueMetrics(all []queueSeries, rest queue.Counts, failed int, caller *authz.Caller) prometheus.Gatherer {
	messages := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "kvd_queue_messages",
		Help: "Messages in a queue by state: waiting, delayed, taken or dead. Reported by the leader of the queue's shard.",
	}, []string{"queue", "state"})
	oldest := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "kvd_queue_oldest_age_seconds",
		Help: "Time that a queue's oldest available message has waited for a consumer, or 0 if there is none.",
	}, []string{"queue"})
	oldestTaken := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "kvd_queue_oldest_taken_seconds",
		Help: "Time since a queue's oldest running message was delivered, or 0 if there is none. Renewals do not reset it.",
	}, []string{"queue"})
	paused := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "kvd_queue_paused_seconds",
		Help: "Time since a queue was paused, or 0 if it is not.",
	}, []string{"queue"})
	noWorker := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "kvd_queue_no_worker_seconds",
		Help: "Time for which a queue has had an available message and none in flight, or 0 unless its status is no_worker.",
	}, []string{"queue"})
	failing := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "kvd_queue_failing_seconds",
		Help: "Time from the first to the latest of a queue's consecutive failures, or 0 unless its status is failing.",
	}, []string{"queue"})
	untracked := prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "kvd_queue_untracked_messages",
		Help: "Messages that are not counted by queue, because their shard has had more than 1,000 non-empty queues.",
	})

	unsurveyed := prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "kvd_queue_unsurveyed_shards",
		Help: "Shards whose queues this scrape has failed to read, so that their ages may be too low. The node logs the cause.",
	})

	unsurveyed.Set(float64(failed))
	for _, count := range rest {
		untracked.Add(float64(count))
	}

	labeled := labelQueues(all, rest, caller)
	for label, s := range labeled {
		// The messages of an untracked queue count among the others.
		if s.counts != (queue.Counts{}) || label == otherQueues {
			for state := range queue.StateCount {
				messages.WithLabelValues(label, state.String()).Set(float64(s.counts[state]))
			}
		}
		for i, gauge := range [ageCount]*prometheus.GaugeVec{oldest, oldestTaken, paused, noWorker, failing} {
			gauge.WithLabelValues(label).Set(s.ages[i].Seconds())
		}
	}

	reg := prometheus.NewRegistry()
	reg.MustRegister(messages, oldest, oldestTaken, paused, noWorker, failing, untracked, unsurveyed)
	reg.MustRegister(statusMetrics(all, caller)...)
	return reg
}

// statusMetrics returns the statuses of the queues that are late, and the errors of those that fail. labelQueues has sorted them, and set
// their labels.
func statusMetrics(all []queueSeries, caller *authz.Caller) []prometheus.Collector {
	statuses := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "kvd_queue_status",
		Help: "Queues that are late, by the cause: paused, no_worker, failing or behind. A named queue has 1 for its status, or no series.",
	}, []string{"queue", "status"})
	// The error's label must be named prefix: kvctl debug zip of 1.5 hides only the labels prefix and queue, and errors can contain secrets.
	lastErrors := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "kvd_queue_last_error",
		Help: "Failing queues, by the first 200 bytes of their last error. A node names up to 10, if the scraper may read their dead letters.",
	}, []string{"queue", "prefix"})

	for _, status := range lateStatuses {
		statuses.WithLabelValues(otherQueues, string(status))
	}
	otherErrors := lastErrors.WithLabelValues(otherQueues, otherQueues)

	namedErrors := 0
	for i := range all {
		s := &all[i]
		if slices.Contains(lateStatuses, s.status) {
			statuses.WithLabelValues(s.label, string(s.status)).Inc()
		}
		switch {
		case s.status != queue.StatusFailing:
		case s.label == otherQueues || namedErrors == maxNamedErrors || !caller.MayAccessQueuePart(authz.ReadGrant, s.prefix, queue.Dead):
			otherErrors.Inc()
		default:
			namedErrors++
			lastErrors.WithLabelValues(s.label, strings.ToValidUTF8(s.lastError[:min(len(s.lastError), maxErrorLabelBytes)], "")).Inc()
		}
	}
	return []prometheus.Collector{statuses, lastErrors}
}

var lateStatuses = []queue.Status{queue.StatusPaused, queue.StatusNoWorker, queue.StatusFailing, queue.StatusBehind}

// The indexes of queueSeries.ages.
const (
	ageWaiting = iota
	ageRunning
	agePaused
	ageNoWorker
	ageFailing
	ageCount
)

// queueSeries has the values of one or more queues.
type queueSeries struct {
	prefix    queue.Prefix
	counts    queue.Counts
	ages      [ageCount]time.Duration
	status    queue.Status // empty unless the queue is among those furthest behind
	lastError string

	// labelQueues sets these.
	rank  int
	label string
}

// readQueueSeries is readQueueStats with ages in place of times, and without the queues that have caught up.
func (n *Node) readQueueSeries(ctx context.Context) (_ []queueSeries, untracked queue.Counts, failed int) {
	stats, untracked, failed := n.readQueueStats(ctx)
	now := revision.Time(n.shardNode.Clock().Now())
	all := make([]queueSeries, 0, len(stats))
	for i := range stats {
		st := &stats[i]
		s := queueSeries{prefix: st.Prefix, counts: st.Counts, status: st.Status, lastError: st.LastError.Reason}
		for k, since := range [...]time.Time{ageWaiting: st.WaitingSince, ageRunning: st.TakenSince, agePaused: st.PausedSince, ageNoWorker: st.NoWorkerSince} {
			if !since.IsZero() {
				s.ages[k] = max(0, now.Sub(since))
			}
		}
		s.ages[ageFailing] = st.FailingFor

		hasCaughtUp := s.counts == (queue.Counts{}) && slices.Max(s.ages[:]) == 0 && s.status != queue.StatusFailing
		if !hasCaughtUp {
			all = append(all, s)
		}
	}
	return all, untracked, failed
}

// sortByUrgency lets the ages take turns, so that many queues that are behind in one way do not displace the worst in another.
func sortByUrgency(all []queueSeries) {
	for i := range all {
		all[i].rank = len(all)
	}
	for k := range ageCount {
		slices.SortFunc(all, func(a, b queueSeries) int {
			return cmp.Or(cmp.Compare(b.ages[k], a.ages[k]), cmp.Compare(a.prefix, b.prefix))
		})
		for i := 0; i < len(all) && all[i].ages[k] > 0; i++ {
			all[i].rank = min(all[i].rank, i)
		}
	}
	slices.SortFunc(all, func(a, b queueSeries) int {
		return cmp.Or(a.rank-b.rank, b.counts[queue.StateDead]-a.counts[queue.StateDead], cmp.Compare(a.prefix, b.prefix))
	})
}

// labelQueues returns the series by their labels. It names the queues that are furthest behind, so that an alert names its queue.
func labelQueues(all []queueSeries, untracked queue.Counts, caller *authz.Caller) map[string]*queueSeries {
	if caller != nil { // otherwise none is named
		sortByUrgency(all)
	}

	others := &queueSeries{counts: untracked}
	labeled := map[string]*queueSeries{otherQueues: others}
	for i := range all {
		s := &all[i]
		s.label = otherQueues
		if len(labeled) <= maxNamedQueues {
			s.label = queueLabel(s.prefix, caller)
		}
		if s.label != otherQueues {
			labeled[s.label] = s
			continue
		}
		for state, count := range s.counts {
			others.counts[state] += count
		}
		for k, age := range s.ages {
			others.ages[k] = max(others.ages[k], age)
		}
	}
	return labeled
}

// readQueueStats is Queues.ReadStats for all shards that this node leads. failed counts those with an error.
func (n *Node) readQueueStats(ctx context.Context) (all []queues.Stats, untracked queue.Counts, failed int) {
	ctx, cancel := context.WithTimeout(ctx, queueStatsTimeout)
	defer cancel()
	for _, r := range n.shardNode.Replicas() {
		if !r.IsLeader() {
			continue
		}
		stats, rest, err := r.Queues().ReadStats(ctx)
		if err != nil {
			failed++
			if skipped, ok := n.surveyLog.Allow(time.Now(), surveyLogInterval); ok {
				n.log.Warn("failed to read the ages of queues", "shard", r.ID(), "error", err, "others", skipped)
			}
		}
		all = append(all, stats...)
		for state, count := range rest {
			untracked[state] += count
		}
	}
	return all, untracked, failed
}

// maySeeQueue reports whether a caller may learn a queue's name. That is so if it may read its timers, which reveal no messages.
func maySeeQueue(caller *authz.Caller, prefix queue.Prefix) bool {
	return caller != nil && caller.MayAccessQueuePart(authz.ReadGrant, prefix, queue.Timers)
}

func queueLabel(prefix queue.Prefix, caller *authz.Caller) string {
	if !maySeeQueue(caller, prefix) {
		return otherQueues
	}
	name := prefix.Name()
	if len(name) > maxQueueLabelBytes {
		return otherQueues
	}
	if quoted := strconv.Quote(name); quoted != `"`+name+`"` || name == otherQueues {
		return quoted
	}
	return name
}
