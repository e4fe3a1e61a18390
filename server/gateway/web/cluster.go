package web

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view"
	"github.com/kvd-io/kvd/server/gateway/web/diagnostics"
)

// showCluster answers with the state of all nodes and shards, and their problems.
func showCluster(ctx context.Context, c *call) error {
	h, err := c.client.Admin().Health(ctx)
	if err != nil {
		return err
	}
	return c.respond(view.NewClusterHealth(h))
}

// showSamples answers with the last hour of the cluster.
func showSamples(ctx context.Context, c *call) error {
	all, err := c.client.Admin().Metrics(ctx, diagnostics.HourFigures...)
	if err != nil {
		return err
	}
	return c.respond(diagnostics.SummarizeHour(all))
}

// majorityTimeout bounds the wait for data that only a majority of the nodes can return.
const majorityTimeout = time.Second / 2

// showFindings answers with the findings, and with the state of the cluster on which they are based. Without a majority
// of the nodes, some findings are missing.
func showFindings(ctx context.Context, c *call) error {
	var known diagnostics.Cluster
	var failed error
	var asking sync.WaitGroup
	asking.Go(func() { known.Health, failed = c.client.Admin().Health(ctx) })
	asking.Go(func() { known.Nodes, _ = c.client.Admin().Metrics(ctx) }) // if it fails, so does Health
	short, cancel := context.WithTimeout(ctx, majorityTimeout)
	defer cancel()
	asking.Go(func() {
		if m, err := c.client.Admin().Members(short); err == nil {
			known.Members = &m
		}
	})
	asking.Go(func() { known.Archives, _ = c.client.Admin().Archives(short) }) // needs the same majority
	asking.Wait()
	if failed != nil {
		return failed
	}
	return c.respond(struct {
		Cluster  view.ClusterHealth    `json:"cluster"`
		Findings []diagnostics.Finding `json:"findings"`
	}{view.NewClusterHealth(known.Health), diagnostics.FindProblems(&known)})
}

// showPlan answers with the nodes of the cluster, and with the slots and replicas that move.
func showPlan(ctx context.Context, c *call) error {
	m, err := c.client.Admin().Members(ctx)
	if err != nil {
		return err
	}
	if c.hidesKeys {
		hideBusiestKeys(m.Open)
	}
	return c.respond(view.NewMembers(m))
}

// hideBusiestKeys removes the names of keys from the advice for overloaded shards. With rights on, the cluster itself
// does so for callers that may not read them.
func hideBusiestKeys(open []client.Move) {
	for i := range open {
		if m := &open[i]; m.Slots > 0 && m.ToShard == 0 {
			m.Why = "its load is far above that of the other shards: run 'kvctl plan' for details"
		}
	}
}

// showTop answers with the busiest keys and users, and with the calls in progress.
func showTop(ctx context.Context, c *call) error {
	nodes, err := c.client.Admin().Top(ctx)
	if err != nil {
		return err
	}
	return c.respond(view.NewTop(nodes))
}

func whoAmI(ctx context.Context, c *call) error {
	me, err := c.client.Admin().WhoAmI(ctx)
	if err != nil {
		return err
	}
	return c.respond(view.NewLogin(me))
}

// showAccess answers with the users, roles and tokens, without the tokens' secrets.
func showAccess(ctx context.Context, c *call) error {
	all, err := c.client.Admin().AccessControl(ctx)
	if err != nil {
		return err
	}
	return c.respond(view.NewAccess(all))
}

// showArchives answers with the backups that are registered in the cluster.
func showArchives(ctx context.Context, c *call) error {
	all, err := c.client.Admin().Archives(ctx)
	if err != nil {
		return err
	}
	return c.respond(view.NewArchives(all))
}
