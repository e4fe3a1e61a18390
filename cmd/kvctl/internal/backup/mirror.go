package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/mirror"
)

func newMirror(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "mirror",
		Short: "Replicate to a standby cluster for disaster recovery",
		Long: "A mirror continuously replicates a source cluster to a standby cluster, with about one second of lag. If the\n" +
			"source is lost, you can fail over to the standby. See docs/operations/standby-cluster.md.\n\n" +
			"Run these commands against the standby, and identify the source by its context name.",
		Example: "  kvctl --context west mirror follow east\n" +
			"  kvctl --context west mirror status\n" +
			"  kvctl --context west mirror promote",
	}
	cli.AddCommands(cmd, newMirrorFollow(a), newMirrorStatus(a), newMirrorPromote(a), newMirrorForget(a))
	return cmd
}

// withSource calls do with clients for the named context (the source) and the current cluster (the target).
func withSource(
	a *cli.App, cmd *cobra.Command, name string, do func(ctx context.Context, source, target *client.Client) error,
) error {
	file, err := cli.LoadContexts(a.Env)
	if err != nil {
		return err
	}
	from, err := file.Context(name)
	if err != nil {
		return &cli.TargetError{Err: err}
	}

	source, err := client.New(client.Config{
		Endpoints: from.Endpoints,
		TLSDir:    from.TLSDir + from.CA, // at most one is set
		TokenFile: from.TokenFile,
		Timeout:   cmp.Or(a.Timeout, cli.DefaultTimeout),
		Logger:    cli.ClientLogger(a.Stderr),
	})
	if err != nil {
		return &cli.TargetError{Err: err}
	}

	err = a.WithClientUntilDone(cmd, func(ctx context.Context, target *client.Client) error {
		return do(ctx, source, target)
	})
	if closeErr := source.Close(); err == nil && closeErr != nil {
		err = fmt.Errorf("close client: %w", closeErr)
	}
	return err
}

func newMirrorFollow(a *cli.App) *cobra.Command {
	var opts mirror.Options
	var dryRun, access bool
	cmd := &cobra.Command{
		Use:     "follow CONTEXT",
		Aliases: []string{"replicate"},
		Short:   "Replicate a source cluster into this cluster",
		Long: "Perform an initial sync from the source cluster specified by CONTEXT, then stream its changes.\n" +
			"The command runs until stopped and is meant to be run as a service close to the standby. For high availability, run\n" +
			"a second instance, which takes over if the first fails.\n\n" +
			"After an interruption, replication resumes where it left off. If the source has already compacted that history, all\n" +
			"keys are compared again. During such a sync, the standby denies reads.\n\n" +
			"If a sync would overwrite or delete a key that a client has written to this cluster, the command fails instead,\n" +
			"unless you pass --replace. The first sync also spares the users, roles, tokens and quotas that were set up in this\n" +
			"cluster after its bootstrap.\n\n" +
			"The standby becomes read-only for all other clients. If the source requires authentication, the standby must require\n" +
			"it too: give it the source's users with 'kvctl backup restore --access'.\n\n" +
			"Requires the backup role on the source and the admin role on the standby. To replicate users, the standby's\n" +
			"credentials must also identify an administrator on the source.",
		Example: "  kvctl --context west mirror follow east --dry-run\n  kvctl --context west mirror follow east",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if opts.HistoryHold > maxHistoryHold {
				return cli.Usagef("--hold must not exceed %v", maxHistoryHold)
			}
			if cmd.Flags().Changed("access") {
				opts.Access = &access
			}

			a.RunsUntilInterrupted = !dryRun
			return withSource(a, cmd, args[0], func(ctx context.Context, source, target *client.Client) error {
				if dryRun {
					return compareMirror(ctx, a, source, target)
				}

				bar := cli.NewProgressBar(a.Stderr, "following "+args[0])
				defer bar.Clear()
				opts.SourceName = args[0]
				opts.TargetName = a.TargetName()
				opts.Report = a.PrintNotice
				opts.OnStored = func(c mirror.Cursor) { bar.Show(-1 /* fraction */, "up to "+c.RevisionTime) }

				err := mirror.Follow(ctx, source, target, opts)
				if errors.Is(err, context.Canceled) {
					return nil // an interrupt is the normal way to stop
				}
				return err
			})
		},
	}

	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "count the changes without applying them")
	cmd.Flags().BoolVar(&access, "access", false,
		"replace this cluster's users, roles, tokens and quotas with the source's; "+
			"remembered, and on for a new mirror unless --access=false")
	cmd.Flags().BoolVar(&opts.AllowReplace, "replace", false,
		"allow discarding data that only this cluster may have, "+
			"such as after its promotion or a recovery of the source (do not use in a service)")
	cli.DurationVar(cmd.Flags(), &opts.HistoryHold, "hold", mirror.DefaultHistoryHold,
		"maximum `duration` to retain history on the source while the mirror is not running")
	return cmd
}

