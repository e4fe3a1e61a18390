package keys

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

func newCompact(a *cli.App) *cobra.Command {
	var keep time.Duration
	cmd := &cobra.Command{
		Use:   "compact [TIME | --keep DURATION]",
		Short: "Compact the MVCC history",
		Long: "Discard key versions that were superseded before TIME or the --keep retention window, and print the oldest readable\n" +
			"revision. With no arguments, all superseded versions are discarded. Current versions are always kept.\n\n" +
			"TIME is " + cli.PointFormats + ".\n\n" +
			"Nodes also compact automatically, retaining 10 minutes of history by default (see 'kvd start --history').",
		Example: "  kvctl compact\n  kvctl compact --keep 1m\n  kvctl compact 893427187712000",
		Args:    cli.UsageArgs(cobra.MaximumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			compaction := client.Compaction{Keep: keep}
			switch {
			case len(args) > 0 && cmd.Flags().Changed("keep"):
				return cli.Usagef("TIME and --keep are mutually exclusive")
			case len(args) > 0:
				var before cli.PointFlag
				if err := before.Set(args[0]); err != nil {
					return cli.Usagef("invalid time %q: %v", args[0], err)
				}
				compaction.Before = before.First
			}

			return a.WithClient(cmd, cli.LongTimeout, func(ctx context.Context, c *client.Client) error {
				oldest, err := c.Admin().Compact(ctx, compaction)
				if err != nil {
					return err
				}
				return printCompacted(a, oldest)
			})
		},
	}

	cli.DurationVar(cmd.Flags(), &keep, "keep", 0, "retain history for the last `DURATION`")
	return cmd
}

func printCompacted(a *cli.App, oldest uint64) error {
	switch a.Output {
	case cli.OutputJSON:
		return a.PrintJSON(struct {
			Oldest uint64 `json:"oldest_revision"`
		}{oldest})
	case cli.OutputTable:
		t := a.NewTable("OLDEST REVISION")
		t.AddRow(oldest)
		return t.Flush()
	default:
		_, err := fmt.Fprintln(a.Stdout, oldest)
		return err
	}
}
