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
	return &cobra.Command{
		Use:   "cancel NAME ID",
		Short: "Delete a message that no consumer has",
		Long: "Delete a message, so that it is not delivered. ID comes from its push, or from 'kvctl queue list NAME --state STATE'.\n" +
			"Exits with status 3 while a consumer has the message, and with status 4 if it is not in the queue.",
		Example: "  kvctl queue cancel jobs ID",
		Args:    cli.UsageArgs(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return withMessage(a, cmd, args, "canceled", concurrency.PriorityQueue.Cancel)
		},
	}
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
