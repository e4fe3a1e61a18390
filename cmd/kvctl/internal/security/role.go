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
)

func newRole(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "role",
		Short: "Manage roles and permissions",
		Long:  "A role is a named set of permissions. Users have the combined permissions of all their roles; there are no deny rules.\n\n" + permissionsHelp,
	}
	cli.AddCommands(cmd, newRoleChange(a, "grant", "Grant permissions to a role, creating it if needed"),
		newRoleChange(a, "revoke", "Revoke permissions from a role"),
		newRoleList(a), newRoleShow(a), newRoleDelete(a))
	return cmd
}

// newRoleChange returns the grant or revoke command, depending on verb.
func newRoleChange(a *cli.App, verb, short string) *cobra.Command {
	var users []string
	var subtree, rawPrefixes bool
	cmd := &cobra.Command{
		Use:   verb + " NAME PERMISSIONS...",
		Short: short,
		Long:  short + ".\n\n" + permissionsHelp,
		Example: strings.ReplaceAll("  kvctl role VERB shop read,write shop/ lock shop/\n  kvctl role VERB shop queue orders\n"+
			"  kvctl role VERB app read,write '{zookeeper/default}n/app'", "VERB", verb),
		Args: cli.UsageArgs(cobra.MinimumNArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			permissions, err := parsePermissions(args[1:])
			if err != nil {
				return err
			}
			// A revocation stays as it is, so that the cluster also removes a plain prefix that an earlier release has granted.
			if verb == "grant" || subtree {
				permissions, err = expandSubtrees(permissions, subtree)
				if err != nil {
					return err
				}
			}

			change := client.RoleChange{Name: args[0], Grant: permissions, RawPrefixes: rawPrefixes}
			effect := " allows "
			if verb == "revoke" {
				change = client.RoleChange{Name: args[0], Revoke: permissions}
				effect = " no longer allows "
			}
			summary := args[0] + effect + strings.Join(jsonapi.FormatPermissions(permissions), ", ")

			return a.ChangeAccess(cmd, cli.AccessChange{Role: args[0]}, summary,
				func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
					changed, err := c.Admin().UpdateRole(ctx, change)
					if err != nil {
						return changed, err
					}

					for _, user := range users {
						notes := changed.Notes
						changed, err = c.Admin().UpdateUser(ctx, client.UserChange{Name: user, AddRoles: args[:1]})
						changed.Notes = append(notes, changed.Notes...)
						if err != nil {
							return changed, fmt.Errorf("%w: %w", errRoleOnly, err)
						}
					}
					return changed, nil
				})
		},
	}

	cmd.Flags().BoolVar(&subtree, "subtree", false, "fail unless each P is the key of a ZooKeeper znode")
	if verb == "grant" {
		cmd.Flags().StringArrayVar(&users, "user", nil, "also grant the role to user `NAME`")
		cmd.Flags().BoolVar(&rawPrefixes, "raw-prefix", false, "allow prefixes that are empty, or end in a letter, a digit or *")
	}
	return cmd
}

func newRoleDelete(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "delete NAME",
		Short: "Delete a role and revoke it from all users",
		Args:  cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.ChangeAccess(cmd, cli.AccessChange{Role: args[0]}, "role "+args[0]+" deleted",
				func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
					return c.Admin().DeleteRole(ctx, args[0])
				})
		},
	}
}

func newRoleList(a *cli.App) *cobra.Command {
	return newAccessList(a, "list", "List all roles", func(access client.Access) error {
		var out []jsonapi.Role
		for _, r := range jsonapi.AllRoles(access) {
			out = append(out, jsonapi.NewRole(r, access.Users))
		}
		if a.Output == cli.OutputJSON {
			return a.PrintJSON(struct {
				Roles []jsonapi.Role `json:"roles"`
			}{out})
		}

		t := a.NewTable("ROLE", "PERMISSIONS", "USERS")
		for _, r := range out {
			t.AddRow(r.Role, cli.FormatCell(strings.Join(r.Rights, ", ")), len(r.Users))
		}
		return t.Flush()
	})
}

func newRoleShow(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show NAME",
		Short: "Show a role's permissions and users",
		Args:  cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return withAccess(a, cmd, func(access client.Access) error {
				roles := jsonapi.AllRoles(access)
				i := slices.IndexFunc(roles, func(r client.Role) bool { return r.Name == args[0] })
				if i < 0 {
					return errNoRole
				}

				r := jsonapi.NewRole(roles[i], access.Users)
				cells := []any{r.Role, strings.Join(r.Rights, ", "), cli.OrDash(strings.Join(r.Users, " "))}
				text := fmt.Sprintf("%s\nusers: %s", strings.Join(r.Rights, "\n"), cli.OrDash(strings.Join(r.Users, ", ")))
				return a.PrintRow(r, []string{"ROLE", "PERMISSIONS", "USERS"}, cells, text)
			})
		},
	}
}
