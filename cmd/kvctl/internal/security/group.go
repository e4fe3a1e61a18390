// Package security implements the kvctl commands that manage users, roles, tokens, authentication, TLS and certificates.
package security

import (
	"errors"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// Group lists the commands in this package.
var Group = cli.Group{
	Title: "Security Commands",
	Commands: func(a *cli.App) []*cobra.Command {
		return []*cobra.Command{
			newUser(a), newRole(a), newToken(a), newWhoAmI(a), newAuth(a), newTLS(a), newCert(a),
		}
	},
	Outcomes: outcomes,
}

// outcomes maps the errors of these commands to an exit status and advice.
var outcomes = []cli.Outcome{
	{Matches: cli.MatchesAny(errNoUser), Status: cli.ExitNotFound, Advice: "see 'kvctl user list'"},
	{Matches: cli.MatchesAny(errCallersMissing), Advice: "run it again once 'kvctl status' shows them as ready"},
	{Matches: cli.MatchesAny(errNoRole), Status: cli.ExitNotFound, Advice: "see 'kvctl role list'"},
	// Because Command is set, the underlying error determines the exit status.
	{
		Matches: cli.MatchesAny(errRoleOnly),
		Command: "kvctl role grant",
		Advice:  "check the role's permissions and users with 'kvctl role show'",
	},
}

var (
	errNoUser   = errors.New("no such user")
	errNoRole   = errors.New("no such role")
	errRoleOnly = errors.New("the role was updated, but granting it to a user failed")
)
