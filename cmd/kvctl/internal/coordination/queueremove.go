package coordination

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newQueueCancel(a *cli.App) *cobra.Command {
	var job string
	var running bool
	var upTo func() *uint64
	cmd := &cobra.Command{
		Use:   "cancel NAME [ID...]",
		Short: "Delete messages, so that they are not delivered",
		Long: "Delete messages, so that they are not delivered. An ID comes from a push, or from 'kvctl queue list NAME'. The IDs from\n" +
			"pushes share one scan of the queue. For a named job, use --name instead.\n" + readIDsHelp + "\n\n" +
			"A message that a consumer has stays, and the status is then 3. With --running, it is deleted too, and its worker aborts\n" +
			"the handler at the next renewal. The status is also 3 if --up-to-revision leaves a message, and 4 if none of the\n" +
			"messages is in the queue.",
		Example: "  kvctl queue cancel jobs ID\n  kvctl queue cancel jobs - <ids.txt\n  kvctl queue cancel exports --name report/17 --running",
		Args:    cli.UsageArgs(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			hasIDs := len(args) > 1
			if hasIDs == cmd.Flags().Changed("name") {
				return cli.Usagef("specify either message IDs or --name")
			}
			ids, err := readIDs(a, args[1:])
			if err != nil {
				return err
			}
			var opts []concurrency.CancelOption
			if running {
				opts = append(opts, concurrency.CancelRunning())
			}
			if revision := upTo(); revision != nil {
				if !hasIDs {
					return cli.Usagef("--%s is only for message IDs, not for --name", upToFlag)
				}
				opts = append(opts, concurrency.CancelUpTo(*revision))
			}

			return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
				q := concurrency.NewQueue(c, args[0])
				if !hasIDs {
					res, err := commitJob(ctx, c, q.CancelJobOp(job, opts...))
					return reportCanceledJob(a, job, res, err)
				}

				res, err := q.CancelMany(ctx, ids, opts...)
				canceled := CanceledJSON{CanceledMessages: jsonapi.NewCanceledMessages(res)}
				if len(ids) == 1 && res.Canceled == 1 {
					canceled.ID = ids[0]
				}
				out := bulkResult{
					json:     canceled,
					doneText: "canceled",
					count:    res.Canceled,
					errLeft:  errors.Join(leftError(res.InFlight, concurrency.ErrInFlight), leftError(res.Changed, concurrency.ErrChanged)),
					errNone:  concurrency.ErrNoMessage,
				}
				return out.report(a, err)
			})
		},
	}
	cmd.Flags().StringVar(&job, "name", "", "cancel the `job` with this name")
	cmd.Flags().BoolVar(&running, "running", false, "also cancel messages that consumers have")
	upTo = addUpToFlag(cmd)
	return cmd
}

// CanceledJSON is the output of 'queue cancel' with IDs.
type CanceledJSON struct {
	jsonapi.CanceledMessages
	ID string `json:"id,omitempty"` // the only ID, if it was canceled
}

func reportCanceledJob(a *cli.App, job string, res concurrency.JobResult, err error) error {
	switch {
	case err != nil:
		return err
	case res.Found == concurrency.JobNone:
		return fmt.Errorf("cancel job %q: %w", job, concurrency.ErrNoMessage)
	case !res.Canceled:
		return fmt.Errorf("cancel job %q: %w", job, concurrency.ErrInFlight)
	}
	return a.PrintRow(jsonapi.NewCancelResponse(res), []string{"CANCELED"}, []any{cli.FormatCell(job)}, "canceled "+cli.KeyField(job))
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
			return withQueue(a, cmd, args[0], nil /* opts */, func(ctx context.Context, q *concurrency.Queue) error {
				n, err := q.Purge(ctx)
				if err != nil && n > 0 {
					fmt.Fprintf(a.Stderr, "kvctl: at least %d messages were deleted: purge again to delete the rest\n", n)
				}
				if err != nil {
					return err
				}
				return a.PrintRow(jsonapi.Purged{Purged: n}, []string{"PURGED"}, []any{n}, fmt.Sprint("purged ", n))
			})
		},
	}
}
