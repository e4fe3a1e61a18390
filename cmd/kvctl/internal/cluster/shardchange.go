package cluster

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/shell"
)

// shardChange has the flags of 'shard add' and 'shard remove'.
type shardChange struct {
	client.ShardChange
	dryRun, wait bool
}

// changeShards requests a change of shards, and with --wait waits until it is done.
func changeShards(a *cli.App, cmd *cobra.Command, w shardChange) error {
	if w.dryRun && w.wait {
		return cli.Usagef("--wait and --dry-run are mutually exclusive")
	}
	timeout := cli.DefaultTimeout
	if w.wait {
		timeout = 0
	}

	return a.WithClient(cmd, timeout, func(ctx context.Context, c *client.Client) error {
		added, moves, err := c.Admin().Reshard(ctx, w.ShardChange, w.dryRun)
		if err != nil {
			return err
		}

		ids := w.Remove
		if w.Add > 0 {
			ids = added
		}
		moves = w.movesOf(ids, moves)
		if w.wait {
			if err := awaitTask(ctx, a, newShardTask(a, c, w, ids, moves)); err != nil {
				return err
			}
			moves = nil
		}
		return printShardChange(a, w, ids, moves)
	})
}

func newShardAdd(a *cli.App) *cobra.Command {
	w := shardChange{ShardChange: client.ShardChange{Add: 1}}
	cmd := &cobra.Command{
		Use:   "add",
		Short: "Add shards and rebalance keys onto them",
		Long: "Create shards with the same replication factor as the existing ones, then move a share of the keys to each. Clients\n" +
			"are not interrupted.\n\n" +
			"With --wait, block until the new shards have received their keys. If you press Ctrl-C, the operation continues in\n" +
			"the background. If the request is rejected, the command makes no changes and exits with status 3.",
		Example: "  kvctl shard add --count 2 --dry-run\n  kvctl shard add --count 2 --wait",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) > 0 {
				return cli.Usagef("shard IDs are assigned automatically: use --count N to set how many shards to add")
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, _ []string) error {
			if w.Add < 1 {
				return cli.Usagef("invalid --count %d: must be at least 1", w.Add)
			}
			return changeShards(a, cmd, w)
		},
	}

	cmd.Flags().IntVar(&w.Add, "count", w.Add, "number of shards to add")
	w.addFlags(cmd)
	return cmd
}

func newShardRemove(a *cli.App) *cobra.Command {
	var w shardChange
	cmd := &cobra.Command{
		Use:     "remove ID...",
		Aliases: []string{"rm"},
		Short:   "Remove shards, moving their keys elsewhere",
		Long: "Move all keys from the given shards to the remaining shards without downtime. The empty shards stay listed until\n" +
			"clients can no longer retry writes against them.\n\n" +
			"With --wait, block until the shards are empty. If you press Ctrl-C, the operation continues in the background. If\n" +
			"the request is rejected, the command makes no changes and exits with status 3.",
		Example: "  kvctl shard remove 3 --dry-run\n  kvctl shard remove 3 --wait",
		Args:    cli.UsageArgs(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			w.Remove = nil
			for _, arg := range args {
				id, err := strconv.ParseUint(arg, 10, 32)
				if err != nil {
					return cli.Usagef("invalid shard ID %q: expected a number from 'kvctl shard list'", arg)
				}
				if !slices.Contains(w.Remove, uint32(id)) {
					w.Remove = append(w.Remove, uint32(id))
				}
			}
			return changeShards(a, cmd, w)
		},
	}

	w.addFlags(cmd)
	return cmd
}

func (w *shardChange) addFlags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&w.dryRun, "dry-run", false, "preview the changes without applying them")
	cmd.Flags().BoolVar(&w.wait, "wait", false, "wait for completion; if interrupted, the operation continues in the background")
}

// idsText formats IDs as arguments of a command.
func idsText(ids []uint32) string {
	return strings.Trim(fmt.Sprint(ids), "[]")
}

// shardNames formats shards for messages, as in "shards 5 6".
func shardNames(ids []uint32) string {
	if len(ids) == 1 {
		return "shard " + idsText(ids)
	}
	return "shards " + idsText(ids)
}

