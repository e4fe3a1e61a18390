package security

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/shell"
)

func newUser(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "user",
		Short: "Manage users and their roles",
		Long: "Users authenticate with a token ('kvctl user add NAME --token') or a client certificate issued in their name ('kvctl\n" +
			"cert create-client NAME'). They have the combined permissions of all their roles (see 'kvctl role'). Permissions are\n" +
			"enforced once you run 'kvctl auth on'.\n\n" +
			"To create the first administrator, connect to the Unix socket in a node's data directory:\n\n" +
			"  kvctl --endpoints unix:DATA_DIR/admin.sock user add root --role admin --token",
	}
	cli.AddCommands(cmd, newUserAdd(a), newUserList(a), newUserShow(a), newUserGrant(a), newUserRevoke(a),
		newUserSwitch(a, "disable", "Disable a user and abort their in-flight requests", true /* disabled */),
		newUserSwitch(a, "enable", "Re-enable a disabled user", false /* disabled */),
		newUserDelete(a))
	return cmd
}

func newUserAdd(a *cli.App) *cobra.Command {
	var roles, certificates []string
	var token tokenFlags
	var withToken bool
	cmd := &cobra.Command{
		Use:   "add NAME",
		Short: "Create a user",
		Long: "Create a user. With --token, also generate a token, which is shown only once.\n\n" +
			"The admin, operate, view and backup roles are built in; create others with 'kvctl role grant'. The special user\n" +
			"\"anonymous\" represents all unauthenticated clients.\n\n" +
			"If the name or a --certificate name belonged to a deleted user, only certificates issued after the deletion are valid.",
		Example: "  kvctl user add cart --role shop --token --expires 90d\n  kvctl user add apiserver --role k8s --certificate cn:kube-apiserver-etcd-client",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			change := client.UserChange{
				Name:            args[0],
				Create:          true,
				AddRoles:        roles,
				AddCertificates: certificates,
			}
			// --expires and --note imply --token.
			if withToken || token != (tokenFlags{}) {
				change.Token = new(token.toNewToken())
			}
			return changeUser(a, cmd, change, "user "+args[0]+" created")
		},
	}

	cmd.Flags().StringSliceVar(&roles, "role", nil, "`roles` to grant to the user")
	cmd.Flags().StringSliceVar(&certificates, "certificate", nil,
		"map these certificate `names` from external CAs to the user: cn:NAME, dns:HOST or a URI")
	cmd.Flags().BoolVar(&withToken, "token", false, "generate and print a token for the user")
	token.addFlags(cmd.Flags())
	return cmd
}

func changeUser(a *cli.App, cmd *cobra.Command, change client.UserChange, summary string) error {
	update := func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
		return c.Admin().UpdateUser(ctx, change)
	}
	return a.ChangeAccess(cmd, cli.AccessChange{User: change.Name}, summary, update)
}

func newUserGrant(a *cli.App) *cobra.Command {
	var certificates []string
	cmd := &cobra.Command{
		Use:     "grant NAME ROLE...",
		Short:   "Grant roles to a user",
		Example: "  kvctl user grant cart shop view",
		Args:    cli.UsageArgs(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 && len(certificates) == 0 {
				return cli.Usagef("specify the roles to grant: see 'kvctl role list'")
			}
			change := client.UserChange{Name: args[0], AddRoles: args[1:], AddCertificates: certificates}
			granted := strings.Join(append(args[1:], certificates...), ", ")
			return changeUser(a, cmd, change, args[0]+" now has "+granted)
		},
	}
	cmd.Flags().StringSliceVar(&certificates, "certificate", nil,
		"also map these certificate `names` from external CAs to the user")
	return cmd
}

func newUserRevoke(a *cli.App) *cobra.Command {
	var certificates []string
	var oldCertificates bool
	cmd := &cobra.Command{
		Use:   "revoke NAME ROLE...",
		Short: "Revoke roles from a user",
		Long: "Revoke roles from a user. The command returns once all reachable nodes have applied the change and aborted any\n" +
			"in-flight requests that are no longer permitted. It lists any unreachable nodes along with the shards they may still\n" +
			"be serving.",
		Example: "  kvctl user revoke cart shop\n  kvctl user revoke alice --old-certificates",
		Args:    cli.UsageArgs(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			revoked := append(slices.Clone(args[1:]), certificates...)
			if oldCertificates {
				revoked = append(revoked, "previously issued certificates")
			}
			if len(revoked) == 0 {
				return cli.Usagef("specify the roles to revoke: see `%s`", shell.Command("kvctl user show", args[0]))
			}

			change := client.UserChange{
				Name:                  args[0],
				RemoveRoles:           args[1:],
				RemoveCertificates:    certificates,
				RefuseOldCertificates: oldCertificates,
			}
			return changeUser(a, cmd, change, args[0]+" no longer has "+strings.Join(revoked, ", "))
		},
	}

	cmd.Flags().StringSliceVar(&certificates, "certificate", nil, "stop accepting these certificate `names` from external CAs")
	cmd.Flags().BoolVar(&oldCertificates, "old-certificates", false, "invalidate all certificates issued to the user so far")
	return cmd
}

