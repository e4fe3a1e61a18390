// Package cluster implements the kvctl commands that inspect and operate a cluster and its gateways.
package cluster

import (
	"errors"

	"github.com/go-zookeeper/zk"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// Group lists the commands in this package.
var Group = cli.Group{
	Title: "Cluster Commands",
	Commands: func(a *cli.App) []*cobra.Command {
		return []*cobra.Command{
			newStatus(a), newTop(a), newRing(a), newCheck(a), newNode(a), newShard(a), newRebalance(a),
			newPlan(a), newPolicy(a), newQuota(a), newUpgrade(a), newRecover(a),
			newEtcd(a), newZooKeeper(a), newKubernetes(a), newUI(a), newDebug(a),
		}
	},
	Outcomes: outcomes,
}

// outcomes maps the errors of these commands to an exit status and advice.
var outcomes = []cli.Outcome{
	{Matches: cli.IsErrorType[*unfinishedError], Advice: "track progress with %s", AdviceArg: unfinishedHints},
	{Matches: cli.IsErrorType[*revertedError], Advice: "see '%s'", AdviceArg: revertedCommand},
	{Matches: cli.MatchesAny(errNoPlan), Status: cli.ExitNotFound, Advice: "see 'kvctl check health'"},
	{
		Matches: cli.MatchesAny(errNotUpgraded),
		Status:  cli.ExitConditionFailed,
		Advice:  "nothing was changed: restart each node with the new release, then check 'kvctl upgrade status'",
	},
	{Matches: cli.MatchesAny(errUnhealthy), Advice: "check 'kvctl status' and the logs of the nodes listed above"},
	{
		Matches: cli.MatchesAny(errDifferent),
		Advice:  "repair one node at a time: see 'Replicas differ' in docs/operations/troubleshooting.md",
	},
	{Matches: cli.MatchesAny(errNotCompared), Advice: "check 'kvctl status' and retry once all nodes are ready"},
	{
		Matches: cli.MatchesAny(errCountersTooLow),
		Advice:  "retry with a higher --max-replay; if an ACL without ADMIN denies the writes, delete that znode from the destination first",
	},
	{
		Matches: cli.MatchesAny(errZnodesDiffer),
		Status:  cli.ExitConditionFailed,
		Advice:  "check that the source is the first argument, then keep such znodes with --create-only or replace them with --overwrite",
	},
	{Matches: cli.MatchesAny(zk.ErrNoAuth, zk.ErrAuthFailed), Advice: "provide credentials with --from-logins and --to-logins"},
}

var (
	// errNoPlan sets the exit status after an empty result has been printed.
	errNoPlan = errors.New("nothing to recover")
	// errNotUpgraded is the result of finalizing before any node has been upgraded.
	errNotUpgraded = errors.New("the nodes still run an older release")
	// These errors set the exit status after the findings of a check have been printed.
	errUnhealthy   = errors.New("check failed")
	errDifferent   = errors.New("replicas differ")
	errNotCompared = errors.New("replicas could not be compared")
)
