package diagnostics

import (
	"maps"

	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/queue"
)

// LateQueues are the queues with one status. They are listed as soon as they have it, which is long before an alert fires.
type LateQueues struct {
	Status string `json:"status"`
	// Queues are the worst of those that the caller may see, worst first.
	Queues []LateQueue `json:"queues"`
	// Others is a lower bound for the number of the rest, because each shard surveys only its worst queues.
	Others int `json:"others"`
}

// LateQueue is a queue that is late.
type LateQueue struct {
	Queue       string `json:"queue"`
	QueueBase64 []byte `json:"queue_base64,omitempty"` // set if Queue is quoted, because it is not UTF-8
	// Seconds is how long it has had its status, or if it is behind, how long its oldest job has waited.
	Seconds int64 `json:"seconds"`
}

// lateCountsMetric has the number of queues by status. Their names are in the metric that lateMetric returns.
const lateCountsMetric = "late_queues"

func lateMetric(status queue.Status) string { return "queues_" + string(status) }

// lateStatuses has the most severe status first.
var lateStatuses = []queue.Status{queue.StatusFailing, queue.StatusNoWorker, queue.StatusBehind, queue.StatusPaused}

// findLateQueues uses only the nodes' samples, so its cost does not depend on the number of queues.
func findLateQueues(c *Cluster) (found []LateQueues) {
	for _, status := range lateStatuses {
		late := LateQueues{Status: string(status), Queues: []LateQueue{}}
		ages := map[string]float64{}
		for i := range c.Nodes {
			named := c.Nodes[i].ByObject[lateMetric(status)]
			maps.Copy(ages, named)
			late.Others += max(0, int(c.Nodes[i].ByObject[lateCountsMetric][string(status)])-len(named))
		}

		for _, name := range highestFirst(ages) {
			q := LateQueue{Queue: jsonapi.PrintableName(name), Seconds: int64(ages[name])}
			if q.Queue != name {
				q.QueueBase64 = []byte(name)
			}
			late.Queues = append(late.Queues, q)
		}
		if len(late.Queues)+late.Others > 0 {
			found = append(found, late)
		}
	}
	return found
}
