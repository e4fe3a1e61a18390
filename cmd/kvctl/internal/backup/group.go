// Package backup implements the kvctl commands that copy data into and out of a cluster: backup, mirror, export and
// import.
package backup

import (
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
)

// Group registers this package's commands.
var Group = cli.Group{
	Title: "Backup Commands",
	Commands: func(a *cli.App) []*cobra.Command {
		return []*cobra.Command{
			newBackup(a), newMirror(a), newExport(a), newImport(a),
		}
	},
	Outcomes: outcomes,
}

// outcomes maps these commands' errors to exit statuses and advice.
var outcomes = []cli.Outcome{
	{Matches: cli.IsErrorType[*badFileError], Advice: "fix the file and retry the import"},
	{
		Matches: cli.MatchesAny(errReservedKeys),
		Status:  cli.ExitConditionFailed,
		Advice:  "pass --queues to import the jobs, --internal to import all as plain keys, or --internal=false to skip them",
	},
	{
		Matches: cli.MatchesAny(errJobsMayHaveRun),
		Status:  cli.ExitConditionFailed,
		Advice:  "nothing was changed: pass --requeue to add them anyway, which runs the finished ones again",
	},
	{Matches: cli.MatchesAny(errPauseChanged), Status: cli.ExitConditionFailed, Advice: "rerun the command"},
	{
		Matches: cli.MatchesAny(errBecomesReserved),
		Status:  cli.ExitConditionFailed,
		Advice:  "choose another prefix, or pass --internal to write such keys",
	},
	{
		Matches: cli.MatchesAny(errKeysDiffer),
		Status:  cli.ExitConditionFailed,
		Advice:  "keep such keys with --create-only, or replace them with --overwrite",
	},
	{
		Matches: cli.MatchesAny(errNewerKeys),
		Status:  cli.ExitConditionFailed,
		Advice:  "nothing was changed: list the keys with --dry-run, then keep them with --missing or roll them back with --overwrite",
	},
	{
		Matches: cli.MatchesAny(archive.ErrNewerHistory),
		Status:  cli.ExitConditionFailed,
		Advice: "nothing was changed: recover the keys with 'kvctl backup restore --from-history TIME --missing', " +
			"or discard the history with 'kvctl backup restore --overwrite'",
	},
	{
		Matches: cli.MatchesAny(mirror.ErrWouldReplace, mirror.ErrPromoted),
		Status:  cli.ExitConditionFailed,
		Advice:  "nothing was changed: use --dry-run to preview the changes",
	},
	{Matches: cli.MatchesAny(mirror.ErrUnmirrorable), Status: cli.ExitConditionFailed, Advice: "then start the mirror again"},
	{
		Matches: cli.MatchesAny(mirror.ErrCycle),
		Status:  cli.ExitConditionFailed,
		Advice:  "nothing was changed; to reverse the direction, first run 'kvctl mirror promote' on the other cluster",
	},
	{
		Matches: cli.MatchesAny(mirror.ErrInconsistent),
		Status:  cli.ExitConditionFailed,
		Advice:  "wait until 'kvctl mirror status' reports the standby as consistent, or pass --not-whole to accept a mix of old and new keys",
	},
	{
		Matches: cli.MatchesAny(mirror.ErrConflict),
		Status:  cli.ExitConditionFailed,
		Advice:  "check 'kvctl mirror status' and 'kvctl auth status' on each cluster before you retry",
	},
	{
		Matches: cli.MatchesAny(mirror.ErrStalled),
		Advice:  "this command did not promote the standby; if the source cluster is permanently lost, pass --source-lost",
	},
	{
		Matches: cli.MatchesAny(mirror.ErrSourceUnavailable),
		Advice:  "nothing was changed; if the source cluster is permanently lost, pass --source-lost",
	},
	{
		Matches: cli.MatchesAny(mirror.ErrNotFollowing),
		Status:  cli.ExitNotFound,
		Advice:  "check which cluster is selected with 'kvctl context list'",
	},
	{
		Matches: cli.MatchesAny(mirror.ErrSameCluster),
		Status:  cli.ExitUsage,
		Advice:  "select the standby with --context, and pass the source cluster's context as the argument",
	},
	{Matches: cli.MatchesAny(mirror.ErrUnprotected), Status: cli.ExitConditionFailed, Advice: "see docs/operations/standby-cluster.md"},
	{
		Matches: cli.MatchesAny(archive.ErrUnprotected),
		Command: "kvctl backup drill",
		Status:  cli.ExitConditionFailed,
		Advice:  "nothing was changed: enable authentication in that cluster (see 'kvctl auth'), or omit --in",
	},
	{
		Matches: cli.MatchesAny(archive.ErrUnprotected),
		Status:  cli.ExitConditionFailed,
		Advice:  "enable authentication first (see 'kvctl auth'), or pass --keys-only to restore the keys without protection",
	},
	{
		Matches: cli.MatchesAny(archive.ErrNeedsAdministrator),
		Status:  cli.ExitConditionFailed,
		Advice: "run 'kvctl --endpoints unix:DATA_DIR/admin.sock backup restore DIR --access' on a node, and then rerun this command " +
			"with the credentials of an administrator in the backup; or pass --keys-only to restore the keys without their users",
	},
	{
		Matches:   cli.IsErrorType[*notMonitoredError],
		Status:    cli.ExitNotFound,
		Advice:    "currently monitored: %s",
		AdviceArg: monitoredNames,
	},
	{
		Matches: cli.MatchesAny(errNoBackup),
		Status:  cli.ExitNotFound,
		Advice:  "create one with 'kvctl backup create DIR'",
	},
	{
		Matches: cli.MatchesAny(archive.ErrGap),
		Status:  cli.ExitConditionFailed,
		Advice:  "set --as-of to a restorable time: see 'kvctl backup list'",
	},
	{
		Matches: cli.IsErrorType[archive.KeyError],
		Advice:  "check --key-file; if the key is correct, the file is corrupt: " + useOlderBackup,
	},
	{Matches: cli.IsErrorType[*archive.MissingChangesError], Advice: "if the cluster still runs, take a new backup with 'kvctl backup create'"},
	{Matches: cli.IsErrorType[*archive.CorruptError], Advice: useOlderBackup},
	{
		Matches: cli.MatchesAny(archive.ErrStoreUnavailable),
		Advice:  "rerun the command once the object store is available; it resumes where it left off",
	},
}

// useOlderBackup is the advice for corrupt backup files.
const useOlderBackup = "restore the previous backup with --revision and replay later changes with --as-of ('kvctl backup list' shows the " +
	"latest time), then take a new backup"
