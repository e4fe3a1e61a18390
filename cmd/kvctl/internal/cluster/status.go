package cluster

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/gateway/web/diagnostics"
)

func newStatus(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show the status of nodes, shards and replicas",
		Long: "Show the status of all nodes, shards and replicas.\n\n" +
			"In the REPLICAS column, n2(-5) means that the replica on n2 is 5 log entries behind the leader. n3(learner) marks a\n" +
			"non-voting replica. A replica is a learner while it catches up, or if promoting it would result in an even number of\n" +
			"voters, which adds no fault tolerance.\n\n" +
			"The command exits with status 0 even if a node is unreachable. In scripts, use 'kvctl check health' instead.",
		Args: cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				st, err := c.Admin().Status(ctx)
				if err != nil {
					return err
				}
				return printStatus(a, st)
			})
		},
	}
}

func printStatus(a *cli.App, st client.Status) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(jsonapi.NewStatus(st))
	}

	fmt.Fprintf(a.Stdout, "cluster %s, epoch %d, revision %d\n\n", st.ClusterID, st.Epoch, st.Revision)
	nodes := a.NewTable("NODE", "CLIENT", "PEER", "HTTP", "VERSION", "STATE")
	for _, n := range st.Nodes {
		nodes.AddRow(n.ID, n.ClientAddr, n.PeerAddr, n.HTTPAddr, n.Version, cli.State(nodeState(n)))
	}
	if err := nodes.Flush(); err != nil {
		return err
	}

	fmt.Fprintln(a.Stdout)
	shards := a.NewTable("SHARD", "LEADER", "TERM", "APPLIED", "KEYS", "SIZE", "IN USE", "SLOTS", "REPLICAS")
	for _, s := range st.Shards {
		shards.AddRow(s.ID, cli.OrDash(s.Leader), s.Term, s.Applied, s.Keys,
			cli.BytesText(s.Bytes), cli.BytesText(s.BytesInUse), s.Slots, replicasText(s))
	}
	if err := shards.Flush(); err != nil {
		return err
	}

	if text := leadershipText(st.Nodes); text != "" {
		fmt.Fprint(a.Stdout, "\n"+text)
	}
	if text := zookeeperText(st.Nodes); text != "" {
		fmt.Fprintln(a.Stdout, "\n"+text)
	}
	if warnings := diagnostics.StatusWarnings(st); len(warnings) > 0 {
		fmt.Fprintln(a.Stdout)
		for _, w := range warnings {
			a.PrintState(cli.State(warningLine(w)))
		}
	}
	return nil
}

// leadershipText has a line for each node that avoids leadership.
func leadershipText(nodes []client.NodeStatus) string {
	var text strings.Builder
	for _, n := range nodes {
		if n.AvoidsLeadership != "" {
			fmt.Fprintf(&text, "%s avoids leadership: %s\n", n.ID, cli.OneLine(n.AvoidsLeadership))
		}
	}
	return text.String()
}

// zookeeperText lists the number of ZooKeeper client connections per node. It returns "" if there are none.
func zookeeperText(nodes []client.NodeStatus) string {
	var parts []string
	for _, n := range nodes {
		if n.ZooKeeperConnections > 0 {
			parts = append(parts, fmt.Sprintf("%s %d", n.ID, n.ZooKeeperConnections))
		}
	}
	if len(parts) == 0 {
		return ""
	}
	return "ZooKeeper client connections: " + strings.Join(parts, ", ")
}

func warningLine(text string) string { return "warning: " + cli.OneLine(text) }

func nodeState(n client.NodeStatus) string {
	switch problem := jsonapi.DescribeProblem(n); {
	case !n.Alive:
		return "unreachable: " + problem
	case problem != "":
		return "not ready: " + problem
	default:
		return "ready"
	}
}

// replicasText lists a shard's replicas, each annotated with its role or its lag in log entries.
func replicasText(shard client.ShardStatus) string {
	var parts []string
	for _, r := range shard.Replicas {
		switch {
		case r.Role == "":
			parts = append(parts, r.Node+"(unreachable)")
		case r.Node == shard.Leader:
			parts = append(parts, r.Node+"(leader)")
		case r.Role != "follower":
			parts = append(parts, r.Node+"("+r.Role+")")
		case r.Applied < shard.Applied:
			parts = append(parts, fmt.Sprintf("%s(-%d)", r.Node, shard.Applied-r.Applied))
		default:
			parts = append(parts, r.Node)
		}
	}

	for _, r := range shard.Copies {
		if r.Applied < shard.Applied {
			parts = append(parts, fmt.Sprintf("%s(learner, -%d)", r.Node, shard.Applied-r.Applied))
		} else {
			parts = append(parts, learnerText(r.Node))
		}
	}
	return strings.Join(parts, " ")
}

// learnerText formats a non-voting replica.
func learnerText(node string) string { return node + "(learner)" }
