// Package security has the kvctl commands that manage users, roles, tokens, authentication, TLS and certificates.
package security

import (
	"errors"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// Group has the commands of this package.
var Group = cli.Group{
	Title: "Security Commands",
	Commands: func(a *cli.App) []*cobra.Command {
		return []*cobra.Command{
			newUser(a), newRole(a), newToken(a), newWhoAmI(a), newAuth(a), newTLS(a), newCert(a),
		}
	},
	Outcomes: outcomes,
}

// outcomes has the exit status and advice for the errors of these commands.
var outcomes = []cli.Outcome{
	{Matches: cli.MatchesAny(errNoUser), Status: cli.ExitNotFound, Advice: "see 'kvctl user list'"},
	{Matches: cli.MatchesAny(errNoRole), Status: cli.ExitNotFound, Advice: "see 'kvctl role list'"},
	// A row with a Command leaves the exit status to the cause.
	{Matches: cli.MatchesAny(errRoleOnly), Command: "kvctl role grant", Advice: "check the role's permissions and users with 'kvctl role show'"},
}

var (
	errNoUser   = errors.New("no such user")
	errNoRole   = errors.New("no such role")
	errRoleOnly = errors.New("the role was updated, but granting it to a user failed")
)
