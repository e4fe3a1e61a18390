package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/mirror"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/shell"
)

func newMirror(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "mirror",
		Short: "Replicate a cluster to another one that can take over",
		Long: "A mirror is a cluster that continuously copies all changes of another cluster, with a delay of about a second. It can take\n" +
			"over if the other cluster is lost: see docs/operations/standby-cluster.md.\n" +
			"Run the mirror commands against the cluster that follows. They find the other cluster by its context.",
		Example: "  kvctl --context west mirror follow east\n  kvctl --context west mirror status\n  kvctl --context west mirror promote",
	}
	cli.AddCommands(cmd, newMirrorFollow(a), newMirrorStatus(a), newMirrorPromote(a), newMirrorForget(a))
	return cmd
}

// withSource runs do with clients of this cluster (the target) and of the cluster in the context name (the source).
func withSource(a *cli.App, cmd *cobra.Command, name string, do func(ctx context.Context, source, target *client.Client) error) error {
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
		TLSDir:    from.TLSDir + from.CA,
		TokenFile: from.TokenFile,
		Timeout:   cmp.Or(a.Timeout, cli.DefaultTimeout),
	})
	if err != nil {
		return &cli.TargetError{Err: err}
	}
	err = a.WithClientUntilDone(cmd, func(ctx context.Context, target *client.Client) error { return do(ctx, source, target) })
	if closeErr := source.Close(); err == nil && closeErr != nil {
		err = fmt.Errorf("close client: %w", closeErr)
	}
	return err
}

func newMirrorFollow(a *cli.App) *cobra.Command {
	var o mirror.Options
	var dryRun bool
	cmd := &cobra.Command{
		Use:   "follow CONTEXT",
		Short: "Make this cluster follow the cluster of a context",
		Long: "follow copies all keys that differ from the other cluster, and then each change, with a delay of about a second. It runs\n" +
			"until it is stopped: run it as a service near the cluster that follows. You can run a second instance, which takes over if\n" +
			"the first one fails. After an interruption, follow continues where it was. If the other cluster no longer has the history for\n" +
			"that, it compares all keys again.\n" +
			"The user needs the role backup in the other cluster, and admin in this one. If rights are on, this cluster is read-only for\n" +
			"everybody else from then on.\n" +
			"Users and roles are not copied. Use 'kvctl backup restore --access' for that.",
		Example: "  kvctl --context west mirror follow east --dry-run\n  kvctl --context west mirror follow east",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if o.HistoryHold > maxHistoryHold {
				return cli.Usagef("--hold: the cluster keeps its history for %v at most", maxHistoryHold)
			}
			return withSource(a, cmd, args[0], func(ctx context.Context, source, target *client.Client) error {
				if dryRun {
					return compareMirror(ctx, a, source, target)
				}
				bar := cli.NewProgressBar(a.Stderr, "following "+args[0])
				defer bar.Clear()
				o.SourceName, o.TargetName, o.Report = args[0], a.TargetName(), a.PrintNotice
				o.OnStored = func(c mirror.Cursor) { bar.Show(-1, "up to "+c.RevisionTime) }
				err := mirror.Follow(ctx, source, target, o)
				if errors.Is(err, context.Canceled) {
					return nil // an interrupt is the normal end
				}
				return err
			})
		},
	}
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "count what would change, without changing it")
	cmd.Flags().BoolVar(&o.AllowReplace, "replace", false, "allow to delete most keys of this cluster, or to overwrite a promoted one (not for use in a service)")
	cli.DurationVar(cmd.Flags(), &o.HistoryHold, "hold", mirror.DefaultHistoryHold, "how `long` the other cluster keeps history while this command is down")
	return cmd
}

// compareMirror prints how many keys follow would change.
func compareMirror(ctx context.Context, a *cli.App, source, target *client.Client) error {
	d, err := mirror.Compare(ctx, source, target)
	if err != nil {
		return err
	}
	return a.PrintRow(struct {
		Added   uint64 `json:"added"`
		Changed uint64 `json:"changed"`
		Deleted uint64 `json:"deleted"`
		Same    uint64 `json:"same"`
	}{d.Added, d.Changed, d.Deleted, d.Same}, []string{"ADDED", "CHANGED", "DELETED", "SAME"}, []any{d.Added, d.Changed, d.Deleted, d.Same},
		fmt.Sprintf("would add %d keys, change %d and delete %d; %d are the same", d.Added, d.Changed, d.Deleted, d.Same))
}

func newMirrorStatus(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show how far this cluster is behind the one that it follows",
		Long: "status shows up to which time this cluster has the changes of the other one. STATE is follows, copies (while all keys are\n" +
			"compared) or promoted. WHOLE is yes if all keys are as of the same time. Only then can this cluster take over without a\n" +
			"mixture of old and new keys.",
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
				whole, behind := "no", "-"
				if st.Consistent {
					whole = "yes"
				}
				if st.State == mirror.StateFollowing {
					behind = st.Behind.Round(100 * time.Millisecond).String()
				}
				t := a.NewTable("FROM", "STATE", "WHOLE", "UP TO", "BEHIND")
				t.AddRow(cli.FormatCell(cmp.Or(st.SourceName, st.SourceID)), st.State, whole, cli.OrDash(st.RevisionTime), behind)
				return t.Flush()
			})
		},
	}
}

