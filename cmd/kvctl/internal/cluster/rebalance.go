package cluster

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newRebalance(a *cli.App) *cobra.Command {
	var dryRun, wait bool
	cmd := &cobra.Command{
		Use:   "rebalance",
		Short: "Rebalance slots across shards",
		Long: "Move slots off overloaded shards or, if none are overloaded, spread slots evenly across all shards. This also\n" +
			"enables automatic rebalancing whenever one shard carries far more load than the others.\n\n" +
			"A newly elected leader takes a minute to measure its shard's load. During that time, the request is rejected and the\n" +
			"command exits with status 3. With --wait, kvctl retries until the request is accepted, then waits for all slots to\n" +
			"move.",
		Example: "  kvctl rebalance --dry-run\n  kvctl rebalance --wait",
		Args:    cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if dryRun && wait {
				return cli.Usagef("--wait and --dry-run are mutually exclusive")
			}
			timeout := cli.DefaultTimeout
			if wait {
				timeout = 0
			}

			return a.WithClient(cmd, timeout, func(ctx context.Context, c *client.Client) error {
				_, moves, err := c.Admin().Reshard(ctx, client.ShardChange{Rebalance: true}, dryRun)
				if wait {
					moves = nil
					err = awaitRebalance(ctx, a, c, err)
				}
				if err != nil {
					return err
				}
				return printRebalance(a, withoutProgress(moves), dryRun)
			})
		},
	}

	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "preview the changes without applying them")
	cmd.Flags().BoolVar(&wait, "wait", false, "wait for completion; if interrupted, the operation continues in the background")
	return cmd
}

// awaitRebalance retries the request while the cluster rejects it, and then waits until no slots are moving. err is the
// result of the first attempt.
func awaitRebalance(ctx context.Context, a *cli.App, c *client.Client, err error) error {
	progress := cli.NewProgress(a.Stderr)
	for errors.Is(err, client.ErrRefused) {
		progress.ShowMessage("waiting: " + cli.OneLine(err.Error()))
		if waitForNextPoll(ctx) != nil {
			return err
		}
		progress.Clear()
		_, _, err = c.Admin().Reshard(ctx, client.ShardChange{Rebalance: true}, false /* dryRun */)
	}
	if err != nil {
		return err
	}

	return awaitTask(ctx, a, clusterTask{
		subject:    "the rebalance",
		statusHint: "'kvctl plan'",
		cancelHint: pauseHint(a),
		poll: func(ctx context.Context) ([]cli.ProgressLine, bool, error) {
			m, err := c.Admin().Members(ctx)
			open := slotMoves(m.Open)
			done := err == nil && len(open) == 0
			return moveLines(open), done, err
		},
	})
}

func printRebalance(a *cli.App, moves []client.Move, dryRun bool) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(struct {
			Open []jsonapi.Move `json:"open"`
		}{jsonapi.NewMoves(moves)})
	}

	summary := "track progress with 'kvctl plan'"
	switch {
	case len(moves) == 0:
		summary = "nothing to move: the shards are balanced"
	case dryRun:
		summary = "dry run: nothing was changed"
	}

	if len(moves) > 0 {
		if err := printMoves(a, moves); err != nil {
			return err
		}
	}
	_, err := fmt.Fprintln(a.Stdout, summary)
	return err
}
