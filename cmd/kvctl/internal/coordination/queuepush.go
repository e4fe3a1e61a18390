package coordination

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

type pushFlags struct {
	fromFile string
	priority int
	printID  bool
	delay    time.Duration
	at       string
	job      string
	replace  bool
}

func newQueuePush(a *cli.App) *cobra.Command {
	var f pushFlags
	cmd := &cobra.Command{
		Use:   "push NAME [VALUE]",
		Short: "Add a message to a queue",
		Long: "Add a message to a queue. The message is taken from VALUE, from a file (--from-file), or from stdin if VALUE is - or\n" +
			"is omitted while stdin is redirected. Use -- before a value that starts with '-'.\n\n" +
			"With --name, the push does nothing while a job of that name is waiting, delayed or taken. It then prints 'pushed 0'\n" +
			"and succeeds. With --replace, it replaces that job, or exits with status 3 if a consumer has it. To run the\n" +
			"job again in that case, use 'kvctl queue put'.",
		Example: "  kvctl queue push jobs photo.jpg\n  kvctl queue push timeouts 17 --name order/17 --delay 15m",
		Args:    cli.UsageArgs(cli.CheckKeyAndValueArgs),
		RunE: func(cmd *cobra.Command, args []string) error {
			value, opts, err := f.message(a, cmd, args)
			if err != nil {
				return err
			}

			return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) (err error) {
				q, res := concurrency.NewQueue(c, args[0]), concurrency.JobResult{Pushed: true}
				switch {
				case f.replace:
					res, err = commitJob(ctx, c, q.ReplaceJobOp(f.job, value, opts...))
				case cmd.Flags().Changed("name"):
					res, err = commitJob(ctx, c, q.PushJobOp(f.job, value, opts...))
				default:
					res.PushID, err = q.Enqueue(ctx, value, opts...)
					err = cli.SettleOutcome(ctx, err, func(client.Settled) error { return nil })
				}
				if err != nil {
					return err
				}
				return f.report(a, jsonapi.NewPushResponse(res))
			})
		},
	}

	f.add(cmd)
	cmd.Flags().BoolVar(&f.printID, "print-id", false, "print only the push ID, which identifies the message until it is deleted")
	cmd.Flags().StringVar(&f.job, "name", "", "name the `job`, to deduplicate, replace or cancel it")
	cmd.Flags().BoolVar(&f.replace, "replace", false, "replace the job that has the --name, if there is one")
	return cmd
}

// putEffects describes a put by the state that it has found.
var putEffects = map[concurrency.JobState]string{
	concurrency.JobNone:    "pushed %s",
	concurrency.JobPending: "replaced %s",
	concurrency.JobTaken:   "queued %s behind its running job",
}

func newQueuePut(a *cli.App) *cobra.Command {
	var f pushFlags
	cmd := &cobra.Command{
		Use:   "put NAME [VALUE] --name JOB",
		Short: "Make sure that a named job runs with the latest value",
		Long: "Push a named job, or replace it if it is waiting or delayed. If a consumer has it, the job runs once more afterwards,\n" +
			"with the value of the last put. VALUE is read as by 'kvctl queue push'.",
		Example: "  kvctl queue put index 'new text' --name page/17",
		Args:    cli.UsageArgs(cli.CheckKeyAndValueArgs),
		RunE: func(cmd *cobra.Command, args []string) error {
			if !cmd.Flags().Changed("name") {
				return cli.Usagef("--name is required: for a job without a name, use 'kvctl queue push'")
			}
			value, opts, err := f.message(a, cmd, args)
			if err != nil {
				return err
			}

			return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
				res, err := commitJob(ctx, c, concurrency.NewQueue(c, args[0]).PutJobOp(f.job, value, opts...))
				if err != nil {
					return err
				}
				text := fmt.Sprintf(putEffects[res.Found], cli.KeyField(f.job))
				return a.PrintRow(jsonapi.PutJobResponse{Found: res.Found}, []string{"FOUND"}, []any{res.Found}, text)
			})
		},
	}
	f.add(cmd)
	cmd.Flags().StringVar(&f.job, "name", "", "the name of the `job`")
	return cmd
}

// add adds the flags that describe a message.
func (f *pushFlags) add(cmd *cobra.Command) {
	cmd.Flags().StringVar(&f.fromFile, "from-file", "", "read the message from this `file` (- for stdin)")
	cmd.Flags().IntVar(&f.priority, "priority", 0, "from 0 to 9, where higher is delivered first; by default, a replaced job keeps its priority")
	cmd.Flags().StringVar(&f.at, "at", "", "hide the message until this `time`, such as 2030-01-31T09:00:00Z")
	addDelayFlag(cmd, &f.delay)
}

// message checks the flags, and then reads the value.
func (f *pushFlags) message(a *cli.App, cmd *cobra.Command, args []string) ([]byte, []concurrency.PushOption, error) {
	opts, err := f.options(cmd)
	if err != nil {
		return nil, nil, err
	}
	value, err := a.ValueFromArgs(cmd, args, f.fromFile)
	return value, opts, err
}

func (f *pushFlags) options(cmd *cobra.Command) ([]concurrency.PushOption, error) {
	opts := []concurrency.PushOption{concurrency.PushDelay(f.delay)}
	if cmd.Flags().Changed("priority") {
		opts = append(opts, concurrency.Priority(f.priority))
	}
	switch {
	case f.priority < 0 || f.priority > concurrency.MaxPriority:
		return nil, cli.Usagef("invalid --priority %d: must be between 0 and %d", f.priority, concurrency.MaxPriority)
	case f.replace && !cmd.Flags().Changed("name"):
		return nil, cli.Usagef("--replace requires --name")
	case !cmd.Flags().Changed("at"):
		return opts, nil
	case cmd.Flags().Changed("delay"):
		return nil, cli.Usagef("specify either --at or --delay")
	}

	due, err := jsonapi.ParseDue(f.at)
	if err != nil {
		return nil, &cli.UsageError{Err: err}
	}
	return append(opts, concurrency.PushAt(due)), nil
}

func (f *pushFlags) report(a *cli.App, res jsonapi.PushResponse) error {
	text := fmt.Sprint("pushed ", res.Pushed)
	switch {
	case res.Found == concurrency.JobTaken:
		return fmt.Errorf("replace job %q: %w", f.job, concurrency.ErrInFlight)
	case f.printID:
		text = res.PushID
	case res.Pushed == 0:
		text += ": the name is in use"
	}
	return a.PrintRow(res, []string{"PUSHED", "PUSH ID"}, []any{res.Pushed, res.PushID}, text)
}

// commitJob executes an operation on a named job, and settles an unknown outcome.
func commitJob(ctx context.Context, c *client.Client, op concurrency.JobOp) (concurrency.JobResult, error) {
	res, err := concurrency.JobTxn{ThenJobs: []concurrency.JobOp{op}}.Commit(ctx, c)
	if len(res.Jobs) == 0 {
		return concurrency.JobResult{}, err
	}
	return res.Jobs[0], cli.SettleOutcome(ctx, err, func(client.Settled) error { return nil })
}
