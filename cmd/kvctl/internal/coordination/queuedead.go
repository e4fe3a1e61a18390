package coordination

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newQueueDead(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "dead list|retry|drop",
		Short: "List, retry or delete dead letters",
		Long: "A message becomes a dead letter after --max-attempts deliveries without an acknowledgment (see 'kvctl queue work').\n" +
			"Dead letters remain in the queue but are delivered only to 'kvctl queue work --dead'.",
		Example: "  kvctl queue dead list jobs\n  kvctl queue dead retry jobs --all",
	}
	cli.AddCommands(cmd, newQueueDeadList(a),
		newDeadLetterCommand(a, "retry", "Requeue dead letters and reset their attempt counts", "requeued", (*concurrency.Queue).RetryDeadLetters),
		newDeadLetterCommand(a, "drop", "Delete dead letters", "dropped", (*concurrency.Queue).DropDeadLetters))
	return cmd
}

func newQueueDeadList(a *cli.App) *cobra.Command {
	l := messageListing{state: concurrency.StateDead}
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

// deadLetterAction retries or drops dead letters.
type deadLetterAction func(*concurrency.Queue, context.Context, concurrency.DeadSet) (concurrency.DeadResult, error)

// newDeadLetterCommand returns a command that applies action to dead letters.
func newDeadLetterCommand(a *cli.App, name, short, doneText string, action deadLetterAction) *cobra.Command {
	var letters concurrency.DeadSet
	var upTo func() *uint64
	cmd := &cobra.Command{
		Use:   name + " NAME ID...",
		Short: short,
		Long: short + ". Specify IDs from 'kvctl queue dead list' or push IDs, or use --all.\n" + readIDsHelp + "\n\n" +
			"Exits with status 4 if no dead letters match.",
		Example: strings.ReplaceAll("  kvctl queue dead VERB jobs --all\n  kvctl queue dead VERB jobs - <ids.txt", "VERB", name),
		Args:    cli.UsageArgs(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if hasIDs := len(args) > 1; letters.All == hasIDs {
				return cli.Usagef("specify either dead letter IDs or --all")
			}
			letters.UpToRevision = upTo()
			letters.IDs, err = readIDs(a, args[1:])
			if err != nil {
				return err
			}

			return withQueue(a, cmd, args[0], nil /* opts */, func(ctx context.Context, q *concurrency.Queue) error {
				res, err := action(q, ctx, letters)
				out := bulkResult{
					json:     jsonapi.NewEndedDeadLetters(res),
					doneText: doneText,
					count:    res.Count,
					errLeft:  leftError(res.NameInUse, concurrency.ErrNameInUse),
					errNone:  errNoDeadLetter,
				}
				return out.report(a, err)
			})
		},
	}

	if name == "retry" {
		cmd.Long += " A named job gets its name back. If another job has that name, the letter\nstays, and the status is 3."
	}
	cmd.Flags().BoolVar(&letters.All, "all", false, "select all dead letters that exist when the command begins")
	upTo = addUpToFlag(cmd)
	return cmd
}
