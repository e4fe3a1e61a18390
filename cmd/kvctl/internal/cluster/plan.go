package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// The plan is the list of moves that the cluster has yet to complete. The fields of a client.Move determine its kind, and
// how it is printed:
//
//	fields set     meaning                           printed as
//	ToShard        slots move to another shard       12 slots  shard 3 -> shard 5
//	From and To    a replica moves to another node   shard 3  n2 -> n4
//	To             a replica is added                shard 3  -> n4
//	From           a replica leaves a node           shard 3  n2 leaving
//
// Copied and Of are the bytes copied so far and in total. Why is the reason that a move is waiting, and Cause the
// reason that slots move at all.

// unreachableText describes an unreachable node, as in "n1 is unreachable: replaced in 6m, on n4".
func unreachableText(n client.Member) string {
	text := n.ID + " is unreachable"
	if n.Note != "" {
		text += ": " + cli.OneLine(n.Note)
	}
	return text
}

func newPlan(a *cli.App) *cobra.Command {
	watch := false
	cmd := &cobra.Command{
		Use:   "plan",
		Short: "Show, pause or resume replica and slot moves",
		Long: "Show the replica and slot moves running in the background, with their progress and cause. The output also lists\n" +
			"unreachable nodes and when their replicas will be replaced. A slot is a partition of the keyspace that moves between\n" +
			"shards as a unit.\n\n" +
			"Replicas move when nodes join, fail or are removed ('kvctl node remove'), when the replication factor changes\n" +
			"('kvctl policy set'), or when nodes are unbalanced. Slots move when shards are added or removed ('kvctl shard'), when\n" +
			"load is uneven, or when transactions queue for keys on different shards. To review moves before they start, run\n" +
			"'kvctl plan pause' first.",
		Example: "  kvctl plan --watch",
	}
	cli.AddCommands(cmd, newPlanPause(a), newPlanResume(a))

	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		a.RunsUntilInterrupted = watch
		if !watch {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				return printPlan(ctx, a, c)
			})
		}
		if a.Output == cli.OutputTable {
			return cli.Usagef("--watch does not support table output: use -o text or json")
		}
		return a.WithClient(cmd, 0 /* timeout */, func(ctx context.Context, c *client.Client) error {
			return watchPlan(ctx, a, c)
		})
	}

	cmd.Flags().BoolVar(&watch, "watch", false, "stream updates until interrupted (one object per line with -o json)")
	return cmd
}

func newPlanPause(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "pause",
		Short: "Pause replica and slot moves, for example during maintenance",
		Long: "Pause all replica and slot moves. While paused, the cluster does not replace failed replicas, rebalance, or move\n" +
			"data off nodes and shards that are being removed. Replica transfers already in progress run to completion, but slot\n" +
			"moves are suspended. Leader failover is not affected.",
		Example: "  kvctl plan pause",
		Args:    cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return pausePlan(a, cmd, true /* paused */, "paused: no new moves until 'kvctl plan resume'")
		},
	}
}

func newPlanResume(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "resume",
		Short:   "Resume replica and slot moves",
		Long:    "Resume all pending replica and slot moves after 'kvctl plan pause'.",
		Example: "  kvctl plan resume",
		Args:    cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return pausePlan(a, cmd, false /* paused */, "resumed: track progress with 'kvctl plan'")
		},
	}
}

func pausePlan(a *cli.App, cmd *cobra.Command, paused bool, summary string) error {
	return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
		policy, _, err := c.Admin().SetPolicy(ctx, client.PolicyChange{Paused: &paused}, false /* dryRun */)
		if err != nil {
			return err
		}
		return a.PrintRow(jsonapi.NewPolicy(policy), []string{"PAUSED"}, []any{policy.Paused}, summary)
	})
}

const noPendingMoves = "no pending moves: all replicas and slots are in place"

func printPlan(ctx context.Context, a *cli.App, c *client.Client) error {
	members, err := c.Admin().Members(ctx)
	if err != nil {
		return err
	}
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(jsonapi.NewPlan(members))
	}

	var lines []string
	if a.Output == cli.OutputText && members.Policy.Paused {
		lines = append(lines, pausedText(members.Policy))
	}
	unreachable := jsonapi.UnreachableNodes(members)
	// Keep notes out of table output, unless there is no table to print.
	showNotes := a.Output == cli.OutputText || len(members.Open) == 0
	if showNotes {
		for _, n := range unreachable {
			lines = append(lines, unreachableText(n))
		}
	}
	if len(members.Open) == 0 && len(unreachable) == 0 {
		lines = append(lines, noPendingMoves)
	}
	if members.ShardAdvice != "" && showNotes {
		lines = append(lines, cli.OneLine(members.ShardAdvice))
	}

	for _, line := range lines {
		if _, err := fmt.Fprintln(a.Stdout, line); err != nil {
			return err
		}
	}

	if len(members.Open) == 0 {
		return nil
	}
	if err := printMoves(a, members.Open); err != nil {
		return err
	}
	if left := remainingSlotsText(members.Open); left != "" {
		_, err = fmt.Fprintln(a.Stdout, left)
	}
	return err
}

