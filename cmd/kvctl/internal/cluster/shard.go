package cluster

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newShard(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "shard",
		Short: "List, add and remove shards",
		Long: "List, add and remove shards. Each shard owns part of the keyspace and has its own leader, so adding shards lets the\n" +
			"cluster use more cores and disks. Keys move between shards without downtime. For sizing guidance, see\n" +
			"docs/operations/scaling.md.",
	}
	cli.AddCommands(cmd, newShardList(a), newShardAdd(a), newShardRemove(a))
	return cmd
}

func newShardList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List shards with their state and size",
		Long: "List shards and their state:\n\n" +
			"  active   owns slots, which are partitions of the keyspace (\"in\" in JSON)\n" +
			"  joining  receiving its first slots\n" +
			"  leaving  moving its slots to other shards before it is deleted (see 'kvctl shard remove')\n\n" +
			"KEYS counts only the keys that the shard owns. DATA also includes history, and moved keys that have not yet been\n" +
			"compacted. For replica details, run 'kvctl status'.",
		Args: cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				members, err := c.Admin().Members(ctx)
				if err != nil {
					return err
				}
				status, err := c.Admin().Status(ctx)
				if err != nil {
					return err
				}
				return printShards(a, status.Shards, members.Open)
			})
		},
	}
}

func printShards(a *cli.App, shards []client.ShardStatus, moves []client.Move) error {
	if a.Output == cli.OutputJSON {
		out := make([]jsonapi.MemberShard, len(shards))
		for i, s := range shards {
			out[i] = jsonapi.MemberShard{
				ID:          s.ID,
				State:       jsonapi.ShardState(s),
				Slots:       s.Slots,
				WantedSlots: jsonapi.WantedSlots(s, moves),
				Share:       jsonapi.ShareOfSlots(s.Slots),
				Keys:        s.Keys,
				Bytes:       s.BytesInUse,
				Leader:      s.Leader,
				Replicas:    jsonapi.NewReplicas(s.Replicas),
				Copies:      jsonapi.NewReplicas(s.Copies),
			}
		}
		return a.PrintJSON(struct {
			Shards []jsonapi.MemberShard `json:"shards"`
		}{out})
	}

	t := a.NewTable("SHARD", "STATE", "SLOTS", "SHARE", "KEYS", "DATA", "LEADER", "REPLICAS")
	for _, s := range shards {
		slots := fmt.Sprint(s.Slots)
		if wanted := jsonapi.WantedSlots(s, moves); wanted != s.Slots {
			slots = fmt.Sprintf("%d -> %d", s.Slots, wanted)
		}
		state := cli.StateOf(jsonapi.ShardState(s))
		share := fmt.Sprintf("%.2f%%", jsonapi.ShareOfSlots(s.Slots)*100)
		t.AddRow(s.ID, state, slots, share, s.Keys, cli.BytesText(s.BytesInUse), cli.OrDash(s.Leader), replicasText(s))
	}
	return t.Flush()
}
