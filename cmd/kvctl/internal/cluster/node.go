package cluster

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/gateway/web/diagnostics"
)

func newNode(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "node",
		Short: "List, drain and remove nodes",
		Long: "List, drain and remove nodes.\n\n" +
			"To add a node, start it with the same --initial-cluster as the existing nodes; it joins automatically. To replace a\n" +
			"node, start the new one before removing the old one, so that shards stay fully replicated.",
	}
	cli.AddCommands(cmd, newNodeList(a), newNodeDrain(a), newNodeRemove(a), newNodeKeep(a))
	return cmd
}

func newNodeList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List nodes with their state and replica count",
		Long: "List nodes and their state:\n\n" +
			"  active       a full member with its share of replicas (\"in\" in JSON)\n" +
			"  joining      receiving its share of replicas\n" +
			"  drained      leads no shards and receives no new replicas (see 'kvctl node drain')\n" +
			"  leaving      moving its replicas to other nodes (see 'kvctl node remove')\n" +
			"  unreachable  not responding to other nodes (\"silent\" in JSON)\n\n" +
			"For an unreachable node, the output also shows when and where its replicas will be replaced (see 'kvctl policy set\n" +
			"--heal-after').\n\n" +
			"REPLICAS and LEADERS count only the data shards shown by 'kvctl status', and correspond to the JSON fields\n" +
			"data_replicas and data_leads. The replicas and leads fields also count the meta shard, which stores the cluster map.\n\n" +
			"DISK is the size of the node's data files. Unlike DATA in 'kvctl shard list', it includes their unused space.",
		Args: cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				m, err := c.Admin().Members(ctx)
				if err != nil {
					return err
				}
				return printMembers(a, m.Nodes, findDowntimes(ctx, c.Admin(), m.Nodes))
			})
		},
	}
}

// findDowntimes returns the downtime of each unreachable node. Member.Heard is too low if the meta shard's leader has restarted since, so it
// is used only if the peers know no better.
func findDowntimes(ctx context.Context, admin *client.Admin, nodes []client.Member) map[string]diagnostics.Downtime {
	downtimes := map[string]diagnostics.Downtime{}
	isUnreachable := func(n client.Member) bool { return n.Heard >= justSeenThreshold }
	if !slices.ContainsFunc(nodes, isUnreachable) {
		return downtimes
	}

	ctx, cancel := context.WithTimeout(ctx, quorumTimeout)
	defer cancel()
	metrics, _ := admin.Metrics(ctx, "reads")
	for _, n := range nodes {
		if !isUnreachable(n) {
			continue
		}
		downtimes[n.ID] = diagnostics.Downtime{MS: n.Heard.Milliseconds()}
		if down := diagnostics.FindDowntime(metrics, n.ID); down != nil {
			downtimes[n.ID] = *down
		}
	}
	return downtimes
}

func printMembers(a *cli.App, nodes []client.Member, downtimes map[string]diagnostics.Downtime) error {
	if a.Output == cli.OutputJSON {
		out := make([]jsonapi.Member, len(nodes))
		for i, n := range nodes {
			n.Heard = cmp.Or(downtimes[n.ID].Duration(), n.Heard)
			out[i] = jsonapi.NewMember(n)
		}
		return a.PrintJSON(struct {
			Nodes []jsonapi.Member `json:"nodes"`
		}{out})
	}

	t := a.NewTable("NODE", "STATE", "ZONE", "REPLICAS", "LEADERS", "DISK", "LAST SEEN")
	for _, member := range nodes {
		n := jsonapi.NewMember(member)
		replicas := fmt.Sprint(n.DataReplicas)
		if n.DataReplicas < n.WantedDataReplicas {
			replicas = fmt.Sprintf("%d of %d", n.DataReplicas, n.WantedDataReplicas)
		}

		cells := []any{
			n.ID, cli.StateOf(n.State), cli.OrDash(n.Zone), replicas, n.LedDataShards,
			cli.BytesText(n.Bytes), lastSeenText(downtimes[n.ID]),
		}
		if n.Note != "" {
			cells = append(cells, cli.OneLine(n.Note))
		}
		t.AddRow(cells...)
	}
	return t.Flush()
}

// justSeenThreshold is how old a node's last message can be and still show as "now". Idle nodes send messages infrequently.
const justSeenThreshold = 2 * time.Second

func lastSeenText(down diagnostics.Downtime) string {
	switch {
	case down.MS == 0:
		return "now"
	case down.IsLowerBound:
		return "over " + cli.ShortDurationText(down.Duration()) + " ago"
	}
	return cli.ShortDurationText(down.Duration()) + " ago"
}
