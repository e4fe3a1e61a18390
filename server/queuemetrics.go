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
	untracked := prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "kvd_queue_untracked_messages",
		Help: "Messages whose queue and age are unknown, because their shard has had more than 1,000 non-empty queues.",
	})

	ages := make(map[string]time.Duration)
	add := func(label string, counts queue.Counts, age time.Duration) {
		for state := range queue.StateCount {
			messages.WithLabelValues(label, state.String()).Add(float64(counts[state]))
		}
		ages[label] = max(ages[label], age)
		oldest.WithLabelValues(label).Set(ages[label].Seconds())
	}

	stats, rest := n.readQueueStats(ctx)
	add(otherQueues, rest, 0 /* age */)
	for _, count := range rest {
		untracked.Add(float64(count))
	}

	// Name the queues that are furthest behind, so that an alert names its queue.
	now := revision.Time(n.shardNode.Clock().Now())
	ageOf := func(s queues.Stats) time.Duration { return max(0, now.Sub(cmp.Or(s.WaitingSince, now))) }
	slices.SortFunc(stats, func(a, b queues.Stats) int {
		return cmp.Or(cmp.Compare(ageOf(b), ageOf(a)), b.Counts[queue.StateDead]-a.Counts[queue.StateDead], cmp.Compare(a.Prefix, b.Prefix))
	})
	for _, s := range stats {
		label := otherQueues
		if len(ages) <= maxNamedQueues {
			label = queueLabel(s.Prefix, caller)
		}
		add(label, s.Counts, ageOf(s))
	}

	reg := prometheus.NewRegistry()
	reg.MustRegister(messages, oldest, untracked)
	return reg
}

// readQueueStats is queues.ReadStats for all shards that this node leads.
func (n *Node) readQueueStats(ctx context.Context) (all []queues.Stats, untracked queue.Counts) {
	ctx, cancel := context.WithTimeout(ctx, queueStatsTimeout)
	defer cancel()
	for _, r := range n.shardNode.Replicas() {
		if !r.IsLeader() {
			continue
		}
		stats, rest := queues.ReadStats(ctx, r.Store(), revision.Time(n.shardNode.Clock().WallNow()))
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
