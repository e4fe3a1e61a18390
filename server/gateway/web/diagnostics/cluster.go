package diagnostics

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// Cluster is the input of a diagnosis. Nodes, Members and Archives are nil if the cluster did not return them.
type Cluster struct {
	Health   client.Health
	Nodes    []client.NodeMetrics
	Members  *client.Members
	Archives []client.ArchiveReport
}

// ReadDetails sets all fields but Health. It ignores errors, which Health or a notice explains, and waits at most quorumTimeout for the
// data that requires a quorum. It needs only the view permission.
func (c *Cluster) ReadDetails(ctx context.Context, admin *client.Admin, quorumTimeout time.Duration) {
	quorumCtx, cancel := context.WithTimeout(ctx, quorumTimeout)
	defer cancel()

	var wg sync.WaitGroup
	wg.Go(func() { c.Nodes, _ = admin.Metrics(ctx) })
	wg.Go(func() { c.Archives, _ = admin.Archives(quorumCtx) })
	wg.Go(func() {
		if m, err := admin.Members(quorumCtx); err == nil {
			c.Members = &m
		}
	})
	wg.Wait()
}

// Diagnosis is what 'kvctl check health' and the dashboard report. Its JSON field names are a stable API.
type Diagnosis struct {
	Cluster  jsonapi.ClusterHealth `json:"cluster"`
	Findings []Finding             `json:"findings"`
	// Notices are the warnings that belong to no alert, such as about a node's configuration.
	Notices []string `json:"notices"`
	// LateQueues has an element for each status that a late queue has.
	LateQueues []LateQueues `json:"late_queues,omitempty"`
}

// Diagnose returns the diagnosis of a cluster.
func Diagnose(c *Cluster) Diagnosis {
	return Diagnosis{Cluster: jsonapi.NewClusterHealth(c.Health), Findings: FindProblems(c), Notices: findNotices(c), LateQueues: findLateQueues(c)}
}
