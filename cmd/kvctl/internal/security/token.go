package security

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/secure"
)

func tokenText(t client.UserToken) string {
	text := t.ID + ", created " + dateText(t.Created)
	if !t.Ends.IsZero() {
		text += ", valid until " + dateText(t.Ends)
	}
	if t.Note != "" {
		text += ": " + cli.KeyField(t.Note)
	}
	return text
}

func newToken(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "token",
		Short: "Manage authentication tokens",
		Long: "Users authenticate with a token, which kvctl reads from --token-file or KVCTL_TOKEN. Tokens are randomly generated\n" +
			"and shown only once, because the cluster stores only their hashes. To rotate a token, add a new one, switch clients\n" +
			"over to it, and revoke the old one.",
	}
	cli.AddCommands(cmd, newTokenAdd(a), newTokenGenerate(a), newTokenList(a), newTokenRevoke(a))
	return cmd
}

func newTokenAdd(a *cli.App) *cobra.Command {
	var token tokenFlags
	cmd := &cobra.Command{
		Use:     "add USER",
		Aliases: []string{"create"},
		Short:   "Create a token for a user",
		Example: "  kvctl token add cart --expires 90d --note \"billing job\"",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.ChangeAccess(cmd, cli.AccessChange{User: args[0]}, "token for "+args[0]+" created",
				func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
					return c.Admin().CreateToken(ctx, args[0], token.toNewToken())
				})
		},
	}
	token.addFlags(cmd.Flags())
	return cmd
}

func newTokenGenerate(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "generate",
		Short:   "Generate a token offline, for 'kvd start --initial-users'",
		Example: "  kvctl token generate > admin.token",
		Args:    cli.UsageArgs(cobra.NoArgs),
		RunE: func(*cobra.Command, []string) error {
			token := secure.NewToken()
			a.WarnIfTokenExposed()
			return a.PrintRow(cli.AccessChange{Token: token}, []string{"TOKEN"}, []any{token}, token)
		},
	}
}

func newTokenList(a *cli.App) *cobra.Command {
	return newAccessList(a, "list", "List tokens (secrets are not shown)", func(access client.Access) error {
		if a.Output == cli.OutputJSON {
			return a.PrintJSON(struct {
				Tokens []jsonapi.Token `json:"tokens"`
			}{jsonapi.NewTokens(access.Tokens)})
		}
		if len(access.Tokens) == 0 {
			_, err := fmt.Fprintln(a.Stdout, "no tokens found: create one with 'kvctl token add'")
			return err
		}

		t := a.NewTable("TOKEN", "USER", "CREATED", "EXPIRES", "NOTE")
		for _, token := range access.Tokens {
			t.AddRow(token.ID, token.User, dateText(token.Created), dateText(token.Ends), cli.FormatCell(token.Note))
		}
		return t.Flush()
	})
}

// A token consists of tokenPrefix, an ID of tokenIDSize characters, and a secret.
const (
	tokenPrefix = "kvd_"
	tokenIDSize = 10
)

func newTokenRevoke(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "revoke ID...",
		Short: "Revoke tokens and close their sessions",
		Long: "Revoke tokens by ID (see 'kvctl token list') or by their full value. The command returns once all reachable nodes\n" +
			"have applied the change, and lists any unreachable nodes along with the shards they may still be serving.",
		Args: cli.UsageArgs(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			// Reduce full tokens to their IDs, so that their secrets are neither sent nor printed.
			for i, arg := range args {
				if body, isFullToken := strings.CutPrefix(arg, tokenPrefix); isFullToken && len(body) > tokenIDSize {
					args[i] = body[:tokenIDSize]
				}
			}

			for _, id := range args {
				revoke := func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
					return c.Admin().RevokeToken(ctx, id)
				}
				if err := a.ChangeAccess(cmd, cli.AccessChange{Revoked: id}, "token "+id+" revoked", revoke); err != nil {
					return err
				}
			}
			return nil
		},
	}
}
