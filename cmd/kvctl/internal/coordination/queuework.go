package coordination

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/notify"
)

// The exit statuses with which a command gives up and snoozes are EX_DATAERR and EX_TEMPFAIL of sysexits.h.
const (
	exitGiveUp = 65
	exitSnooze = 75
)

const defaultSnooze = 30 * time.Second

var errGraceOver = errors.New("the worker is stopping, and --grace is over")

type workFlags struct {
	consumerFlags
	concurrency int
	timeLimit   time.Duration
	grace       time.Duration
	snooze      time.Duration
	dead        bool
}

// jobSource is a queue or a set of queues.
type jobSource interface {
	Work(context.Context, func(context.Context, concurrency.Message) error, ...concurrency.WorkOption) error
}

func newQueueWork(a *cli.App) *cobra.Command {
	var f workFlags
	cmd := &cobra.Command{
		Use:   "work NAME|--prefix PREFIX -- COMMAND ARGS...",
		Short: "Run a command for each job of a queue",
		Long: "Run COMMAND for each job of a queue, until kvctl is interrupted. The job stays hidden while COMMAND runs, whose exit\n" +
			"status decides what becomes of it:\n\n" +
			"  0      it is acknowledged\n" +
			"  75     it is postponed by --snooze, without using up an attempt\n" +
			"  65     it becomes a dead letter\n" +
			"  other  it is retried after --backoff; the status and the end of COMMAND's stderr are the reason\n\n" +
			"With --prefix, it serves all queues whose names begin with PREFIX, including later ones. They take turns, and KVD_QUEUE_NAME\n" +
			"says which one a job is from. --concurrency applies to all together, and --max-in-flight to each.\n\n" +
			commandInputHelp + "\n\n" +
			"COMMAND has no terminal, and must leave the ack to kvctl. It and its descendants receive SIGTERM if it exceeds --time-limit,\n" +
			"or if the job is canceled or cannot be renewed. SIGKILL follows after a twentieth of --visibility. Ctrl-Z suspends them\n" +
			"with kvctl.\n\n" +
			"After SIGTERM or SIGINT, kvctl takes no more jobs, and terminates the commands that do not finish within --grace. Their jobs,\n" +
			"and those that fail meanwhile, do not use up an attempt. kvctl then exits with status 0. It outlasts outages.",
		Example: "  kvctl queue work jobs -- ./resize.sh\n  kvctl queue work jobs --concurrency 8 --max-attempts 5 --time-limit 10m -- ./resize.sh\n" +
			"  kvctl queue work --prefix webhooks/ --concurrency 50 --max-in-flight 5 -- ./send.sh",
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.check(cmd, args); err != nil {
				return err
			}
			a.RunsUntilInterrupted = true
			opts := f.options()
			if f.dead {
				opts = append(opts, concurrency.DeadLetters())
			}
			return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
				if f.prefix != "" {
					return f.work(ctx, a, c, concurrency.NewQueueSet(c, f.prefix, opts...))
				}
				return f.work(ctx, a, c, concurrency.NewQueue(c, f.name, opts...))
			})
		},
	}

	f.add(cmd)
	cmd.Flags().StringVar(&f.prefix, "prefix", "", "serve all queues whose names begin with `PREFIX`")
	cmd.Flags().IntVar(&f.concurrency, "concurrency", 1, "run up to `N` commands at a time")
	cli.DurationVar(cmd.Flags(), &f.timeLimit, "time-limit", 0, "how long COMMAND may run before its job fails (0 for no limit)")
	cli.DurationVar(cmd.Flags(), &f.grace, "grace", concurrency.DefaultGrace, "how long running commands have to finish after a signal")
	cli.DurationVar(cmd.Flags(), &f.snooze, "snooze", defaultSnooze, "how long to postpone a job whose command exits with status 75")
	cmd.Flags().BoolVar(&f.dead, "dead", false, "process the dead letters of the queue instead of its jobs")
	return cmd
}

func (f *workFlags) check(cmd *cobra.Command, args []string) error {
	switch {
	case cmd.ArgsLenAtDash() < 0:
		return cli.Usagef("missing command: put it after --")
	case f.concurrency < 1:
		return cli.Usagef("invalid --concurrency %d: must be positive", f.concurrency)
	}
	return f.consumerFlags.check(cmd, args)
}