func newMirrorPromote(a *cli.App) *cobra.Command {
	var o mirror.PromoteOptions
	var lost bool
	var from string
	cmd := &cobra.Command{
		Use:   "promote",
		Short: "Make this cluster accept writes, and stop following",
		Long: "promote makes the other cluster read-only, waits for its last change, and then lets this cluster accept writes, so that no\n" +
			"change is lost. If the last change does not arrive, nothing is changed.\n" +
			"With --source-lost, it does not contact the other cluster, and prints up to which time this one has its changes. If the other\n" +
			"cluster comes back, it must not accept writes: run 'kvctl auth read-only on' there before clients can reach it.",
		Example: "  kvctl --context west mirror promote\n  kvctl --context west mirror promote --source-lost",
		Args:    cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if lost && (o.WritersStopped || from != "") {
				return cli.Usagef("--source-lost does not contact the other cluster: omit --writers-stopped and --source")
			}
			if lost {
				return a.WithClientUntilDone(cmd, func(ctx context.Context, target *client.Client) error { return promote(ctx, a, target, o, false) })
			}
			var was mirror.Status
			err := a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) (err error) {
				was, err = mirror.ReadStatus(ctx, c)
				return err
			})
			if err != nil {
				return err
			}
			from = cmp.Or(from, was.SourceName)
			return withSource(a, cmd, from, func(ctx context.Context, source, target *client.Client) error {
				o.Source = source
				// If the target was promoted before, this call cannot know whether changes were lost then.
				if err := promote(ctx, a, target, o, was.State != mirror.StatePromoted); err != nil {
					return err
				}
				forgetPromoted(ctx, a, source, from, cmp.Or(was.TargetName, a.TargetName()))
				return nil
			})
		},
	}
	cmd.Flags().BoolVar(&lost, "source-lost", false, "promote without the other cluster, whose last changes may be lost")
	cmd.Flags().StringVar(&from, "source", "", "`context` of the other cluster, if its name differs from the one given to 'kvctl mirror follow'")
	cmd.Flags().BoolVar(&o.WritersStopped, "writers-stopped", false,
		"do not make the other cluster read-only, because nobody writes to it any more (for clusters with rights off)")
	cmd.Flags().BoolVar(&o.AllowInconsistent, "not-whole", false, "promote even if the keys are not all as of the same time")
	return cmd
}

// forgetPromoted makes the source stop monitoring this cluster, which the service has reported to it as name.
func forgetPromoted(ctx context.Context, a *cli.App, source *client.Client, from, name string) {
	_, err := findMonitored(ctx, source, (*client.ArchiveNote).Mirror, name)
	if err == nil {
		err = mirror.ForgetTarget(ctx, source, name)
	}
	if e, ok := errors.AsType[*notMonitoredError](err); ok {
		if len(e.monitored) > 0 { // one of them may be this cluster, if an earlier release of kvctl follows
			a.PrintNotice(fmt.Sprintf("%s monitors these mirrors: %s. If one of them is this cluster, run `%s`",
				from, strings.Join(e.monitored, ", "), "kvctl --context "+shell.Quote(from)+" mirror forget NAME"))
		}
		return
	}
	if err != nil {
		a.PrintNotice("this cluster was promoted, but " + from + " could not be told to stop monitoring it: " + err.Error())
	}
}

// promote promotes this cluster, and prints which changes it has. complete means that none is missing.
func promote(ctx context.Context, a *cli.App, target *client.Client, o mirror.PromoteOptions, complete bool) error {
	c, err := mirror.Promote(ctx, target, o)
	if err != nil {
		return err
	}
	text := fmt.Sprintf("%s accepts writes; no change is missing", a.TargetName())
	if !complete {
		text = fmt.Sprintf("%s accepts writes; it has all changes up to %s, but none that %s accepted after that",
			a.TargetName(), cmp.Or(c.RevisionTime, "no moment"), cmp.Or(c.SourceName, c.SourceID))
	}
	return a.PrintRow(struct {
		mirror.Cursor
		Missing bool `json:"missing"` // changes of the other cluster after UpTo may be missing
	}{c, !complete}, []string{"STATE", "UP TO"}, []any{c.State, cli.OrDash(c.RevisionTime)}, text)
}

func newMirrorForget(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "forget NAME",
		Short: "Stop monitoring a cluster that followed this one",
		Long: "forget is for the cluster that was followed, after the mirror was removed. Its nodes stop exporting how far the mirror is\n" +
			"behind, so that no alert fires. NAME is the label mirror of the metric kvd_mirror_behind_seconds.",
		Example: "  kvctl --context east mirror forget west",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				name, err := findMonitored(ctx, c, (*client.ArchiveNote).Mirror, args[0])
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
