// Package coordination implements the kvctl commands for leases, locks, elections and queues.
package coordination

import (
	"errors"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// Group lists the commands in this package.
var Group = cli.Group{
	Title: "Coordination Commands",
	Commands: func(a *cli.App) []*cobra.Command {
		return []*cobra.Command{
			newLease(a), newLock(a), newElect(a), newQueue(a),
		}
	},
	Outcomes: outcomes,
}

// outcomes maps the errors of these commands to an exit status and advice.
var outcomes = []cli.Outcome{
	{
		Matches: cli.MatchesAny(errWaiterRemoved),
		Advice:  "the request was released, or its lease has ended: rerun the command to queue again",
	},
	{
		Matches: cli.MatchesAny(errLockFree),
		Status:  cli.ExitNotFound,
		Advice:  "list held locks with 'kvctl lock list'",
	},
	{
		Matches: cli.MatchesAny(concurrency.ErrQueueEmpty),
		Status:  cli.ExitNotFound,
		Advice:  "use --wait to wait for a message, or check 'kvctl queue depth'",
	},
	{
		Matches: cli.MatchesAny(concurrency.ErrNotTaken),
		Status:  cli.ExitConditionFailed,
		Advice:  "nothing was changed: the message was already acknowledged, requeued or delivered to another consumer",
	},
	{
		Matches: cli.MatchesAny(concurrency.ErrInFlight),
		Status:  cli.ExitConditionFailed,
		Advice:  "cancel a running job with 'kvctl queue cancel --running', or let it run again with 'kvctl queue put'",
	},
	{
		Matches: cli.MatchesAny(concurrency.ErrChanged),
		Status:  cli.ExitConditionFailed,
		Advice:  "list the messages again, and pass the new revision",
	},
	{
		Matches: cli.MatchesAny(concurrency.ErrNameInUse),
		Status:  cli.ExitConditionFailed,
		Advice:  "drop the dead letter, or retry it once that job has ended",
	},
	{
		Matches: cli.MatchesAny(concurrency.ErrNoMessage),
		Status:  cli.ExitNotFound,
		Advice:  "it may have been acknowledged or canceled: see 'kvctl queue list NAME --state STATE'",
	},
	{
		Matches: cli.MatchesAny(errNoDeadLetter),
		Status:  cli.ExitNotFound,
		Advice:  "see 'kvctl queue dead list'",
	},
	{
		Matches: cli.MatchesAny(errNoIDs),
		Status:  cli.ExitNotFound,
		Advice:  "check the file or the command that lists them",
	},
	{
		Matches: cli.MatchesAny(errMessageLost),
		Advice:  "pop without a command if the job acknowledges its own message; otherwise increase --visibility and run 'kvctl check health'",
	},
}

// errNoDeadLetter sets the exit status after an empty result has been printed.
var errNoDeadLetter = errors.New("no such dead letter")

var errNoIDs = errors.New("stdin has no IDs")
