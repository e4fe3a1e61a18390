package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/internal/suggest"
)

// nodeChange holds the flags and messages of a command that drains, removes or keeps nodes.
//
// The command only records the wanted state, and the cluster does the work in the background. With --wait, kvctl polls the
// member list: a drain is complete when the nodes lead no shards, and a removal when they are no longer listed. If a
// reachable node is not in runningState, another client has reverted the change, and the wait fails.
type nodeChange struct {
	change client.NodeState
	nodes  []string
	dryRun bool
	wait   bool
	// runningState is the state of the nodes during the change, and isDone reports whether it is complete for a node.
	// Without isDone, the change takes effect immediately.
	runningState string
	isDone       func(client.Member) bool

	runningText  string // printed if the change is still in progress
	finishedText string // printed once it is complete
	statusHint   string // how to track its progress
}

// newNodeChange adds the shared arguments, flags and implementation to cmd, and returns cmd.
func newNodeChange(a *cli.App, req nodeChange, cmd *cobra.Command) *cobra.Command {
	cmd.Args = cli.UsageArgs(cobra.MinimumNArgs(1))
	cmd.ValidArgsFunction = completeNodes(a)
	cmd.RunE = func(cmd *cobra.Command, nodes []string) error {
		req.nodes = nodes
		if req.dryRun && req.wait {
			return cli.Usagef("--wait and --dry-run are mutually exclusive")
		}

		timeout := cli.DefaultTimeout
		if req.wait {
			timeout = 0
		}
		return a.WithClient(cmd, timeout, func(ctx context.Context, c *client.Client) error {
			return changeNodes(ctx, a, c, req)
		})
	}

	cmd.Flags().BoolVar(&req.dryRun, "dry-run", false, "preview the changes without applying them")
	if req.isDone != nil {
		cmd.Flags().BoolVar(&req.wait, "wait", false,
			"wait for completion; if interrupted, the operation continues in the background")
	}
	return cmd
}

func newNodeDrain(a *cli.App) *cobra.Command {
	return newNodeChange(a, nodeChange{
		change:       client.NodeDrained,
		runningState: "drained",
		isDone:       func(n client.Member) bool { return n.Leads == 0 },
		runningText:  "transferring leadership to other nodes",
		statusHint:   "'kvctl node list' (LEADERS column)",
		finishedText: "drained",
	}, &cobra.Command{
		Use:   "drain ID...",
		Short: "Transfer leadership away from nodes before maintenance",
		Long: "Transfer shard leadership away from the given nodes and stop assigning new replicas to them. Existing replicas stay\n" +
			"in place. To undo a drain, run 'kvctl node keep ID'.\n\n" +
			"If the request is rejected, the command makes no changes and exits with status 3.",
		Example: "  kvctl node drain n2 --wait",
	})
}

func newNodeRemove(a *cli.App) *cobra.Command {
	return newNodeChange(a, nodeChange{
		change:       client.NodeDecommissioned,
		runningState: "leaving",
		isDone:       func(client.Member) bool { return false }, // done when the node has disappeared from the list
		runningText:  "moving replicas to other nodes",
		statusHint:   "'kvctl plan'",
		finishedText: "removed from the cluster. Stop the process and delete its data directory.\n" +
			"Replace its addresses in --initial-cluster, clients, load balancers, backups and mirrors. If there are now far more\n" +
			"shards than nodes, see 'kvctl shard remove'",
	}, &cobra.Command{
		Use:     "remove ID...",
		Aliases: []string{"rm", "decommission"},
		Short:   "Decommission nodes, moving their replicas elsewhere",
		Long: "Decommission the given nodes. Their replicas are moved to other nodes without reducing the replication factor, and\n" +
			"each node leaves the cluster once it is empty. Unreachable nodes can also be removed. To cancel, run 'kvctl node\n" +
			"keep ID'.\n\n" +
			"With --wait, block until the nodes have left. If the request is rejected, the command makes no changes and exits\n" +
			"with status 3.",
		Example: "  kvctl node remove n2 --dry-run\n  kvctl node remove n4 n5 --wait",
	})
}

func newNodeKeep(a *cli.App) *cobra.Command {
	keep := nodeChange{change: client.NodeActive, finishedText: "allowed to remain in or join the cluster"}
	return newNodeChange(a, keep, &cobra.Command{
		Use:     "keep ID...",
		Aliases: []string{"uncordon", "recommission"},
		Short:   "Cancel a drain or removal, or admit a node",
		Long: "Undo 'kvctl node drain' or 'kvctl node remove'. Replicas that have already moved may be moved back. A node that has\n" +
			"already left the cluster but is still running rejoins as a new member.\n\n" +
			"If joining requires approval ('kvctl policy set --join ask'), use this command to admit new nodes.",
		Example: "  kvctl node keep n2",
	})
}

