package coordination

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

func newQueueDead(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "dead list|retry|drop",
		Short: "List, retry or delete dead letters",
		Long: "A message becomes a dead letter after --max-attempts deliveries without an acknowledgment (see 'kvctl queue pop').\n" +
			"Dead letters remain in the queue but are no longer delivered.",
		Example: "  kvctl queue dead list jobs\n  kvctl queue dead retry jobs --all",
	}
	cli.AddCommands(cmd, newQueueDeadList(a),
		newDeadLetterCommand(a, "retry", "Requeue dead letters and reset their attempt counts", "put back", concurrency.PriorityQueue.RetryDead),
		newDeadLetterCommand(a, "drop", "Delete dead letters", "dropped", concurrency.PriorityQueue.DropDead))
	return cmd
}

func newQueueDeadList(a *cli.App) *cobra.Command {
	l := messageListing{state: concurrency.StateDead, withIDs: true}
	cmd := &cobra.Command{
		Use:   "list NAME",
		Short: "List a queue's dead letters and their IDs",
		Args:  cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return l.run(a, cmd, args[0])
		},
	}
	l.addPageFlags(cmd, "messages")
	return cmd
}

// newDeadLetterCommand returns a command that applies action to dead letters.
func newDeadLetterCommand(
	a *cli.App, name, short, doneText string, action func(concurrency.PriorityQueue, context.Context, ...string) (int, error),
) *cobra.Command {
	selectAll := false
	cmd := &cobra.Command{
		Use:     name + " NAME ID...",
		Short:   short,
		Long:    short + ". Specify IDs from 'kvctl queue dead list', or use --all.\nExits with status 4 if no dead letters match.",
		Example: strings.ReplaceAll("  kvctl queue dead VERB jobs --all", "VERB", name),
		Args:    cli.UsageArgs(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			queue, ids := args[0], args[1:]
			hasIDs := len(ids) > 0
			if selectAll == hasIDs {
				return cli.Usagef("specify either dead letter IDs or --all")
			}

			return withQueue(a, cmd, queue, nil /* opts */, func(ctx context.Context, q concurrency.PriorityQueue) error {
				if selectAll {
					for m, err := range q.DeadLetters(ctx) {
						if err != nil {
							return err
						}
						ids = append(ids, m.ID)
					}
				}

				n, err := action(q, ctx, ids...)
				if err != nil {
					return err
				}

				result := struct {
					Count int `json:"count"`
				}{n}
				text := fmt.Sprintf("%s %d", doneText, n)
				if err := a.PrintRow(result, []string{"COUNT"}, []any{n}, text); err != nil {
					return err
				}
				if n > 0 {
					return nil
				}
				return errNoDeadLetter
			})
		},
	}

	cmd.Flags().BoolVar(&selectAll, "all", false, "select all dead letters")
	return cmd
}
