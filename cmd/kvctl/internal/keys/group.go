// Package keys implements the kvctl commands that read, write and watch keys, as well as the benchmark.
package keys

import (
	"errors"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// Group lists the commands in this package.
var Group = cli.Group{
	Title: "Key-Value Commands",
	Commands: func(a *cli.App) []*cobra.Command {
		return []*cobra.Command{
			newGet(a), newPut(a), newDel(a), newRange(a), newLs(a), newWatch(a),
			newTxn(a), newIncr(a), newTTL(a), newHistory(a), newCompact(a), newBench(a),
		}
	},
	Outcomes:    outcomes,
	RewriteArgs: rewriteNegativeBy,
}

// outcomes maps the errors of these commands to an exit status and advice.
var outcomes = []cli.Outcome{
	{
		Matches: cli.IsErrorType[*existsError],
		Status:  cli.ExitConditionFailed,
		Advice:  "the key already exists: choose another key, or overwrite it by passing its mod_revision to --if-revision",
	},
	{
		Matches: cli.MatchesAny(errElseExecuted),
		Status:  cli.ExitConditionFailed,
		Advice:  "reread the compared keys and retry the transaction with their current values",
	},
	{
		Matches: cli.MatchesAny(errNoTxn),
		Status:  cli.ExitNotFound,
		Advice:  "list in-flight transactions with 'kvctl txn list'",
	},
	{
		Matches: cli.MatchesAny(errNoKeyspace),
		Status:  cli.ExitNotFound,
		Advice:  "list keyspaces with 'kvctl etcd list'",
	},
	{
		Matches: cli.MatchesAny(errNoKeys),
		Status:  cli.ExitNotFound,
		Advice:  "list keys with 'kvctl range --keys-only --limit 10'",
	},
	{
		Matches: cli.MatchesAny(errEmptyFolder),
		Status:  cli.ExitNotFound,
		Advice:  "list directories with 'kvctl ls', or create a key with 'kvctl put'",
	},
	{
		Matches: cli.MatchesAny(errNoVersions),
		Status:  cli.ExitNotFound,
		Advice:  "list keys with 'kvctl range --keys-only --prefix P', or their changes with 'kvctl watch --prefix P --since 5m --until now'",
	},
	{
		Matches: cli.MatchesAny(errNoneSucceeded, errNotLoaded),
		Advice:  "see 'kvctl check health', or try fewer --clients",
	},
	{
		Matches: cli.MatchesAny(errWatchNotStarted),
		Advice:  "see 'kvctl check health'",
	},
	{
		Matches: cli.IsErrorType[*commandError],
		Advice:  "resume with --from-revision %d",
		AdviceArg: func(err error) any {
			e, _ := errors.AsType[*commandError](err)
			return e.revision
		},
	},
	{
		Matches:   cli.IsErrorType[*historyLostError],
		Advice:    "earlier changes have been compacted: resume with --from-revision %d, or start from the current state with --initial",
		AdviceArg: cli.OldestReadableRevision,
	},
}

var (
	// These errors set the exit status after an empty result has been printed.
	errNoKeys     = errors.New("no keys in this range")
	errNoVersions = errors.New("no history for this key")
	errNoTxn      = errors.New("the transaction is not prepared on any shard: it has already finished or does not exist")
	// errWatchNotStarted is returned if a watch times out before all shard leaders have accepted it.
	errWatchNotStarted = errors.New("the watch did not start within --timeout")
)

// existsError is returned if a create-only write finds that the key already exists.
type existsError struct{ err error }

func (e *existsError) Error() string { return e.err.Error() }
func (e *existsError) Unwrap() error { return e.err }
