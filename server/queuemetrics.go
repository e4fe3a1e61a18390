package server

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard/queues"
)

const (
	// maxNamedQueues limits the queues that have series of their own on a node, and maxQueueLabelBytes their names.
	maxNamedQueues     = 100
	maxQueueLabelBytes = 256
	// otherQueues is the label of all other queues.
	otherQueues = "(others)"
	// queueStatsTimeout limits how long a scrape waits for the stores.
	queueStatsTimeout = 2 * time.Second
)

// queueMetrics returns the metrics of the queues on the shards that this node leads. They are not in the node's registry, because
// their labels depend on the permissions of the caller. A nil caller gets no names.
func (n *Node) queueMetrics(ctx context.Context, caller *authz.Caller) prometheus.Gatherer {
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
	untracked := prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "kvd_queue_untracked_messages",
		Help: "Messages that are not counted by queue, because their shard has had more than 1,000 non-empty queues.",
	})

	ages := make(map[string]queueAges)
	add := func(label string, counts queue.Counts, own queueAges) {
		// The messages of an untracked queue count among the others.
		if counts != (queue.Counts{}) || label == otherQueues {
			for state := range queue.StateCount {
				messages.WithLabelValues(label, state.String()).Add(float64(counts[state]))
			}
		}
		highest := ages[label]
		for i, gauge := range []*prometheus.GaugeVec{oldest, oldestTaken, paused} {
			highest[i] = max(highest[i], own[i])
			gauge.WithLabelValues(label).Set(highest[i].Seconds())
		}
		ages[label] = highest
	}

	stats, rest := n.readQueueStats(ctx)
	add(otherQueues, rest, queueAges{})
	for _, count := range rest {
		untracked.Add(float64(count))
	}

	// Name the queues that are furthest behind, so that an alert names its queue.
	now := revision.Time(n.shardNode.Clock().Now())
	slices.SortFunc(stats, func(a, b queues.Stats) int {
		return cmp.Or(cmp.Compare(agesOf(&b, now).highest(), agesOf(&a, now).highest()),
			b.Counts[queue.StateDead]-a.Counts[queue.StateDead], cmp.Compare(a.Prefix, b.Prefix))
	})
	for _, s := range stats {
		own := agesOf(&s, now)
		if s.Counts == (queue.Counts{}) && own.highest() == 0 { // it has caught up
			continue
		}
		label := otherQueues
		if len(ages) <= maxNamedQueues {
			label = queueLabel(s.Prefix, caller)
		}
		add(label, s.Counts, own)
	}

	reg := prometheus.NewRegistry()
	reg.MustRegister(messages, oldest, oldestTaken, paused, untracked)
	return reg
}

// queueAges has how long a queue's oldest message has waited, how long its oldest job has run, and how long it has been paused.
type queueAges [3]time.Duration

func agesOf(s *queues.Stats, now time.Time) (ages queueAges) {
	for i, since := range [...]time.Time{s.WaitingSince, s.TakenSince, s.PausedSince} {
		if !since.IsZero() {
			ages[i] = max(0, now.Sub(since))
		}
	}
	return ages
}

func (a queueAges) highest() time.Duration { return slices.Max(a[:]) }

// readQueueStats is Queues.ReadStats for all shards that this node leads.
func (n *Node) readQueueStats(ctx context.Context) (all []queues.Stats, untracked queue.Counts) {
	ctx, cancel := context.WithTimeout(ctx, queueStatsTimeout)
	defer cancel()
	for _, r := range n.shardNode.Replicas() {
		if !r.IsLeader() {
			continue
		}
		stats, rest := r.Queues().ReadStats(ctx)
		all = append(all, stats...)
		for state, count := range rest {
			untracked[state] += count
		}
	}
	return all, untracked
}

// queueLabel names a queue if the caller may read its timers, which reveal no messages.
func queueLabel(prefix queue.Prefix, caller *authz.Caller) string {
	name := prefix.Name()
	if caller == nil || !caller.MayAccessQueuePart(authz.ReadGrant, prefix, queue.Timers) || len(name) > maxQueueLabelBytes {
		return otherQueues
	}
	if quoted := strconv.Quote(name); quoted != `"`+name+`"` || name == otherQueues {
		return quoted
	}
	return name
}

// sampledMetrics returns the metrics from which the node keeps samples for its findings.
func (n *Node) sampledMetrics() prometheus.GathererFunc {
	return func() ([]*dto.MetricFamily, error) {
		registered, err := n.cfg.Registry.Gather()
		ofQueues, queuesErr := n.queueMetrics(context.Background(), nil /* caller */).Gather()
		return append(registered, ofQueues...), errors.Join(err, queuesErr)
	}
}
