package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/secure"
)

// An archive holds base backups, which are snapshots described by a manifest, and segments, which hold later changes. A
// restore loads one base backup and replays segments on top of it. The flags select both:
//
//	flags                    base backup    segments
//	none                     the latest     all; it fails if one is missing
//	--revision R             the one at R   none
//	--as-of T                chosen for T   up to T
//	--revision R --as-of T   the one at R   up to T
//
// The keys go into an empty cluster (restoreCluster), or with --prefix or --missing into a live one (restorePrefix).

// restoreFlags are the flags of 'kvctl backup restore'.
type restoreFlags struct {
	*backupFlags
	prefixFlags
	revision    uint64
	asOf        cli.PointFlag
	fromHistory cli.PointFlag
	withAccess  bool
	keysOnly    bool
	initial     bool
}

func newBackupRestore(a *cli.App, b *backupFlags) *cobra.Command {
	f := &restoreFlags{backupFlags: b}
	cmd := b.addClusterFlag(&cobra.Command{
		Use:   "restore [DIR]",
		Short: "Restore a backup into an empty cluster, or roll back a prefix",
		Long: "Restore the latest backup in DIR, or the one selected by --revision, into an empty cluster of any size. Other\n" +
			"clients cannot read or write until the restore completes. To resume an interrupted restore, rerun the command. A\n" +
			"relative --as-of such as 5m resolves to a different time on the rerun and is rejected; the error shows the time to\n" +
			"use.\n\n" +
			"Keys keep their versions and TTLs. New revisions and fencing tokens are higher than any issued by the source cluster.\n" +
			"Keys with a lease get its remaining time, and expired keys are skipped. Sessions and locks are not restored, so their\n" +
			"owners must recreate them. The restore discards the cluster's MVCC history, and so requires --overwrite if that has\n" +
			"newer writes.\n\n" +
			"Users, roles, tokens, quotas and keyspaces are restored before any key, and are added to the cluster's own.\n" +
			"Restoring users requires an administrator's credentials. If the cluster has no administrator, first run the command\n" +
			"with --access through a node's admin socket. No restore puts the keys of a cluster with authentication into one\n" +
			"without it, unless you pass --keys-only.\n\n" +
			"With --initial, kvctl waits for a cluster started with 'kvd start --await-restore', restores keys and users, and then\n" +
			"opens it to clients. If the cluster is already open, the command does nothing and succeeds.\n\n" +
			"With --prefix, deleted keys are restored into a live cluster using regular writes. If any key has been modified since\n" +
			"the restore point, nothing is written, unless you pass --missing to keep such keys or --overwrite to roll them back.\n" +
			"To undo a deletion that 'kvctl backup follow' has already saved, set --as-of to an earlier time. Use --dry-run to\n" +
			"preview the effect on each key.\n\n" +
			"The queues whose names begin with the prefix are counted but left out, unless you pass --queues. That adds their\n" +
			"missing jobs as 'kvctl import --queues' does, and with --delete, it purges them first. Otherwise, reserved keys are\n" +
			"restored only by a prefix within them, or with --internal.\n\n" +
			"With --from-history, no backup is needed: keys are restored from the cluster's MVCC history, which covers the last\n" +
			"few minutes (see 'kvd start --history').",
		Example: "  kvctl backup restore /backups/kvd\n  kvctl backup restore /backups/kvd --as-of \"2026-12-20 14:03\"\n" +
			"  kvctl backup restore --from-history 5m --prefix users/ --missing --dry-run",
		Args: cli.UsageArgs(cobra.MaximumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := cmp.Or(cli.RejectEmptyPrefix(cmd), f.check(args), checkQueueFlags(f.queues.Include, f.requeue, f.into)); err != nil {
				return err
			}
			f.internalIsSet = cmd.Flags().Changed("internal")

			if f.initial {
				return restoreInitial(a, cmd, f, args[0])
			}
			if !f.fromHistory.IsSet() {
				return restoreFromArchive(a, cmd, f, args[0])
			}
			return restoreFromHistory(a, cmd, f)
		},
	})

	flags := cmd.Flags()
	flags.Uint64Var(&f.revision, "revision", 0,
		"restore the backup at revision `R` (see 'kvctl backup list'); "+
			"with --as-of, also replay changes up to that time, even if later backups are corrupt")
	flags.Var(&f.asOf, "as-of",
		"restore to this `TIME`: "+cli.PointFormats+"; requires changes saved by 'kvctl backup follow' (default: the latest restorable time)")
	flags.Var(&f.fromHistory, "from-history",
		"with --prefix or --missing, restore from the cluster's MVCC history at this `TIME` (same formats as --as-of)")
	flags.StringVar(&f.prefix, "prefix", "", "restore only keys with prefix `P` into a live cluster")
	flags.StringVar(&f.into, "into", "",
		"with --prefix, restore under prefix `Q` instead; for example, --into r/ restores item/2 as r/2")
	flags.BoolVar(&f.dryRun, "dry-run", false, "with --prefix or --missing, list the changes without applying them")
	flags.BoolVar(&f.onlyMissing, "missing", false, "restore only keys that no longer exist, into a live cluster")
	flags.BoolVar(&f.withDeletes, "delete", false, "with --prefix and --overwrite, delete keys created after the restore point")
	flags.BoolVar(&f.overwrite, "overwrite", false,
		"allow the restore to destroy newer data: modified keys with --prefix, and otherwise the history of deleted keys")
	flags.BoolVar(&f.internal, "internal", false,
		"with --prefix or --missing, also restore the reserved keys under the prefix as plain keys; finished jobs then run again")
	f.queues.AddFlag(cmd, "with --prefix or --missing, also restore the queues whose names begin with the prefix")
	flags.BoolVar(&f.requeue, "requeue", false, requeueUsage)
	flags.BoolVar(&f.withAccess, "access", false,
		"restore only users, roles, tokens, quotas, keyspaces and the replication policy; "+
			"if the cluster has no administrator, use --endpoints unix:DATA_DIR/admin.sock")
	flags.BoolVar(&f.keysOnly, "keys-only", false,
		"restore no users, roles, quotas or keyspaces, even if the cluster then serves the keys without credentials")
	flags.BoolVar(&f.initial, "initial", false,
		"restore keys and users into a cluster started with --await-restore, and open it")
	flags.BoolVar(&f.withLeased, "with-leased", false,
		"restore all keys with a TTL or lease as permanent keys, even expired ones, except for the keys of locks and elections")
	return cmd
}

