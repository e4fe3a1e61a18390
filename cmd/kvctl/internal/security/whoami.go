package security

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

func newWhoAmI(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "whoami",
		Short: "Show the current user and their permissions",
		Args:  cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				me, err := c.Admin().WhoAmI(ctx)
				if err != nil {
					return err
				}
				return printLogin(a, me)
			})
		},
	}
}

func printLogin(a *cli.App, me client.Identity) error {
	rights := view.FormatPermissions(me.Rights)
	text := me.User
	if me.Credential != "" {
		text += " via " + me.Credential
	}
	if me.Node != "" { // nodes do not reveal their name before the login
		text += ", connected to " + me.Node
	}
	if !me.TLS && me.Credential != "socket" {
		text += " without TLS"
	}
	text += fmt.Sprintf("\nroles: %s\npermissions: %s", cli.OrDash(strings.Join(me.Roles, ", ")), cli.OrDash(strings.Join(rights, ", ")))
	if me.Mode != client.AccessOn {
		text += fmt.Sprintf("\npermissions are not enforced (mode: %s): all clients have full access", me.Mode)
	}
	return a.PrintRow(view.NewLogin(me),
		[]string{"USER", "CREDENTIAL", "ROLES", "PERMISSIONS", "MODE"},
		[]any{me.User, cli.OrDash(me.Credential), cli.OrDash(strings.Join(me.Roles, " ")), cli.FormatCell(strings.Join(rights, ", ")), me.Mode}, text)
}
