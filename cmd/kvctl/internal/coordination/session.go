package coordination

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// withSession runs do with a session, and then releases the locks that the session still holds.
func withSession(a *cli.App, cmd *cobra.Command, ttl time.Duration, do func(context.Context, *concurrency.Session) error) error {
	return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
		return inSession(ctx, a, c, ttl, func(s *concurrency.Session) error { return do(ctx, s) })
	})
}

// inSession is withSession for an existing client.
func inSession(ctx context.Context, a *cli.App, c *client.Client, ttl time.Duration, do func(*concurrency.Session) error) error {
	session, err := concurrency.NewSession(c, concurrency.TTL(ttl))
	if err != nil {
		return err
	}
	err = do(session)

	// Release the locks even if ctx was canceled by an interrupt.
	closeCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cli.DefaultTimeout)
	defer cancel()
	if closeErr := session.Close(closeCtx); closeErr != nil {
		fmt.Fprintf(a.Stderr, "kvctl: failed to release locks; they will expire within %v: %s\n", ttl, cli.OneLine(closeErr.Error()))
	}
	return err
}

// addTTLFlag adds --ttl, the time after which the locks of a session expire if kvctl is killed.
func addTTLFlag(cmd *cobra.Command, ttl *time.Duration) {
	cli.DurationVar(cmd.Flags(), ttl, "ttl", concurrency.DefaultTTL,
		"how long until the lock expires if kvctl is killed, suspended or disconnected (minimum 1s)")
}
