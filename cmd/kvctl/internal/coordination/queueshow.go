package coordination

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newQueueShow(a *cli.App) *cobra.Command {
	var job string
	cmd := &cobra.Command{
		Use:   "show NAME --name JOB",
		Short: "Show a named job",
		Long: "Show the state, value, attempts, due time, worker and last error of a named job, and the value with which it runs next\n" +
			"after a 'kvctl queue put'. Exits with status 4 if no job has the name. A dead letter has given up its name: find it with\n" +
			"'kvctl queue dead list'.",
		Example: "  kvctl queue show index --name page/17",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if !cmd.Flags().Changed("name") {
				return cli.Usagef("--name is required: to see all jobs, use 'kvctl queue list NAME'")
			}
			return withQueue(a, cmd, args[0], nil /* opts */, func(ctx context.Context, q *concurrency.Queue) error {
				info, err := q.GetJob(ctx, job)
				switch {
				case err != nil:
					return err
				case info.State == concurrency.JobNone:
					return fmt.Errorf("job %q: %w", job, concurrency.ErrNoMessage)
				}
				return printJob(a, &info)
			})
		},
	}
	cmd.Flags().StringVar(&job, "name", "", "the name of the `job`")
	return cmd
}

func printJob(a *cli.App, info *concurrency.JobInfo) error {
	job := jsonapi.NewJob(*info, jsonapi.AllFields)
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(job)
	}

	t := a.NewTable("FIELD", "VALUE")
	addIfSet := func(field, text string) {
		if text != "" {
			t.AddRow(field, cli.KeyField(text))
		}
	}
	t.AddRow("state", job.State)
	t.AddRow("push ID", job.PushID)
	t.AddRow("value", cli.FormatCell(string(info.Value)))
	t.AddRow("priority", info.Priority)
	t.AddRow("attempts", info.Attempts)
	t.AddRow("since", job.Since)
	addIfSet("due", job.Due)
	addIfSet("worker", job.Worker)
	addIfSet("reason", job.Reason)
	addIfSet("failed by", job.FailedBy)
	if info.Next != nil {
		t.AddRow("next value", cli.FormatCell(string(info.Next.Value)))
		t.AddRow("next priority", info.Next.Priority)
		addIfSet("next due", job.Next.Due)
	}
	return t.Flush()
}
