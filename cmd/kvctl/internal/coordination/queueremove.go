package coordination

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/client/view"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

func newQueueCancel(a *cli.App) *cobra.Command {
	var job string
	cmd := &cobra.Command{
		Use:   "cancel NAME [ID]",
		Short: "Delete a message that no consumer has",
		Long: "Delete a message, so that it is not delivered. ID comes from its push, or from 'kvctl queue list NAME --state STATE'.\n" +
			"For a named job, use --name instead, which does not scan the queue.\n" +
			"Exits with status 3 while a consumer has the message, and with status 4 if it is not in the queue.",
		Example: "  kvctl queue cancel jobs ID\n  kvctl queue cancel timeouts --name order/17",
		Args:    cli.UsageArgs(cobra.RangeArgs(1, 2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			hasID := len(args) == 2
			if hasID == cmd.Flags().Changed("name") {
				return cli.Usagef("specify either a message ID or --name")
			}
			if hasID {
				cancelMessage := func(q concurrency.PriorityQueue, ctx context.Context, id string) error { return q.Cancel(ctx, id) }
				return withMessage(a, cmd, args, "canceled", cancelMessage)
			}

			return withSession(a, cmd, concurrency.DefaultTTL, func(ctx context.Context, s *concurrency.Session) error {
				res, err := commitJob(ctx, s, s.Queue(args[0]).CancelJobOp(job))
				switch {
				case err != nil:
					return err
				case res.Found == concurrency.JobNone:
					return fmt.Errorf("cancel job %q: %w", job, concurrency.ErrNoMessage)
				case res.Found == concurrency.JobTaken:
					return fmt.Errorf("cancel job %q: %w", job, concurrency.ErrInFlight)
				}
				return a.PrintRow(view.NewCancelResponse(res), []string{"CANCELED"}, []any{cli.FormatCell(job)}, "canceled "+cli.KeyField(job))
			})
		},
	}
	cmd.Flags().StringVar(&job, "name", "", "cancel the `job` with this name")
	return cmd
}

func newQueuePurge(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "purge NAME",
		Short: "Delete all messages of a queue",
		Long: "Delete all waiting, delayed, taken and dead messages of a queue, and print their number. Messages that are pushed\n" +
			"meanwhile may be deleted too. A purge is not atomic: if it fails, run it again to delete the rest.",
		Example: "  kvctl queue purge jobs",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return withQueue(a, cmd, args[0], nil /* opts */, func(ctx context.Context, q concurrency.PriorityQueue) error {
				n, err := q.Purge(ctx)
				if err != nil && n > 0 {
					fmt.Fprintf(a.Stderr, "kvctl: at least %d messages were deleted: purge again to delete the rest\n", n)
				}
				if err != nil {
					return err
				}
				return a.PrintRow(view.Purged{Purged: n}, []string{"PURGED"}, []any{n}, fmt.Sprint("purged ", n))
			})
		},
	}
}