func (f *restoreFlags) check(args []string) error {
	intoLiveCluster := f.prefix != "" || f.onlyMissing
	needsLiveCluster := f.fromHistory.IsSet() || f.dryRun || f.internal || f.queues.Include
	needsPrefix := f.into != "" || f.withDeletes
	isPartial := f.withAccess || f.keysOnly || intoLiveCluster
	selectsBackup := len(args) > 0 || f.revision != 0 || f.asOf.IsSet()

	switch {
	case f.initial && isPartial:
		return cli.Usagef("--initial restores everything: omit --access, --keys-only, --missing and --prefix")
	case f.withAccess && f.keysOnly:
		return cli.Usagef("--access and --keys-only are mutually exclusive: omit both to restore users and keys")
	case f.withAccess && (intoLiveCluster || f.dryRun):
		return cli.Usagef("--access does not support --prefix, --missing or --dry-run")
	case f.withAccess && f.withLeased:
		return cli.Usagef("--access restores no keys: omit --with-leased")
	case f.overwrite && (f.withAccess || f.initial || f.onlyMissing):
		return cli.Usagef("--access, --initial and --missing never overwrite anything: omit --overwrite")
	case needsPrefix && f.prefix == "":
		return cli.Usagef("--into and --delete require --prefix")
	case needsLiveCluster && !intoLiveCluster:
		return cli.Usagef("--from-history, --dry-run, --internal and --queues require --prefix or --missing")
	case f.withDeletes && f.queues.Include && !f.overwrite:
		return cli.Usagef("--delete with --queues purges the queues before it restores their jobs, and so requires --overwrite")
	case f.onlyMissing && f.withDeletes:
		return cli.Usagef("--missing and --delete are mutually exclusive: --missing never modifies existing keys")
	case f.fromHistory.IsSet() && selectsBackup:
		return cli.Usagef("--from-history does not use a backup: omit DIR, --revision and --as-of")
	case !f.fromHistory.IsSet() && len(args) == 0:
		return cli.Usagef("a backup directory is required")
	}
	return nil
}

