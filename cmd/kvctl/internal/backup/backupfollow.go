package backup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive"
)

// maxHistoryHold is the longest time for which a cluster keeps history for an absent follower.
const maxHistoryHold = 24 * time.Hour

// flushTimeout is below the 30 seconds after which Kubernetes kills a stopping container.
const flushTimeout = 20 * time.Second

func newBackupFollow(a *cli.App, f *backupFlags) *cobra.Command {
	opts := archive.FollowOptions{FlushTimeout: flushTimeout}
	cmd := &cobra.Command{
		Use:     "follow DIR",
		Aliases: []string{"continuous"},
		Short:   "Back up continuously for point-in-time recovery",
		Long: "Back up continuously for point-in-time recovery. Changes are saved within about 15 seconds, and a new base\n" +
			"backup is taken once a day. The command runs until stopped and is meant to be run as a service. When stopped,\n" +
			"it saves all changes up to that point, and fails if that takes more than 20 seconds.\n\n" +
			"If the process stops, the cluster retains the history it needs for up to --hold. After a longer outage, it\n" +
			"reports the period that cannot be restored and starts over from a new base backup.",
		Example: "  kvctl backup follow /backups/kvd --keep 7d",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			a.RunsUntilInterrupted = true
			if opts.HistoryHold > maxHistoryHold {
				return cli.Usagef("--hold must not exceed %v", maxHistoryHold)
			}
			dest, err := f.openArchive(args[0])
			if err != nil {
				return err
			}

			opts.Program = "kvctl " + a.Version()
			opts.Location = args[0]
			opts.Report = a.PrintNotice
			bar := cli.NewProgressBar(a.Stderr, "following")
			defer bar.Clear()
			opts.Stored = func(revision uint64) {
				bar.Show(-1 /* fraction */, "restorable to "+client.TimeOf(revision).UTC().Format(cli.TimeFormat))
			}

			return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
				err := dest.Follow(ctx, c, opts)
				if errors.Is(err, context.Canceled) {
					return nil // an interrupt is the normal way to stop
				}
				return err
			})
		},
	}

	cli.DurationVar(cmd.Flags(), &opts.StoreEvery, "every", archive.DefaultStoreEvery,
		"flush incremental changes at this `interval`")
	cli.DurationVar(cmd.Flags(), &opts.BaseEvery, "base", archive.DefaultBaseEvery,
		"`interval` between base backups; a restore reads one base backup plus subsequent changes")
	cli.DurationVar(cmd.Flags(), &opts.HistoryHold, "hold", archive.DefaultHistoryHold,
		"maximum `duration` to retain history while the backup is not running")
	cli.DurationVar(cmd.Flags(), &opts.Retention, "keep", 0,
		"prune backups and changes outside a recovery window of this `duration` (0 keeps everything)")
	return cmd
}

func newBackupPrune(a *cli.App, f *backupFlags) *cobra.Command {
	var keep time.Duration
	cmd := f.addClusterFlag(&cobra.Command{
		Use:   "prune DIR",
		Short: "Delete old backups",
		Long: "Delete backups and incremental changes that are not needed for the recovery window set by --keep. The latest backup\n" +
			"is never deleted. Backups from before a 'kvctl recover' share the window of the recovered cluster.",
		Example: "  kvctl backup prune /backups/kvd --keep 7d",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if keep == 0 {
				return cli.Usagef("--keep is required: specify the recovery window, such as --keep 7d")
			}
			source, backups, listErr := f.listBackups(cmd.Context(), args[0])
			if len(backups) == 0 {
				return listErr
			}

			pruned := map[string]bool{}
			for _, m := range backups {
				if pruned[m.Cluster] {
					continue
				}
				pruned[m.Cluster] = true
				if err := source.Prune(cmd.Context(), m.Cluster, keep); err != nil {
					return err
				}
			}

			_, remaining, listErr := f.listBackups(cmd.Context(), args[0])
			if len(remaining) == 0 {
				return listErr
			}
			deleted := len(backups) - len(remaining)
			result := map[string]int{"deleted": deleted, "left": len(remaining)}
			summary := fmt.Sprintf("deleted %s, %d remaining", cli.CountText(deleted, "backup"), len(remaining))
			printErr := a.PrintRow(result, []string{"DELETED", "REMAINING"}, []any{deleted, len(remaining)}, summary)
			return errors.Join(printErr, listErr)
		},
	})

	cli.DurationVar(cmd.Flags(), &keep, "keep", 0, "`duration` of the recovery window to preserve")
	return cmd
}
