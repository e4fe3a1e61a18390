package coordination

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/notify"
)

func newQueue(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "queue push|put|work|pop|ack|nack|release|renew|list|show|depth|pause|resume|cancel|purge|dead",
		Short: "Push, pop and manage queue messages",
		Long: "Queues deliver messages by priority, highest first, and in FIFO order within a priority. Later messages\n" +
			"can overtake one that was taken and is then returned. Delivery is at least once:\n" +
			"a message that is not acknowledged within its visibility timeout (--visibility) is redelivered.",
		Example: "  kvctl queue push jobs 'resize 17.png'\n" +
			"  kvctl queue work jobs --concurrency 4 -- ./resize.sh\n" +
			"  kvctl queue pop jobs --visibility 5m\n" +
			"  kvctl queue ack jobs ID",
	}
	cli.AddCommands(cmd,
		newQueuePush(a), newQueuePut(a), newQueueWork(a), newQueuePop(a), newQueueAck(a), newQueueNack(a), newQueueRelease(a), newQueueRenew(a),
		newQueueList(a), newQueueShow(a), newQueueDepth(a), newQueuePause(a), newQueueResume(a), newQueueCancel(a), newQueuePurge(a), newQueueDead(a))
	return cmd
}

// withQueue runs do with the named queue. Messages that do pops stay in flight after kvctl exits.
func withQueue(
	a *cli.App, cmd *cobra.Command, name string, opts []concurrency.QueueOption,
	do func(context.Context, *concurrency.Queue) error,
) error {
	return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
		return do(ctx, concurrency.NewQueue(c, name, opts...))
	})
}

func newQueuePop(a *cli.App) *cobra.Command {
	var f consumerFlags
	var wait time.Duration
	cmd := &cobra.Command{
		Use:   "pop NAME [-- COMMAND ARGS...]",
		Short: "Receive the next message from a queue",
		Long: "Receive the next message and print its ID and value, separated by a tab. The message stays hidden from other\n" +
			"consumers for the visibility timeout (--visibility), even after kvctl exits. Before the timeout expires, use the ID\n" +
			"to acknowledge the message ('kvctl queue ack'), requeue it ('nack'), or extend the timeout ('renew'). Exits with\n" +
			"status 4 if the queue is empty or paused. The value is never quoted, so it can span several lines. With -o table or\n" +
			"-o json, the output also has the priority, the job's name, and the reason why its last attempt has failed.\n\n" +
			"If COMMAND is given, kvctl runs it to process the message and exits with its exit status. The message stays hidden\n" +
			"while COMMAND runs, and is acknowledged on success or requeued after --backoff on failure. After a signal, it stays hidden\n" +
			"until the processes that COMMAND has started have exited too. If COMMAND then fails, the delivery does not count as an\n" +
			"attempt. To process one message after another, use 'kvctl queue work'.\n\n" +
			commandInputHelp + "\n\n" +
			"The reason of a failure is COMMAND's exit status. In the last attempt, its stderr is a pipe, whose end is added.\n\n" +
			"COMMAND must not acknowledge or requeue the message itself: kvctl treats that as a lost message and terminates\n" +
			"COMMAND. To acknowledge a message in a transaction, pop it without COMMAND.",
		Example: "  kvctl queue pop jobs --visibility 5m\n  kvctl queue pop jobs --wait 1h --max-attempts 5 -- ./resize.sh",
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.check(cmd, args); err != nil {
				return err
			}

			return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
				q := concurrency.NewQueue(c, f.name, f.options()...)
				m, err := popMessage(ctx, q, wait)
				switch {
				case err != nil:
					return err
				case len(f.command) > 0:
					return runForMessage(ctx, a, c, q, m, &f)
				}
				return printMessage(a, &m)
			})
		},
	}

	f.add(cmd)
	cli.DurationVar(cmd.Flags(), &wait, "wait", 0, "how long to wait for a message if the queue is empty")
	return cmd
}

func addDelayFlag(cmd *cobra.Command, d *time.Duration) {
	cli.DurationVar(cmd.Flags(), d, "delay", 0, "how long to hide the message before it joins the end of the queue")
}

func checkVisibility(d time.Duration) error {
	if d < concurrency.MinVisibility {
		return cli.Usagef("invalid --visibility %v: must be at least %v", d, concurrency.MinVisibility)
	}
	return nil
}

// popMessage pops the next message, waiting up to wait if the queue is empty. The first attempt is exempt from that
// deadline: if it were cut short, it could claim a message that kvctl never receives.
func popMessage(ctx context.Context, q *concurrency.Queue, wait time.Duration) (concurrency.Message, error) {
	m, err := q.TryPop(ctx)
	if wait == 0 || !errors.Is(err, concurrency.ErrQueueEmpty) {
		return m, err
	}

	waitCtx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	m, err = q.Pop(waitCtx)
	switch {
	case err != nil && ctx.Err() != nil:
		err = ctx.Err()
	case errors.Is(err, concurrency.ErrQueueEmpty):
		// Drop the wrapped deadline error, which would be reported as a failure.
		err = concurrency.ErrQueueEmpty
	}
	return m, err
}

// errMessageLost is returned if the message disappeared while the command was running. kvctl cannot tell why.
var errMessageLost = errors.New("lost the message: the command has acknowledged or requeued it, or it was redelivered after its visibility timeout")

