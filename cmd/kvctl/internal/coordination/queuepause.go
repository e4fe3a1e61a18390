package coordination

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newQueuePause(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "pause NAME",
		Short: "Stop the deliveries of a queue",
		Long: "Stop the deliveries of a queue until 'kvctl queue resume'. Running jobs can finish, producers can push, and workers\n" +
			"wait. Pausing a paused queue changes nothing.",
		Args: cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error { return setPaused(a, cmd, args[0], true) },
	}
}

func newQueueResume(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "resume NAME",
		Short: "Continue the deliveries of a paused queue",
		Args:  cli.UsageArgs(cobra.ExactArgs(1)),
		RunE:  func(cmd *cobra.Command, args []string) error { return setPaused(a, cmd, args[0], false) },
	}
}

func setPaused(a *cli.App, cmd *cobra.Command, name string, paused bool) error {
	return withQueue(a, cmd, name, nil /* opts */, func(ctx context.Context, q *concurrency.Queue) error {
		set, doneText := q.Resume, "resumed "
		if paused {
			set, doneText = q.Pause, "paused "
		}
		if err := set(ctx); err != nil {
			return err
		}
		return a.PrintRow(jsonapi.Paused{Paused: paused}, []string{"PAUSED"}, []any{paused}, doneText+cli.KeyField(name))
	})
}
