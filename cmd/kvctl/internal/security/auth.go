package security

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newAuth(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "auth",
		Short: "Enable or disable authentication",
		Long: "Authentication and role-based access control (RBAC) have three modes:\n\n" +
			"  off      any client that can reach a node has full access\n" +
			"  observe  like off, but nodes count the requests that would be denied\n" +
			"  on       clients have only the permissions granted by their roles\n\n" +
			"To enable authentication, create users and roles and distribute credentials to all clients. Then run 'kvctl auth\n" +
			"observe', check 'kvctl auth status' for clients that would be denied, and run 'kvctl auth on'.",
	}

	cli.AddCommands(cmd, newAuthStatus(a),
		newAuthMode(a, client.AccessObserve, "authentication is in observe mode", "Check permissions without enforcing them",
			"Check permissions on every request without enforcing them. Run 'kvctl auth status' to see which users would be denied."),
		newAuthMode(a, client.AccessOn, "authentication is enabled", "Enable authentication and enforce permissions",
			"Enable authentication and enforce permissions. To prevent a lockout, you must run this command as an administrator\n"+
				"authenticated by token or certificate, not over the Unix socket. It first reports any requests from the last hour\n"+
				"that would have been denied.", "enable"),
		newAuthMode(a, client.AccessOff, "authentication is disabled", "Disable authentication",
			"Disable authentication, giving all clients full access. Users, roles and tokens are kept, so you can re-enable it later.", "disable"),
		newAuthReadOnly(a))
	return cmd
}

func newAuthReadOnly(a *cli.App) *cobra.Command {
	var demote bool
	cmd := &cobra.Command{
		Use:   "read-only on|off",
		Short: "Make the cluster read-only for non-administrators",
		Long: "Turn read-only mode on or off, for example during maintenance. In read-only mode, only administrators can write or\n" +
			"acquire locks; reads and lease renewals are not affected. The command returns once other users' in-flight writes\n" +
			"have completed. Unless authentication is enabled, all clients except mirrors are denied writes and changes to leases.",
		Example:   "  kvctl auth read-only on",
		Args:      cli.UsageArgs(cobra.MatchAll(cobra.ExactArgs(1), cobra.OnlyValidArgs)),
		ValidArgs: []string{"on", "off"},
		RunE: func(cmd *cobra.Command, args []string) error {
			readOnly := args[0] == "on"
			summary := "read-only mode is disabled"
			switch {
			case demote && !readOnly:
				return cli.Usagef("--demote requires 'on': 'off' alone makes a demoted cluster writable")
			case demote:
				summary = "only a mirror can write"
			case readOnly:
				summary = "read-only mode is enabled"
			}

			change := cli.AccessChange{ReadOnly: &readOnly}
			return a.ChangeAccess(cmd, change, summary, func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
				if demote {
					return c.Admin().Demote(ctx)
				}
				return c.Admin().SetReadOnly(ctx, readOnly)
			})
		},
	}

	cmd.Flags().BoolVar(&demote, "demote", false,
		"deny writes by administrators too, except for a mirror; use this on a former source after a failover")
	return cmd
}

func newAuthStatus(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show the authentication mode and requests denied in the last hour",
		Args:  cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				identity, err := c.Admin().WhoAmI(ctx)
				if err != nil {
					return err
				}
				callers, err := c.Admin().NoncompliantClients(ctx)
				if err != nil {
					return err
				}
				if err := printAuth(a, identity, callers); err != nil || identity.Mode == client.AccessOff {
					return err
				}
				return checkAllListed(callers)
			})
		},
	}
}

func printAuth(a *cli.App, identity client.Identity, callers client.Callers) error {
	mode := identity.Mode
	denied := filterCallers(callers.All, isRejected)
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(struct {
			Mode     string           `json:"mode"`
			ReadOnly bool             `json:"read_only"`
			Refused  []jsonapi.Caller `json:"refused"`
			Since    *string          `json:"since"`  // start of the period that all nodes cover, at most an hour ago
			Silent   []string         `json:"silent"` // unreachable nodes
		}{
			Mode:     string(mode),
			ReadOnly: identity.ReadOnly,
			Refused:  jsonapi.NewCallers(denied),
			Since:    jsonapi.TimeOrNil(callers.Since),
			Silent:   append([]string{}, callers.Silent...),
		})
	}

	noteSocketScope(a)
	if a.Output == cli.OutputTable {
		return printRejected(a, denied)
	}

	verb := "were"
	switch mode {
	case client.AccessOff:
		fmt.Fprintln(a.Stdout, "authentication is disabled: all clients have full access")
	case client.AccessObserve:
		verb = "would have been"
		fmt.Fprintln(a.Stdout, "authentication is in observe mode: all clients have full access, and nodes count the requests that would be denied")
	default:
		fmt.Fprintln(a.Stdout, "authentication is enabled")
	}

	switch {
	case identity.Standby:
		fmt.Fprintln(a.Stdout, "the cluster is a read-only standby: only a mirror can write")
	case identity.Demoted, identity.ReadOnly && mode != client.AccessOn:
		fmt.Fprintln(a.Stdout, "the cluster is read-only: only a mirror can write")
	case identity.ReadOnly:
		fmt.Fprintln(a.Stdout, "the cluster is read-only: only administrators can write")
	}
	if mode == client.AccessOff {
		return nil
	}

	if len(denied) == 0 {
		_, err := fmt.Fprintf(a.Stdout, "no requests %s denied %s\n", verb, callerPeriod(callers.Since))
		return err
	}
	fmt.Fprintf(a.Stdout, "these requests %s denied %s:\n", verb, callerPeriod(callers.Since))
	return printRejected(a, denied)
}

// newAuthMode returns the command that switches to mode and prints summary on success.
func newAuthMode(a *cli.App, mode client.AccessMode, summary, short, long string, aliases ...string) *cobra.Command {
	return &cobra.Command{
		Use:     string(mode),
		Aliases: aliases,
		Short:   short,
		Long:    long,
		Args:    cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			change := cli.AccessChange{Rights: string(mode)}
			return a.ChangeAccess(cmd, change, summary, func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
				if mode == client.AccessOn && !a.UsesSocket() { // 'auth on' is rejected over the socket
					printWouldBeRejected(ctx, a, c)
				}
				return c.Admin().SetAccessMode(ctx, mode)
			})
		},
	}
}

// printWouldBeRejected prints the requests that would have been denied with authentication enabled.
func printWouldBeRejected(ctx context.Context, a *cli.App, c *client.Client) {
	callers, err := c.Admin().NoncompliantClients(ctx)
	if err != nil {
		return // SetAccessMode reports the same error
	}
	for _, caller := range filterCallers(callers.All, isRejected) {
		fmt.Fprintf(a.Stderr, "kvctl: in the last hour, %d requests by %s from %s would have been denied, such as %s\n",
			caller.Refused, caller.User, caller.Addr, cli.OneLine(caller.Example))
	}
}