// runForMessage runs the command for a message. Interrupts are forwarded to the command, which decides when to exit.
func runForMessage(ctx context.Context, a *cli.App, c *client.Client, q *concurrency.Queue, m concurrency.Message, f *consumerFlags) error {
	doCtx, reportShutdown := context.WithCancel(context.WithoutCancel(ctx))
	defer reportShutdown()

	var runErr error
	err := q.Do(doCtx, m, func(deliveryCtx context.Context) error {
		command := f.commandFor(a, &m)
		var stderr outputTail
		if f.maxAttempts > 0 && m.Attempts >= f.maxAttempts { // a pipe hides the terminal, so it is used only if needed
			command.CopyStderr = &stderr
		}

		runErr = a.RunSubprocess(ctx, deliveryCtx, command)
		if runErr == nil {
			return nil
		}
		if errors.Is(runErr, context.Cause(deliveryCtx)) {
			runErr = fmt.Errorf("terminated the command, because the message could not be renewed: %w", runErr)
		}
		if workerFault(deliveryCtx, a, c, runErr) != nil || notify.Pause(ctx, shutdownSignalDelay) != nil {
			reportShutdown()
		}
		return stderr.explain(runErr)
	})

	switch {
	case errors.Is(err, concurrency.ErrNotTaken):
		return errMessageLost
	case runErr != nil:
		return runErr
	}
	return err
}

// printMessage prints a message. The value is the rest of the output and stays raw, because scripts process it.
func printMessage(a *cli.App, m *concurrency.Message) error {
	headers := []string{"ID", "ATTEMPTS", "PRIORITY", "VALUE", "NAME", "REASON"}
	cells := []any{m.ID, m.Attempts, m.Priority, cli.FormatCell(string(m.Value)), cli.FormatCell(m.Name), cli.FormatCell(m.Reason)}
	return a.PrintRow(jsonapi.NewMessage(m, jsonapi.AllFields), headers, cells, fmt.Sprintf("%s\t%s", m.ID, m.Value))
}

func newQueueAck(a *cli.App) *cobra.Command {
	return newMessageEndCommand(a, "ack NAME ID", "Acknowledge and delete a message", "acknowledged", (*concurrency.Queue).Ack)
}

func newQueueNack(a *cli.App) *cobra.Command {
	var delay time.Duration
	var reason string
	var maxAttempts int
	cmd := newMessageEndCommand(a, "nack NAME ID", "Requeue a message for redelivery", "" /* doneText */, nil /* end */)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if maxAttempts < 0 {
			return cli.Usagef("invalid --max-attempts %d: must not be negative", maxAttempts)
		}
		doneText := "requeued"
		if maxAttempts > 0 && attemptsOf(args[1]) >= maxAttempts {
			doneText = "dead-lettered"
		}
		fail := func(q *concurrency.Queue, ctx context.Context, id string) error {
			return q.Fail(ctx, id, delay, reason)
		}
		return withMessage(a, cmd, args, doneText, fail, concurrency.MaxAttempts(maxAttempts))
	}
	addDelayFlag(cmd, &delay)
	cmd.Flags().IntVar(&maxAttempts, "max-attempts", 0, "dead-letter the message if it has had `N` deliveries (0 for no limit)")
	cmd.Flags().StringVar(&reason, "reason", "", "why the delivery failed; the message keeps 1 KiB of this `text`")
	return cmd
}

// attemptsOf returns the number of deliveries with which the ID of a delivery ends, or 0 if it is invalid.
func attemptsOf(id string) int {
	attempts, _ := strconv.Atoi(id[strings.LastIndexByte(id, '.')+1:])
	return attempts
}

func newQueueRelease(a *cli.App) *cobra.Command {
	return newMessageEndCommand(a, "release NAME ID", "Requeue a message without using up an attempt", "released", (*concurrency.Queue).Release)
}

// messageAction is a queue method, such as Ack, that acts on an in-flight message by ID.
type messageAction func(*concurrency.Queue, context.Context, string) error

// newMessageEndCommand returns a command that acknowledges or requeues an in-flight message.
func newMessageEndCommand(a *cli.App, use, short, doneText string, end messageAction) *cobra.Command {
	return &cobra.Command{
		Use:   use,
		Short: short,
		Long:  short + ".\nExits with status 3 if the message has already been acknowledged, requeued or taken by another consumer.",
		Args:  cli.UsageArgs(cobra.ExactArgs(2)),
		RunE:  func(cmd *cobra.Command, args []string) error { return withMessage(a, cmd, args, doneText, end) },
	}
}

// withMessage calls do for the queue args[0] and the message ID args[1].
func withMessage(a *cli.App, cmd *cobra.Command, args []string, doneText string, do messageAction, opts ...concurrency.QueueOption) error {
	return withQueue(a, cmd, args[0], opts, func(ctx context.Context, q *concurrency.Queue) error {
		id := args[1]
		if err := do(q, ctx, id); err != nil {
			return err
		}
		return a.PrintRow(jsonapi.MessageID{ID: id}, []string{"ID"}, []any{id}, doneText+" "+id)
	})
}

func newQueueRenew(a *cli.App) *cobra.Command {
	var visibility time.Duration
	cmd := &cobra.Command{
		Use:   "renew NAME ID",
		Short: "Extend a message's visibility timeout",
		Long: "Restart a message's visibility timeout. Only --visibility can shorten it. The message ID does not change. Exits with status 3\n" +
			"if the message has been delivered to another consumer.",
		Example: "  kvctl queue renew jobs ID --visibility 10m",
		Args:    cli.UsageArgs(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if !cmd.Flags().Changed("visibility") {
				return withMessage(a, cmd, args, "renewed", (*concurrency.Queue).Renew)
			}
			if err := checkVisibility(visibility); err != nil {
				return err
			}
			return withMessage(a, cmd, args, "renewed", (*concurrency.Queue).Renew, concurrency.Visibility(visibility))
		},
	}
	cli.DurationVar(cmd.Flags(), &visibility, "visibility", 0, "the new timeout (default: the length of the current one, and at least 30s)")
	return cmd
}