// work returns nil after a signal, and otherwise the error that has stopped the worker.
func (f *workFlags) work(ctx context.Context, a *cli.App, c *client.Client, source jobSource) error {
	// By default, SIGQUIT would kill kvctl and leave the commands' processes running.
	ctx, stopSignals := signal.NotifyContext(ctx, syscall.SIGQUIT)
	defer stopSignals()
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)

	// Work would settle a job at the end of --grace or --time-limit, while its processes are still exiting. So kvctl applies both
	// itself, and the job stays hidden until they are gone.
	graceCtx, endGrace := cli.DelayCancellation(ctx, f.grace)
	defer endGrace()
	workGrace := f.grace + f.killGrace() + cli.KillTimeout

	// Work does not wait for aborted handlers, but kvctl must not exit before they have terminated their commands.
	var running sync.RWMutex
	defer running.Lock()
	handle := func(jobCtx context.Context, m concurrency.Message) error {
		running.RLock()
		defer running.RUnlock()
		jobCtx, abort := context.WithCancelCause(jobCtx)
		defer abort(nil)
		defer context.AfterFunc(graceCtx, func() { abort(errGraceOver) })()

		err := f.runJob(ctx, jobCtx, a, &m)
		if fault := workerFault(jobCtx, a, c, err); fault != nil {
			stop(fault) // Work releases the jobs that fail in a shutdown
		}
		return err
	}

	var reporting sync.Mutex
	report := func(m concurrency.Message, err error) {
		text := err.Error()
		if m.ID != "" {
			text = fmt.Sprintf("queue %q: job %q failed in attempt %d: %s", m.Queue, cmp.Or(m.Name, m.PushID()), m.Attempts, text)
		}
		reporting.Lock()
		defer reporting.Unlock()
		if _, err := fmt.Fprintln(a.Stderr, "kvctl:", cli.OneLine(text)); errors.Is(err, syscall.EPIPE) {
			stop(err)
		}
	}

	err := source.Work(ctx, handle, concurrency.Concurrency(f.concurrency), concurrency.Grace(workGrace), concurrency.OnError(report))
	cause := context.Cause(ctx)
	if cli.IsErrorType[*cli.StartError](cause) || errors.Is(cause, syscall.EPIPE) || errors.Is(cause, client.ErrFenced) {
		return cause
	}
	return err
}

// workerFault returns the cause of a command's error if every job would fail in the same way, and so must not use up an attempt:
// the command cannot start, or a lock around this kvctl is gone and fences its writes. Otherwise it returns nil.
func workerFault(ctx context.Context, a *cli.App, c *client.Client, commandErr error) error {
	switch {
	case cli.IsErrorType[*cli.StartError](commandErr):
		return commandErr
	case a.Program.ExitStatus(commandErr) == cli.ExitConditionFailed:
		return c.Internal().ScopeLoss(ctx)
	}
	return nil
}

// runJob runs the command for a job. ctx ends with a signal, and jobCtx when the job is aborted.
func (f *workFlags) runJob(ctx, jobCtx context.Context, a *cli.App, m *concurrency.Message) error {
	if f.timeLimit > 0 {
		var cancel context.CancelFunc
		jobCtx, cancel = context.WithTimeoutCause(jobCtx, f.timeLimit, fmt.Errorf("%w of %v", concurrency.ErrTimeLimit, f.timeLimit))
		defer cancel()
	}

	var stderr outputTail
	command := f.commandFor(a, m)
	command.CopyStderr = &stderr
	command.Detached = true
	err := a.RunSubprocess(ctx, jobCtx, command)
	if err == nil || errors.Is(err, context.Cause(jobCtx)) {
		return err
	}

	err = stderr.explain(err)
	switch a.Program.ExitStatus(err) {
	case exitSnooze:
		return concurrency.Snooze(f.snooze)
	case exitGiveUp:
		return concurrency.GiveUp(err)
	}
	_ = notify.Pause(ctx, shutdownSignalDelay) // after a signal, Work releases the job
	return err
}
