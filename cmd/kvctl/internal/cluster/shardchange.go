package cluster

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/shell"
)

// shardChange holds the flags of 'shard add' and 'shard remove'.
type shardChange struct {
	client.ShardChange
	dryRun bool
	wait   bool
}

// changeShards adds or removes shards. With --wait, it blocks until the change is complete.
func changeShards(a *cli.App, cmd *cobra.Command, change shardChange) error {
	if change.dryRun && change.wait {
		return cli.Usagef("--wait and --dry-run are mutually exclusive")
	}
	timeout := cli.DefaultTimeout
	if change.wait {
		timeout = 0
	}

	return a.WithClient(cmd, timeout, func(ctx context.Context, c *client.Client) error {
		added, moves, err := c.Admin().Reshard(ctx, change.ShardChange, change.dryRun)
		if err != nil {
			return err
		}

		ids := change.Remove
		if change.Add > 0 {
			ids = added
		}
		moves = change.movesOf(ids, moves)
		if change.wait {
			if err := awaitTask(ctx, a, newShardTask(a, c, change, ids, moves)); err != nil {
				return err
			}
			moves = nil
		}
		return printShardChange(a, change, ids, moves)
	})
}

func newShardAdd(a *cli.App) *cobra.Command {
	change := shardChange{ShardChange: client.ShardChange{Add: 1}}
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
			if change.Add < 1 {
				return cli.Usagef("invalid --count %d: must be at least 1", change.Add)
			}
			return changeShards(a, cmd, change)
		},
	}

	cmd.Flags().IntVar(&change.Add, "count", change.Add, "number of shards to add")
	change.addFlags(cmd)
	return cmd
}

func newShardRemove(a *cli.App) *cobra.Command {
	var change shardChange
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
			change.Remove = nil
			for _, arg := range args {
				id, err := strconv.ParseUint(arg, 10, 32)
				if err != nil {
					return cli.Usagef("invalid shard ID %q: expected a number from 'kvctl shard list'", arg)
				}
				if !slices.Contains(change.Remove, uint32(id)) {
					change.Remove = append(change.Remove, uint32(id))
				}
			}
			return changeShards(a, cmd, change)
		},
	}

	change.addFlags(cmd)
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
func printShardChange(a *cli.App, change shardChange, ids []uint32, moves []client.Move) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(struct {
			Shards []uint32       `json:"shards"`
			Open   []jsonapi.Move `json:"open"`
		}{ids, jsonapi.NewMoves(moves)})
	}
	if a.Output == cli.OutputTable && len(moves) > 0 {
		if err := printMoves(a, withoutProgress(moves)); err != nil {
			return err
		}
	}

	direction := "off"
	summary := "emptied and scheduled for removal"
	if change.Add > 0 {
		direction = "to"
		summary = "added and rebalanced"
	}
	names := shardNames(ids)
	switch {
	case change.wait:
		summary = fmt.Sprintf("%s: %s", names, summary)
	case change.dryRun:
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
		inbound := slices.Contains(ids, m.ToShard)
		draining := w.Add <= 0 && slices.Contains(ids, m.Shard)
		return !inbound && !draining
	})
}

// newShardTask returns a task that completes when the new shards own their share of the slots, or the removed shards own
// none. started holds the initial moves. A new shard that none of them targets receives no slots, so the task does not
// wait for it.
func newShardTask(a *cli.App, c *client.Client, change shardChange, ids []uint32, started []client.Move) clusterTask {
	wait := shardWait{isAdd: change.Add > 0, ids: ids, seen: make(map[uint32]bool)}
	if wait.isAdd {
		wait.ids = slices.DeleteFunc(slices.Clone(ids), func(id uint32) bool {
			return !slices.ContainsFunc(started, func(m client.Move) bool { return m.ToShard == id })
		})
	}

	cancelHint := pauseHint(a)
	if change.Add > 0 {
		undo := shell.Command(a.CommandPrefix+" shard remove", strings.Fields(idsText(ids))...)
		cancelHint = fmt.Sprintf("undo it with `%s`", undo)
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

			open := change.movesOf(ids, members.Open)
			done, err := wait.isDone(m)
			return moveLines(open), done && len(open) == 0, err
		},
	}
}

// shardWait tracks successive cluster maps to detect when a shard change is complete. Keys belong to slots, which move
// between shards in the background. Added shards must all own slots, and removed shards must own none.
//
// A new shard can be missing from a map for two reasons: the map predates it, or another client has removed it again. If
// shard 5 was in the map of epoch 11 and is missing at epoch 12, it was removed, and the wait fails. If it has not been
// seen yet, the wait continues.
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
			return false, &revertedError{state: fmt.Sprintf("shard %d is leaving", s.ID), command: "kvctl shard list"}
		}
		if s.Slots > 0 {
			withSlots++
		}
		inMap[s.ID] = true
		w.seen[s.ID] = true
	}

	if !w.isAdd {
		return withSlots == 0, nil
	}
	for _, id := range w.ids {
		if w.seen[id] && !inMap[id] {
			return false, &revertedError{state: fmt.Sprintf("shard %d was removed", id), command: "kvctl shard list"}
		}
	}
	return withSlots == len(w.ids), nil
}