// compareMirror prints how many keys follow would change.
func compareMirror(ctx context.Context, a *cli.App, source, target *client.Client) error {
	d, err := mirror.Compare(ctx, source, target)
	if err != nil {
		return err
	}

	result := struct {
		Added   uint64 `json:"added"`
		Changed uint64 `json:"changed"`
		Deleted uint64 `json:"deleted"`
		Same    uint64 `json:"same"`
	}{d.Added, d.Changed, d.Deleted, d.Same}
	headers := []string{"ADDED", "CHANGED", "DELETED", "UNCHANGED"}
	cells := []any{d.Added, d.Changed, d.Deleted, d.Same}
	summary := fmt.Sprintf("would add %s, change %d and delete %d; %d unchanged",
		cli.CountText(d.Added, "key"), d.Changed, d.Deleted, d.Same)
	return a.PrintRow(result, headers, cells, summary)
}

func newMirrorStatus(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show the standby's replication state and lag",
		Long: "Show how far replication from the source cluster has progressed. STATE is following, syncing (comparing all keys) or\n" +
			"promoted; JSON output reports the first two as \"follows\" and \"copies\". CONSISTENT is yes if all keys reflect the\n" +
			"same point in time. Promoting an inconsistent standby leaves a mix of old and new keys.",
		Args: cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				st, err := mirror.ReadStatus(ctx, c)
				if err != nil {
					return err
				}

				if a.Output == cli.OutputJSON {
					return a.PrintJSON(struct {
						mirror.Cursor
						BehindMS int64 `json:"behind_ms"`
					}{st.Cursor, st.Behind.Milliseconds()})
				}

				consistent := "no"
				lag := "-"
				if st.Consistent {
					consistent = "yes"
				}
				if st.State == mirror.StateFollowing {
					lag = st.Behind.Round(100 * time.Millisecond).String()
				}

				t := a.NewTable("SOURCE", "STATE", "CONSISTENT", "REPLICATED TO", "LAG")
				source := cmp.Or(st.SourceName, st.SourceID)
				t.AddRow(cli.FormatCell(source), cli.StateOf(string(st.State)), consistent, cli.OrDash(st.RevisionTime), lag)
				return t.Flush()
			})
		},
	}
}