// newUserSwitch returns the disable or enable command, depending on disabled.
func newUserSwitch(a *cli.App, verb, short string, disabled bool) *cobra.Command {
	return &cobra.Command{
		Use:   verb + " NAME",
		Short: short,
		Args:  cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return changeUser(a, cmd, client.UserChange{Name: args[0], Disabled: &disabled}, args[0]+" is "+verb+"d")
		},
	}
}

func newUserDelete(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "delete NAME",
		Short: "Delete a user and their tokens",
		Long: "Delete a user and their tokens. A new user with the same name inherits neither the old leases nor the old\n" +
			"certificates.",
		Args: cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.ChangeAccess(cmd, cli.AccessChange{User: args[0]}, "user "+args[0]+" deleted",
				func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
					return c.Admin().DeleteUser(ctx, args[0])
				})
		},
	}
}

func newUserList(a *cli.App) *cobra.Command {
	return newAccessList(a, "list", "List all users", func(access client.Access) error {
		if a.Output == cli.OutputJSON {
			out := make([]jsonapi.User, len(access.Users))
			for i, u := range access.Users {
				out[i] = jsonapi.NewUser(u, access.Tokens)
			}
			return a.PrintJSON(struct {
				Users []jsonapi.User `json:"users"`
			}{out})
		}

		if len(access.Users) == 0 {
			_, err := fmt.Fprintln(a.Stdout, "no users found: create one with 'kvctl user add'")
			return err
		}
		t := a.NewTable("USER", "ROLES", "TOKENS", "STATE")
		for _, u := range access.Users {
			roles := cli.OrDash(strings.Join(u.Roles, " "))
			tokens := jsonapi.TokensOf(access.Tokens, u.Name)
			t.AddRow(u.Name, roles, len(tokens), cli.State(userState(u)))
		}
		return t.Flush()
	})
}

func userState(u client.User) string {
	if u.Disabled {
		return "disabled"
	}
	return "enabled"
}

func newUserShow(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show NAME",
		Short: "Show a user's roles, permissions and tokens",
		Args:  cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return withAccess(a, cmd, func(access client.Access) error {
				i := slices.IndexFunc(access.Users, func(u client.User) bool { return u.Name == args[0] })
				if i < 0 {
					return errNoUser
				}
				return printUser(a, access.Users[i], access)
			})
		},
	}
}

func printUser(a *cli.App, user client.User, access client.Access) error {
	var permissions []string
	for _, r := range access.Roles {
		if slices.Contains(user.Roles, r.Name) {
			permissions = append(permissions, jsonapi.FormatPermissions(r.Rights)...)
		}
	}
	for _, name := range user.Roles {
		// Each built-in role grants the cluster-wide permission of the same name.
		permission := client.Permission{Kind: name}
		if permission.Known() && !permission.OnKeys() {
			permissions = append(permissions, name)
		}
	}

	permissionList := strings.Join(permissions, ", ")
	text := fmt.Sprintf("user: %s (%s)\nroles: %s\npermissions: %s",
		user.Name, userState(user), cli.OrDash(strings.Join(user.Roles, ", ")), cli.OrDash(permissionList))
	if len(user.Certificates) > 0 {
		text += "\ncertificates: " + strings.Join(user.Certificates, ", ")
	}
	if !user.CertificatesSince.IsZero() {
		text += "\nrejected: certificates issued before " + dateText(user.CertificatesSince)
	}
	for _, t := range jsonapi.TokensOf(access.Tokens, user.Name) {
		text += "\ntoken: " + tokenText(t)
	}

	result := struct {
		jsonapi.User
		Rights []string `json:"rights"`
	}{
		User:   jsonapi.NewUser(user, access.Tokens),
		Rights: append([]string{}, permissions...),
	}
	cells := []any{user.Name, cli.OrDash(strings.Join(user.Roles, " ")), cli.FormatCell(permissionList), userState(user)}
	return a.PrintRow(result, []string{"USER", "ROLES", "PERMISSIONS", "STATE"}, cells, text)
}
