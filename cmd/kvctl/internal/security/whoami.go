package security

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newWhoAmI(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "whoami",
		Short: "Show the current user and their permissions",
		Args:  cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				identity, err := c.Admin().WhoAmI(ctx)
				if err != nil {
					return err
				}
				return printLogin(a, identity)
			})
		},
	}
}

func printLogin(a *cli.App, identity client.Identity) error {
	roles := strings.Join(identity.Roles, ", ")
	permissions := strings.Join(jsonapi.FormatPermissions(identity.Rights), ", ")

	text := identity.User
	if identity.Credential != "" {
		text += " via " + identity.Credential
	}
	if identity.Node != "" { // nodes do not reveal their name to unauthenticated clients
		text += ", connected to " + identity.Node
	}
	if !identity.TLS && identity.Credential != "socket" {
		text += " without TLS"
	}
	text += fmt.Sprintf("\nroles: %s\npermissions: %s", cli.OrDash(roles), cli.OrDash(permissions))
	if identity.Mode != client.AccessOn {
		text += fmt.Sprintf("\npermissions are not enforced (mode: %s): all clients have full access", identity.Mode)
	}

	headers := []string{"USER", "CREDENTIAL", "ROLES", "PERMISSIONS", "MODE"}
	cells := []any{
		identity.User,
		cli.OrDash(identity.Credential),
		cli.OrDash(strings.Join(identity.Roles, " ")),
		cli.FormatCell(permissions),
		identity.Mode,
	}
	return a.PrintRow(jsonapi.NewLogin(identity), headers, cells, text)
}