// restoreFromHistory restores keys from the cluster's own MVCC history.
func restoreFromHistory(a *cli.App, cmd *cobra.Command, f *restoreFlags) error {
	return a.WithClientForAllKeys(cmd, func(ctx context.Context, c *client.Client) error {
		revision := f.fromHistory.First
		release := holdHistory(ctx, c, revision)
		defer release()

		resumeFlag := "--from-history " + pointText(revision)
		f.readQueues = func(prefix string) iter.Seq2[*line.KeyVersion, error] {
			if f.queues.Include {
				return historicKeys(ctx, c, prefix, revision)
			}
			return historicKeys(ctx, c, prefix, revision, client.KeysOnly())
		}
		keys := historicKeys(ctx, c, f.prefix, revision)
		return restorePrefix(ctx, a, c, &f.prefixFlags, revision, resumeFlag, keys)
	})
}

// restoreInitial waits for the cluster, and restores it if it is awaiting a restore. Otherwise it does not read the
// archive, which may since have been deleted or received the new cluster's backups.
func restoreInitial(a *cli.App, cmd *cobra.Command, f *restoreFlags, location string) error {
	var identity client.Identity
	err := a.WithClient(cmd, 0 /* timeout */, func(ctx context.Context, c *client.Client) (err error) {
		for {
			identity, err = c.Admin().WhoAmI(ctx)
			if !errors.Is(err, client.ErrUnavailable) || secure.IsPermanent(err) {
				return err
			}
			a.PrintNotice(fmt.Sprintf("waiting for the cluster: %v", err))
			if notify.Pause(ctx, time.Second) != nil {
				return err
			}
		}
	})

	switch {
	case err != nil:
		return err
	case !identity.AwaitingRestore:
		const summary = "nothing to do: the cluster is not awaiting a restore"
		return a.PrintRow(map[string]int{"keys": 0}, []string{"KEYS"}, []any{0}, summary)
	case !follow.IsAdministrator(identity):
		return fmt.Errorf("%w: %s may not restore the cluster: use an administrator from --initial-users",
			client.ErrDenied, identity.User)
	}
	return restoreFromArchive(a, cmd, f, location)
}

// restoreFromArchive restores keys, or users and roles, from an archive.
func restoreFromArchive(a *cli.App, cmd *cobra.Command, f *restoreFlags, location string) error {
	source, backups, err := f.listBackups(cmd.Context(), location)
	wantsLatest := f.revision == 0 && !f.asOf.IsSet()
	latestUnknown := wantsLatest && err != nil
	if len(backups) == 0 || latestUnknown {
		return suggestOlderBackup(backups, err)
	}
	manifest, err := chooseBackup(backups, f.revision, f.cluster)
	if err != nil {
		return err
	}

	if f.withAccess {
		return restoreAccess(a, cmd, source, manifest.Cluster, cmp.Or(f.asOf.First, f.revision))
	}

	manifest, opts, err := f.planRestore(cmd.Context(), source, manifest)
	if err != nil {
		return err
	}

	if f.initial {
		cfg := client.Config{Timeout: cmp.Or(a.Timeout, cli.LongTimeout), Restorer: true}
		return a.Connect(cmd.Context(), cmd, cfg, func(ctx context.Context, c *client.Client) error {
			_, err := restoreCluster(ctx, a, c, source, manifest, opts)
			return err
		})
	}
	return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
		if f.prefix != "" || f.onlyMissing {
			return f.restoreLive(ctx, a, c, source, manifest, opts)
		}
		_, err := restoreCluster(ctx, a, c, source, manifest, opts)
		if errors.Is(err, client.ErrUnavailable) && isAwaitingRestore(ctx, c) {
			return errors.New("the cluster was started with --await-restore: rerun the command with --initial")
		}
		return err
	})
}

