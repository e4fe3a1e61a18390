package security

import (
	"context"
	"errors"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// tokenFlags are the flags of commands that create a token.
type tokenFlags struct {
	expires expiresFlag
	note    string
}

func (f *tokenFlags) addFlags(flags *pflag.FlagSet) {
	flags.Var(&f.expires, "expires", "token lifetime, such as 90d or 12h (default: valid until revoked)")
	flags.StringVar(&f.note, "note", "", "descriptive `text` shown in token listings, such as the token's purpose")
}

func (f *tokenFlags) toNewToken() client.NewToken {
	t := client.NewToken{Note: f.note}
	if f.expires.DurationFlag > 0 {
		t.Ends = time.Now().Add(time.Duration(f.expires.DurationFlag))
	}
	return t
}

// expiresFlag is a cli.DurationFlag that rejects 0, which would create a token that never expires.
type expiresFlag struct{ cli.DurationFlag }

// Set implements pflag.Value.
func (f *expiresFlag) Set(text string) error {
	if err := f.DurationFlag.Set(text); err != nil {
		return err
	}
	if f.DurationFlag == 0 {
		return errors.New("must be a duration such as 90d or 12h")
	}
	return nil
}

// dateText formats a time for tables. The zero time is "-".
func dateText(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return t.UTC().Format("2006-01-02 15:04")
}

// withAccess runs do with all users, roles and tokens of the cluster.
func withAccess(a *cli.App, cmd *cobra.Command, do func(client.Access) error) error {
	return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
		access, err := c.Admin().AccessControl(ctx)
		if err != nil {
			return err
		}
		return do(access)
	})
}

// newAccessList returns a command without arguments that runs show with all users, roles and tokens.
func newAccessList(a *cli.App, use, short string, show func(client.Access) error) *cobra.Command {
	return &cobra.Command{
		Use:   use,
		Short: short,
		Args:  cli.UsageArgs(cobra.NoArgs),
		RunE:  func(cmd *cobra.Command, _ []string) error { return withAccess(a, cmd, show) },
	}
}