func newMirrorPromote(a *cli.App) *cobra.Command {
	var opts mirror.PromoteOptions
	var sourceLost bool
	var sourceName string
	cmd := &cobra.Command{
		Use:   "promote",
		Short: "Stop replicating and make the standby writable",
		Long: "Fail over to this cluster without losing data: make the source read-only, wait for replication to catch up, and\n" +
			"enable writes on the standby. If replication does not catch up, the source becomes writable again, but only if\n" +
			"this command made it read-only. The output lists any state that could not be carried over.\n\n" +
			"With --source-lost, the source is not contacted, and the output shows the last replicated point in time. If the source comes\n" +
			"back, it must not accept writes: run 'kvctl auth read-only on --demote' against it before clients can reconnect.",
		Example: "  kvctl --context west mirror promote\n  kvctl --context west mirror promote --source-lost",
		Args:    cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if sourceLost && sourceName != "" {
				return cli.Usagef("--source-lost does not contact the source cluster: omit --source")
			}
			if sourceLost {
				return a.WithClientUntilDone(cmd, func(ctx context.Context, target *client.Client) error {
					return promote(ctx, a, target, opts, false /* complete */)
				})
			}

			var standby mirror.Status
			err := a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) (err error) {
				standby, err = mirror.ReadStatus(ctx, c)
				return err
			})
			if err != nil {
				return err
			}

			sourceName = cmp.Or(sourceName, standby.SourceName)
			return withSource(a, cmd, sourceName, func(ctx context.Context, source, target *client.Client) error {
				opts.Source = source
				// If the target was promoted before, this call cannot know whether changes were lost then.
				complete := standby.State != mirror.StatePromoted
				if err := promote(ctx, a, target, opts, complete); err != nil {
					return err
				}
				forgetPromoted(ctx, a, source, sourceName, cmp.Or(standby.TargetName, a.TargetName()))
				return nil
			})
		},
	}

	cmd.Flags().BoolVar(&sourceLost, "source-lost", false,
		"promote without contacting the source; its most recent writes may be lost")
	cmd.Flags().StringVar(&sourceName, "source", "",
		"`context` of the source cluster, if different from the one passed to 'kvctl mirror follow'")
	cmd.Flags().Bool("writers-stopped", false, "has no effect, because the source is always made read-only")
	_ = cmd.Flags().MarkHidden("writers-stopped") // released scripts pass it
	cmd.Flags().BoolVar(&opts.AllowInconsistent, "not-whole", false, "promote even if the standby is not consistent")
	return cmd
}

// forgetPromoted makes the source stop monitoring this cluster, which the mirror registered under name.
func forgetPromoted(ctx context.Context, a *cli.App, source *client.Client, sourceName, name string) {
	_, err := findMonitored(ctx, source, (*client.ArchiveReport).Mirror, name)
	if err == nil {
		err = mirror.ForgetTarget(ctx, source, name)
	}

	if err != nil && !cli.IsErrorType[*notMonitoredError](err) {
		a.PrintNotice("promoted this cluster, but failed to remove it from monitoring on " + sourceName + ": " + err.Error())
	}
}

// promote promotes this cluster and prints how current it is. complete is true if no writes can have been lost.
func promote(ctx context.Context, a *cli.App, target *client.Client, o mirror.PromoteOptions, complete bool) error {
	promotion, err := mirror.Promote(ctx, target, o)
	if err != nil {
		return err
	}

	text := fmt.Sprintf("%s now accepts writes; no data was lost", a.TargetName())
	if len(promotion.NotCarried) > 0 {
		text = a.TargetName() + " now accepts writes; it has caught up with the source"
	}
	if !complete {
		text = fmt.Sprintf("%s now accepts writes; it is current as of %s, and any later writes to %s are missing",
			a.TargetName(), cmp.Or(promotion.RevisionTime, "an unknown time"), cmp.Or(promotion.SourceName, promotion.SourceID))
	}

	if promotion.Warning != "" {
		a.PrintNotice(promotion.Warning)
	}
	for _, state := range promotion.NotCarried {
		a.PrintNotice("not carried over: " + state)
	}
	result := struct {
		mirror.Promotion
		Missing bool `json:"missing"` // the source's writes after RevisionTime may be missing
	}{promotion, !complete}
	cells := []any{promotion.State, cli.OrDash(promotion.RevisionTime)}
	return a.PrintRow(result, []string{"STATE", "REPLICATED TO"}, cells, text)
}

func newMirrorForget(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "forget NAME",
		Short: "Stop monitoring a former standby cluster",
		Long: "Stop monitoring a standby that has been removed. Run this against the source cluster. Its nodes stop exporting the\n" +
			"standby's replication lag, so it no longer triggers alerts, and release the history retained for it. NAME is the\n" +
			"value of the mirror label on kvd_mirror_behind_seconds.",
		Example: "  kvctl --context east mirror forget west",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				name, err := findMonitored(ctx, c, (*client.ArchiveReport).Mirror, args[0])
				if err == nil {
					err = mirror.ForgetTarget(ctx, c, name)
				}
				if err != nil {
					return err
				}

				return printForgotten(a, name)
			})
		},
	}
}