// isAwaitingRestore reports whether the cluster is known to be closed until an initial restore.
func isAwaitingRestore(ctx context.Context, c *client.Client) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	identity, err := c.Admin().WhoAmI(ctx)
	return err == nil && identity.AwaitingRestore
}

// planRestore returns the base backup and the options for the restore point that the flags select. m is the backup that
// --revision selects, or else the latest one. All restores from an archive use it, including drills.
func (f *restoreFlags) planRestore(
	ctx context.Context, source *archive.Archive, m *archive.Manifest,
) (_ *archive.Manifest, opts archive.RestoreOptions, err error) {
	opts = archive.RestoreOptions{WithLeased: f.withLeased, KeysOnly: f.keysOnly, Initial: f.initial, DiscardHistory: f.overwrite}
	switch {
	case f.asOf.IsSet():
		m, err = f.planAsOf(ctx, source, m, &opts)
	case f.revision == 0:
		opts.RevisionIsDefault = true
		opts.Segments, opts.Revision, err = source.PlanLatestRestore(ctx, m)
	}
	return m, opts, err
}

// restoreLive restores the selected keys of a backup into a live cluster.
func (f *restoreFlags) restoreLive(
	ctx context.Context, a *cli.App, c *client.Client,
	source *archive.Archive, manifest *archive.Manifest, opts archive.RestoreOptions,
) (err error) {
	if !f.keysOnly {
		if err := source.CheckProtection(ctx, c, manifest, opts); err != nil {
			return err
		}
	}
	f.leases, err = source.Leases(ctx, manifest, opts.Segments)
	if err != nil {
		return err
	}
	// The cluster's keys are read at one revision for as long as reading the backup takes.
	release := holdHistory(ctx, c, 0 /* since */)
	defer release()

	revision := max(opts.Revision, manifest.Revision)
	resumeFlag := fmt.Sprintf("--revision %d", manifest.Revision)
	if f.asOf.IsSet() || revision > manifest.Revision {
		resumeFlag = "--as-of " + pointText(revision)
	}
	read := func(prefix string) iter.Seq2[*line.KeyVersion, error] {
		return source.KeysWithPrefixAt(ctx, manifest, opts.Segments, revision, prefix)
	}
	f.readQueues = read
	return restorePrefix(ctx, a, c, &f.prefixFlags, revision, resumeFlag, read(f.prefix))
}

// pointText returns the value of a flag that selects exactly this revision: its time if possible.
func pointText(revision uint64) string {
	if t := client.TimeOf(revision); client.RevisionAt(t) == revision {
		return t.UTC().Format(cli.TimeFormat)
	}
	return strconv.FormatUint(revision, 10)
}

// planAsOf sets o to restore the keys as of --as-of. It returns the backup to start from, which is m if --revision is given.
func (f *restoreFlags) planAsOf(
	ctx context.Context, stored *archive.Archive, m *archive.Manifest, o *archive.RestoreOptions,
) (_ *archive.Manifest, err error) {
	if f.revision != 0 {
		o.Segments, o.Revision, err = stored.PlanRestoreFrom(ctx, m, f.asOf.First)
		return m, err
	}
	o.Revision = f.asOf.First
	m, o.Segments, err = stored.PlanRestore(ctx, m.Cluster, o.Revision)
	return m, err
}

