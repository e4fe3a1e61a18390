package server

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/server/internal/authz"
)

// maxSampledQueues limits the queues that a node names for each metric of its samples.
const maxSampledQueues = 20

// queueFigures are the sampled metrics of queues, by their names in package samples.
var queueFigures = map[string]func(s *queueSeries) float64{
	"dead_letters":                   func(s *queueSeries) float64 { return float64(s.counts[queue.StateDead]) },
	"kvd_queue_oldest_age_seconds":   func(s *queueSeries) float64 { return s.ages[ageWaiting].Seconds() },
	"kvd_queue_oldest_taken_seconds": func(s *queueSeries) float64 { return s.ages[ageRunning].Seconds() },
	"kvd_queue_paused_seconds":       func(s *queueSeries) float64 { return s.ages[agePaused].Seconds() },
	"kvd_queue_no_worker_seconds":    func(s *queueSeries) float64 { return s.ages[ageNoWorker].Seconds() },
	"kvd_queue_failing_seconds":      func(s *queueSeries) float64 { return s.ages[ageFailing].Seconds() },

	// These have no time series.
	"queues_paused":    ageWithStatus(queue.StatusPaused, agePaused),
	"queues_no_worker": ageWithStatus(queue.StatusNoWorker, ageNoWorker),
	"queues_failing":   ageWithStatus(queue.StatusFailing, ageFailing),
	"queues_behind":    ageWithStatus(queue.StatusBehind, ageWaiting),
}

// ageWithStatus returns a metric that is above 0 for exactly the queues with a status.
func ageWithStatus(status queue.Status, age int) func(*queueSeries) float64 {
	return func(s *queueSeries) float64 {
		if s.status != status {
			return 0
		}
		return max(s.ages[age], time.Millisecond).Seconds()
	}
}

// countLateQueues returns the number of queues with each status but ok. It names none, so every caller gets it.
func countLateQueues(all []queueSeries) (out []*kvdpb.ObjectSample) {
	counts := map[queue.Status]float64{}
	for i := range all {
		counts[all[i].status]++
	}
	for _, status := range lateStatuses {
		if counts[status] > 0 {
			out = append(out, &kvdpb.ObjectSample{Figure: "late_queues", Name: []byte(status), Value: counts[status]})
		}
	}
	return out
}

// sampledMetrics returns the metrics from which the node keeps samples for its findings.
func (n *Node) sampledMetrics() prometheus.GathererFunc {
	return func() ([]*dto.MetricFamily, error) {
		registered, err := n.cfg.Registry.Gather()
		all, untracked, failed := n.readQueueSeries(context.Background())
		ofQueues, queuesErr := newQueueMetrics(all, untracked, failed, nil /* caller */).Gather()
		n.sampledQueues.Store(&all)
		return append(registered, ofQueues...), errors.Join(err, queuesErr)
	}
}

// queueSamples returns the queues with the highest values in the newest sample, of those whose names the caller may see, and
// the numbers of late queues.
func (n *Node) queueSamples(caller *authz.Caller) (out []*kvdpb.ObjectSample) {
	all := n.sampledQueues.Load()
	if all == nil {
		return nil
	}

	out = countLateQueues(*all)
	for figure, valueOf := range queueFigures {
		var visible []*queueSeries
		for i := range *all {
			if s := &(*all)[i]; valueOf(s) > 0 && maySeeQueue(caller, s.prefix) {
				visible = append(visible, s)
			}
		}
		slices.SortFunc(visible, func(a, b *queueSeries) int {
			return cmp.Or(cmp.Compare(valueOf(b), valueOf(a)), cmp.Compare(a.prefix, b.prefix))
		})
		for _, s := range visible[:min(len(visible), maxSampledQueues)] {
			out = append(out, &kvdpb.ObjectSample{Figure: figure, Name: []byte(s.prefix.Name()), Value: valueOf(s)})
		}
	}
	return out
}
