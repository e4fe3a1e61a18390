package cluster

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newRing(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "ring [KEY]",
		Short: "Show how keys are distributed across shards, or locate a key",
		Long: "Show each shard's share of the keyspace, its leader and its replicas. If KEY is given, show only the shard that owns\n" +
			"it. The key does not have to exist.",
		Example:           "  kvctl ring\n  kvctl ring users/17",
		Args:              cli.UsageArgs(cobra.MaximumNArgs(1)),
		ValidArgsFunction: a.CompleteKeys,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 && args[0] == "" {
				return client.ErrKeyEmpty
			}
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				m, err := c.Admin().ClusterMap(ctx)
				if err != nil {
					return err
				}

				ring := jsonapi.NewRing(m)
				if len(args) == 1 {
					ring.KeepShardOf(m, args[0])
				}
				missingLeader := slices.ContainsFunc(ring.Shards, func(s jsonapi.RingShard) bool { return s.Leader == "" })
				if missingLeader {
					findLeaders(ctx, c, ring.Shards)
				}
				return printRing(a, ring)
			})
		},
	}
}

// findLeaders queries all nodes for the leaders of shards that have none in the cluster map. The node that sent the map
// knows only the leaders of the shards that it hosts.
func findLeaders(ctx context.Context, c *client.Client, shards []jsonapi.RingShard) {
	st, err := c.Admin().Status(ctx)
	if err != nil {
		return
	}
	for _, shard := range st.Shards {
		for i := range shards {
			if shards[i].ID == shard.ID {
				shards[i].Leader = cmp.Or(shards[i].Leader, shard.Leader)
			}
		}
	}
}

func printRing(a *cli.App, ring jsonapi.Ring) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(ring)
	}

	if ring.Slot != nil {
		fmt.Fprintf(a.Stdout, "epoch %d, slot %d\n\n", ring.Epoch, *ring.Slot)
	} else {
		maxSlots := 0
		for _, s := range ring.Shards {
			maxSlots = max(maxSlots, s.Slots)
		}
		maxToMean := float64(maxSlots*len(ring.Shards)) / float64(ring.Slots)
		fmt.Fprintf(a.Stdout, "epoch %d, %d slots on %d shards, max/mean ratio %.3f\n\n",
			ring.Epoch, ring.Slots, len(ring.Shards), maxToMean)
	}

	t := a.NewTable("SHARD", "SLOTS", "SHARE", "WEIGHT", "LEADER", "REPLICAS")
	for _, s := range ring.Shards {
		replicas := slices.Clone(s.Replicas)
		for _, node := range s.Copies {
			replicas = append(replicas, learnerText(node))
		}
		share := fmt.Sprintf("%.2f%%", s.Share*100)
		t.AddRow(s.ID, s.Slots, share, s.Weight, cli.OrDash(s.Leader), strings.Join(replicas, " "))
	}
	return t.Flush()
}