// restoreAccess restores users and roles as of revision, or their latest state if revision is 0.
func restoreAccess(a *cli.App, cmd *cobra.Command, source *archive.Archive, cluster string, revision uint64) error {
	users, since, err := source.UsersAndRolesAt(cmd.Context(), cluster, revision)
	if err != nil {
		return err
	}
	asOf := client.TimeOf(since).UTC().Format(cli.TimeFormat)
	return a.ChangeAccess(cmd, cli.AccessChange{AsOf: asOf}, "restored users and roles as of "+asOf,
		func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
			return archive.RestoreAccess(ctx, c, users)
		})
}

// suggestOlderBackup extends the error for a corrupt backup with advice on restoring an older one. kvctl does not fall
// back automatically, because the corrupt backup may be the newest.
func suggestOlderBackup(others []*archive.Manifest, err error) error {
	if len(others) == 0 || err == nil {
		return err
	}
	return fmt.Errorf("%w; to use another backup, pass its --revision "+
		"and set --as-of to its RESTORABLE TO time from 'kvctl backup list'", err)
}

// restoreCluster restores a backup into an empty cluster.
func restoreCluster(
	ctx context.Context, a *cli.App, c *client.Client, source *archive.Archive, m *archive.Manifest, opts archive.RestoreOptions,
) (archive.RestoreResult, error) {
	began := time.Now()
	bar := cli.NewProgressBar(a.Stderr, "restoring")
	opts.Progress = func(keys uint64) {
		bar.Show(float64(keys)/max(float64(m.KeyCount), 1), cli.CountText(keys, "key"))
	}
	result, err := source.Restore(ctx, c, m, opts)
	bar.Clear()
	if err != nil {
		return result, err
	}

	revision := result.Revision
	asOf := client.TimeOf(revision).UTC().Format(cli.TimeFormat)
	elapsed := time.Since(began).Round(100 * time.Millisecond)
	text := fmt.Sprintf("restored %s as of %s, in %s", cli.CountText(result.KeyCount, "key"), asOf, elapsed)
	if result.Notice != "" {
		a.PrintNotice(result.Notice)
	}
	if opts.Initial {
		text += "; restored users and roles, and opened the cluster"
	} else if result.WithUsers {
		text += "; restored users and roles"
	} else if result.Unchanged {
		text = fmt.Sprintf("nothing to do: the cluster already has the %s as of %s", cli.CountText(result.KeyCount, "key"), asOf)
	}
	if result.SkippedLeased > 0 {
		text += skippedText(result.SkippedLeased)
	}

	row := struct {
		Keys     uint64 `json:"keys"`
		LeftOut  uint64 `json:"left_out"`
		Time     string `json:"time"`
		Revision uint64 `json:"revision"`
	}{result.KeyCount, result.SkippedLeased, asOf, revision}
	headers := []string{"KEYS", "SKIPPED", "TIME", "REVISION"}
	cells := []any{row.Keys, row.LeftOut, row.Time, row.Revision}
	return result, a.PrintRow(row, headers, cells, text)
}

// chooseBackup returns the backup at revision, or the newest if revision is 0. If the backups span several clusters, the
// user must select one.
func chooseBackup(backups []*archive.Manifest, revision uint64, cluster string) (*archive.Manifest, error) {
	last := backups[len(backups)-1]
	if revision == 0 {
		if cluster == "" && backups[0].Cluster != last.Cluster {
			return nil, cli.Usagef("found backups from multiple clusters: select a cluster with --cluster or a backup with --revision")
		}
		return last, nil
	}

	for _, m := range backups {
		if m.Revision == revision {
			return m, nil
		}
	}
	return nil, fmt.Errorf("%w at revision %d", errNoBackup, revision)
}