func pausedText(p client.Policy) string {
	return fmt.Sprintf("paused for %s: no new moves until 'kvctl plan resume'", cli.ShortDurationText(jsonapi.PausedFor(p)))
}

func printMoves(a *cli.App, moves []client.Move) error {
	if a.Output == cli.OutputTable {
		t := a.NewTable("MOVE", "FROM", "TO", "STATE")
		for _, m := range moves {
			if m.ToShard != 0 {
				m.From, m.To = shardText(m.Shard), shardText(m.ToShard)
			}
			t.AddRow(moveSubject(m), cli.OrDash(m.From), cli.OrDash(m.To), moveStatus(m))
		}
		return t.Flush()
	}

	for _, m := range mergeWaitingMoves(moves) {
		if _, err := fmt.Fprintln(a.Stdout, moveText(m)); err != nil {
			return err
		}
	}
	return nil
}

// watchPlan shows unreachable nodes and moves until it is interrupted, or until --timeout.
func watchPlan(ctx context.Context, a *cli.App, c *client.Client) error {
	progress := cli.NewProgress(a.RawStdout)
	lastJSON := ""
	wasUnavailable := false
	for first := true; ctx.Err() == nil; first = false {
		members, err := c.Admin().Members(ctx)
		retryable := !first && errors.Is(err, client.ErrUnavailable)
		switch {
		case ctx.Err() != nil:
			return nil //nolint:nilerr // an interrupt or timeout is the normal end

		case err != nil && !retryable:
			return err

		case err != nil:
			if !wasUnavailable { // the client logs any further causes
				fmt.Fprintln(a.Stderr, "kvctl: the cluster is unreachable: "+cli.OneLine(err.Error()))
			}

		case a.Output == cli.OutputJSON:
			plan := jsonapi.NewPlan(members)
			line, err := cli.MarshalJSON(plan)
			if err != nil {
				return err
			}
			if string(line) != lastJSON {
				lastJSON = string(line)
				if err := errors.Join(a.PrintJSON(plan), a.Stdout.Flush()); err != nil {
					return err
				}
			}

		default:
			lines := append(unreachableLines(jsonapi.UnreachableNodes(members)), moveLines(members.Open)...)
			progress.Show(lines)
			if len(lines) == 0 {
				progress.ShowMessage(noPendingMoves)
			}
		}

		wasUnavailable = err != nil
		_ = waitForNextPoll(ctx)
	}
	return nil
}

// moveText describes a move on one line, as in "shard 3  n2 -> n4  copying 412 of 1100 MiB, 18s left".
func moveText(m client.Move) string {
	text := moveSubject(m)
	for _, part := range []string{moveRoute(m), moveStatus(m)} {
		if part != "" {
			text += "  " + part
		}
	}
	return text
}

func shardText(id uint32) string {
	if id == 0 {
		return "meta shard"
	}
	return fmt.Sprintf("shard %d", id)
}

// moveSubject returns what is moved: a shard's replica, or slots.
func moveSubject(m client.Move) string {
	if m.ToShard != 0 {
		return cli.CountText(m.Slots, "slot")
	}
	return shardText(m.Shard)
}

func moveRoute(m client.Move) string {
	switch {
	case m.ToShard == severalShards:
		return ""
	case m.ToShard != 0:
		return shardText(m.Shard) + " -> " + shardText(m.ToShard)
	case m.From == "" && m.To == "" && m.Of == 0: // the entry only explains a state, such as a slot with too much load
		return ""
	case m.From == "" && m.To == "":
		return "under-replicated"
	case m.To == "": // a replica is dropped, or its new node is not chosen yet
		return m.From + " leaving"
	case m.From == "":
		return "-> " + m.To
	default:
		return m.From + " -> " + m.To
	}
}

// stepLabels maps the JSON values of Move.Doing to the terms that text output uses.
var stepLabels = map[string]string{"begins": "starting", "copies": "copying", "changes": "reconfiguring", "waits": "waiting"}

// moveStatus describes a move's current step and progress, or why it is waiting.
func moveStatus(m client.Move) string {
	text := cmp.Or(stepLabels[m.Doing], m.Doing)
	switch {
	case m.Copied > 0 && m.Copied < m.Of:
		text += fmt.Sprintf(" %s of %s", cli.BytesText(m.Copied), cli.BytesText(m.Of))
		if m.Since >= time.Second {
			rate := float64(m.Copied) / m.Since.Seconds()
			left := time.Duration(float64(m.Of-m.Copied) / rate * float64(time.Second))
			text += fmt.Sprintf(", %s/s, %s left", cli.BytesText(uint64(rate)), cli.ShortDurationText(left))
		}
	case m.Since >= time.Second:
		text += " " + cli.ShortDurationText(m.Since)
	}

	if m.Why != "" {
		text += ": " + cli.OneLine(m.Why)
	}
	if m.Cause != "" {
		text += " (" + cli.OneLine(m.Cause) + ")"
	}
	return text
}