// printShardChange prints the result of a change, with the moves that are still running.
func printShardChange(a *cli.App, w shardChange, ids []uint32, moves []client.Move) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(struct {
			Shards []uint32    `json:"shards"`
			Open   []view.Move `json:"open"`
		}{ids, view.NewMoves(moves)})
	}
	if a.Output == cli.OutputTable && len(moves) > 0 {
		if err := printMoves(a, withoutProgress(moves)); err != nil {
			return err
		}
	}

	direction, summary := "off", "emptied and scheduled for removal"
	if w.Add > 0 {
		direction, summary = "to", "added and rebalanced"
	}
	names := shardNames(ids)
	switch {
	case w.wait:
		summary = fmt.Sprintf("%s: %s", names, summary)
	case w.dryRun:
		summary = fmt.Sprintf("would move %s %s %s. Dry run: nothing was changed", slotsText(moves), direction, names)
	default:
		summary = fmt.Sprintf("moving %s %s %s. Track progress with 'kvctl plan'", slotsText(moves), direction, names)
	}
	_, err := fmt.Fprintln(a.Stdout, summary)
	return err
}

// movesOf returns the moves in open that belong to this change. For a removal, this includes moves to the shard that were
// already running, because the slots have to leave again afterwards.
func (w *shardChange) movesOf(ids []uint32, open []client.Move) []client.Move {
	return slices.DeleteFunc(slotMoves(open), func(m client.Move) bool {
		return !slices.Contains(ids, m.ToShard) && (w.Add > 0 || !slices.Contains(ids, m.Shard))
	})
}

// newShardTask returns the task that is done when new shards have their share of the slots, or removed ones have none.
// started are the first moves of the change: a new shard that is in none of them gets no slots.
func newShardTask(a *cli.App, c *client.Client, w shardChange, ids []uint32, started []client.Move) clusterTask {
	wait := shardWait{isAdd: w.Add > 0, ids: ids, seen: make(map[uint32]bool)}
	if wait.isAdd {
		wait.ids = slices.DeleteFunc(slices.Clone(ids), func(id uint32) bool {
			return !slices.ContainsFunc(started, func(m client.Move) bool { return m.ToShard == id })
		})
	}

	cancelHint := pauseHint(a)
	if w.Add > 0 {
		cancelHint = fmt.Sprintf("undo it with `%s`", shell.Command(a.CommandPrefix+" shard remove", strings.Fields(idsText(ids))...))
	}

	return clusterTask{
		subject:    shardNames(ids),
		statusHint: "'kvctl plan'",
		cancelHint: cancelHint,
		poll: func(ctx context.Context) ([]cli.ProgressLine, bool, error) {
			members, err := c.Admin().Members(ctx)
			if err != nil {
				return nil, false, err
			}
			m, err := c.Admin().ClusterMap(ctx)
			if err != nil {
				return nil, false, err
			}

			open := w.movesOf(ids, members.Open)
			done, err := wait.isDone(m)
			return moveLines(open), done && len(open) == 0, err
		},
	}
}

// shardWait decides by the cluster map whether a change of shards is done.
type shardWait struct {
	isAdd bool
	ids   []uint32
	epoch uint64          // the highest map epoch seen so far
	seen  map[uint32]bool // shards of this change that were in the map
}

// isDone reports whether the map shows the result of the change. Maps may come from different nodes, so an older one may
// follow a newer one.
func (w *shardWait) isDone(m *client.Map) (bool, error) {
	if m.Epoch < w.epoch { // an older map from another node
		return false, nil
	}
	w.epoch = m.Epoch

	withSlots := 0
	inMap := make(map[uint32]bool)
	for _, s := range m.Shards {
		if !slices.Contains(w.ids, s.ID) {
			continue
		}
		if w.isAdd && s.Leaving {
			return false, &revertedError{fmt.Sprintf("shard %d is leaving", s.ID), "kvctl shard list"}
		}
		if s.Slots > 0 {
			withSlots++
		}
		inMap[s.ID], w.seen[s.ID] = true, true
	}

	if !w.isAdd {
		return withSlots == 0, nil
	}
	for _, id := range w.ids {
		if w.seen[id] && !inMap[id] {
			return false, &revertedError{fmt.Sprintf("shard %d was removed", id), "kvctl shard list"}
		}
	}
	return withSlots == len(w.ids), nil
}