// changeNodes requests the state change. With --wait, it blocks until the change is complete.
func changeNodes(ctx context.Context, a *cli.App, c *client.Client, req nodeChange) error {
	moves, err := c.Admin().SetNodeState(ctx, req.change, req.dryRun, req.nodes...)
	if errors.Is(err, client.ErrRefused) {
		return suggestNodes(ctx, c, req.nodes, err)
	}
	if err != nil {
		return err
	}

	moves = withoutProgress(moves)
	names := strings.Join(req.nodes, " ")
	summary := names + ": " + req.finishedText
	switch {
	case req.dryRun:
		summary = "dry run: nothing was changed"
	case req.wait:
		if err := awaitTask(ctx, a, newNodeTask(a, c, req)); err != nil {
			return err
		}
		moves = nil
	case req.isDone != nil:
		summary = fmt.Sprintf("%s: %s. Track progress with %s, or cancel with `%s`",
			names, req.runningText, req.statusHint, shell.Command(a.CommandPrefix+" node keep", req.nodes...))
	}

	if a.Output == cli.OutputJSON {
		return a.PrintJSON(struct {
			Nodes []string       `json:"nodes"`
			Open  []jsonapi.Move `json:"open"`
		}{req.nodes, jsonapi.NewMoves(moves)})
	}
	if err := printMoves(a, moves); err != nil {
		return err
	}
	_, err = fmt.Fprintln(a.Stdout, summary)
	return err
}

// withoutProgress clears the current step of newly requested moves, where it would be meaningless. Moves that are waiting
// keep their step and reason.
func withoutProgress(work []client.Move) []client.Move {
	for i := range work {
		if work[i].Why == "" {
			work[i].Doing = ""
		}
	}
	return work
}

// newNodeTask returns the task that is done when the change is complete for all nodes.
func newNodeTask(a *cli.App, c *client.Client, req nodeChange) clusterTask {
	names := strings.Join(req.nodes, " ")
	return clusterTask{
		subject:    names,
		statusHint: req.statusHint,
		cancelHint: fmt.Sprintf("cancel it with `%s`", shell.Command(a.CommandPrefix+" node keep", req.nodes...)),
		poll: func(ctx context.Context) ([]cli.ProgressLine, bool, error) {
			members, err := c.Admin().Members(ctx)
			if err != nil {
				return nil, false, err
			}
			m, err := c.Admin().ClusterMap(ctx)
			if err != nil {
				return nil, false, err
			}

			pending, err := req.isPending(members.Nodes)
			done := !pending && err == nil
			if req.change == client.NodeDrained {
				return req.leaderLines(m), done, err
			}
			return moveLines(req.blockingMoves(members.Open, m)), done, err
		},
	}
}

// leaderLines returns the shards that the nodes still lead.
func (w *nodeChange) leaderLines(m *client.Map) (lines []cli.ProgressLine) {
	for _, id := range slices.Sorted(maps.Keys(m.Leaders)) {
		if node := m.Leaders[id]; slices.Contains(w.nodes, node) {
			text := shardText(id) + "  is led by " + node
			lines = append(lines, cli.ProgressLine{Text: text, State: node, DoneText: shardText(id) + "  leadership transferred"})
		}
	}
	return lines
}

// blockingMoves returns the moves that take replicas away from the nodes, and those that have to finish before them in the
// same shards.
func (w *nodeChange) blockingMoves(open []client.Move, m *client.Map) []client.Move {
	isAffected := func(node string) bool { return slices.Contains(w.nodes, node) }
	hosted := make(map[uint32]bool) // shards with a replica on the nodes
	for _, s := range m.Shards {
		hosted[s.ID] = slices.ContainsFunc(append(s.Copies, s.Replicas...), isAffected)
	}

	return slices.DeleteFunc(open, func(move client.Move) bool {
		mustFinishFirst := move.From == "" && move.Slots <= 0 && hosted[move.Shard]
		return !isAffected(move.From) && !mustFinishFirst
	})
}

// isPending reports whether the change is still incomplete on any of its nodes.
func (w *nodeChange) isPending(nodes []client.Member) (pending bool, err error) {
	for _, n := range nodes {
		if !slices.Contains(w.nodes, n.ID) {
			continue
		}
		switch {
		case n.State != w.runningState && n.State != jsonapi.StateUnreachable:
			state := fmt.Sprintf("node %s is %s", n.ID, cli.StateOf(n.State))
			return false, &revertedError{state: state, command: "kvctl node list"}
		case !w.isDone(n):
			pending = true
		}
	}
	return pending, nil
}

// suggestNodes adds a suggestion to a rejection if one of names is not a known node.
func suggestNodes(ctx context.Context, c *client.Client, names []string, rejection error) error {
	m, err := c.Admin().Members(ctx)
	if err != nil {
		return rejection
	}

	var known []string
	for _, n := range m.Nodes {
		known = append(known, n.ID)
	}
	for _, name := range names {
		if slices.Contains(known, name) {
			continue
		}
		if near := suggest.Nearest(name, known); near != "" {
			return fmt.Errorf("%w; did you mean %s?", rejection, near)
		}
		return fmt.Errorf("%w; known nodes: %s", rejection, strings.Join(known, " "))
	}
	return rejection
}

// completeNodes returns a shell completion function for node IDs. It omits IDs that are already on the command line.
func completeNodes(a *cli.App) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, start string) ([]cobra.Completion, cobra.ShellCompDirective) {
		return a.CompleteNames(cmd, start, func(ctx context.Context, c *client.Client) (names []string, err error) {
			m, err := c.Admin().ClusterMap(ctx)
			if err != nil {
				return nil, err
			}
			for _, n := range m.Nodes {
				if !slices.Contains(args, n.ID) {
					names = append(names, n.ID)
				}
			}
			return names, nil
		})
	}
}
