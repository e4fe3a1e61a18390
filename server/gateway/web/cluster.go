package web

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/gateway/web/diagnostics"
)

// showCluster responds with the state of all nodes and shards, and their problems.
func showCluster(ctx context.Context, c *call) error {
	health, err := c.client.Admin().Health(ctx)
	if err != nil {
		return err
	}
	return c.respond(jsonapi.NewClusterHealth(health))
}

// showSamples responds with the cluster's metrics for the last hour, or with one node's if ?node= is set.
func showSamples(ctx context.Context, c *call) error {
	metrics, err := c.client.Admin().Metrics(ctx, diagnostics.HourFigures...)
	if err != nil {
		return err
	}
	if !c.hasParam("node") {
		return c.respond(diagnostics.SummarizeHour(metrics))
	}

	node := c.textParam("node")
	if node == "" {
		return badRequest("node is empty: set a value, or omit it")
	}
	hour, ok := diagnostics.SummarizeNodeHour(metrics, node)
	if !ok {
		return &apiError{HTTPStatus: http.StatusNotFound, Reason: "not_found", Message: fmt.Sprintf("the cluster has no node %q", node)}
	}
	return c.respond(hour)
}

// majorityTimeout bounds the wait for data that requires a quorum.
const majorityTimeout = time.Second / 2

// showFindings responds with the findings and the cluster state that they are based on. Without a quorum, some findings
// are missing.
func showFindings(ctx context.Context, c *call) error {
	var cluster diagnostics.Cluster
	var wg sync.WaitGroup
	wg.Go(func() { cluster.ReadDetails(ctx, c.client.Admin(), majorityTimeout) })
	health, err := c.client.Admin().Health(ctx)
	wg.Wait()
	if err != nil {
		return err
	}

	cluster.Health = health
	if c.hidesKeys {
		cluster.HideQueueNames()
	}
	return c.respond(diagnostics.Diagnose(&cluster))
}

// showPlan responds with the cluster's nodes, and the slots and replicas that are being moved.
func showPlan(ctx context.Context, c *call) error {
	members, err := c.client.Admin().Members(ctx)
	if err != nil {
		return err
	}
	if c.hidesKeys {
		hideBusiestKeys(members.Open)
	}
	return c.respond(jsonapi.NewMembers(members))
}

// hideBusiestKeys removes key names from the advice for overloaded shards. If authentication is enabled, the cluster
// itself does so for callers that may not read them.
func hideBusiestKeys(moves []client.Move) {
	for i := range moves {
		move := &moves[i]
		if move.Slots > 0 && move.ToShard == 0 {
			move.Why = "it has far more load than the other shards: run 'kvctl plan' for details"
		}
	}
}

// showTop responds with the busiest keys and users, and the requests in progress.
func showTop(ctx context.Context, c *call) error {
	nodes, err := c.client.Admin().Top(ctx)
	if err != nil {
		return err
	}
	return c.respond(jsonapi.NewTop(nodes))
}

func whoAmI(ctx context.Context, c *call) error {
	caller, err := c.client.Admin().WhoAmI(ctx)
	if err != nil {
		return err
	}
	return c.respond(jsonapi.NewLogin(caller))
}

// showAccess responds with the users, roles and tokens, without the tokens' secrets.
func showAccess(ctx context.Context, c *call) error {
	state, err := c.client.Admin().AccessControl(ctx)
	if err != nil {
		return err
	}
	return c.respond(jsonapi.NewAccess(state))
}

// showArchives responds with the backups and standbys that are registered in the cluster.
func showArchives(ctx context.Context, c *call) error {
	archives, err := c.client.Admin().Archives(ctx)
	if err != nil {
		return err
	}
	return c.respond(struct {
		jsonapi.Archives
		Standbys []diagnostics.Standby `json:"standbys,omitempty"`
	}{jsonapi.NewArchives(archives), diagnostics.FindStandbys(archives)})
}
