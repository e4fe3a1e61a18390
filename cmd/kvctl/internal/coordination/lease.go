package coordination

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/duration"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/notify"
)

func newLease(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "lease grant|keep-alive|ttl|list|revoke",
		Short: "Manage leases",
		Long: "A lease expires unless it is renewed within its TTL. When a lease expires or is revoked, all keys attached to it\n" +
			"(see 'kvctl put --lease') are deleted and its locks are released.",
		Example: "  LEASE=$(kvctl lease grant 30s)\n  kvctl put 'services/{web}/1' 10.0.0.7:80 --lease $LEASE\n  kvctl lease keep-alive $LEASE",
	}
	cli.AddCommands(cmd, newLeaseGrant(a), newLeaseKeepAlive(a), newLeaseTTL(a), newLeaseList(a), newLeaseRevoke(a))
	return cmd
}

func newLeaseGrant(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "grant TTL",
		Short:   "Grant a lease and print its ID",
		Long:    "Grant a lease and print its ID. TTL is a duration such as 30s, or a number of seconds.",
		Example: "  kvctl lease grant 30s\n  kvctl lease grant 24h -o json",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			ttl, err := duration.Parse(args[0])
			if err != nil {
				return cli.Usagef("invalid TTL %q: %w", args[0], err)
			}
			if err := cli.CheckTTL(ttl); err != nil {
				return err
			}

			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				id, err := c.Grant(ctx, ttl)
				if err != nil {
					return err
				}
				idText := jsonapi.LeaseID(id)
				return a.PrintRow(jsonapi.NewLease(id, ttl), []string{"LEASE", "TTL"}, []any{idText, ttl}, idText)
			})
		},
	}
}

// leaseCommand sets up cmd to parse its only argument as a lease ID and pass it to run.
func leaseCommand(cmd cobra.Command, run func(cmd *cobra.Command, id uint64) error) *cobra.Command {
	cmd.Args = cli.UsageArgs(cobra.ExactArgs(1))
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		id, err := jsonapi.ParseLease(args[0])
		if err != nil {
			return &cli.UsageError{Err: err}
		}
		return run(cmd, id)
	}
	return &cmd
}

func newLeaseRevoke(a *cli.App) *cobra.Command {
	return leaseCommand(cobra.Command{
		Use:   "revoke ID",
		Short: "Revoke a lease and delete its keys",
	}, func(cmd *cobra.Command, id uint64) error {
		return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
			if err := c.Revoke(ctx, id); err != nil {
				return err
			}
			idText := jsonapi.LeaseID(id)
			return a.PrintRow(jsonapi.RevokeResponse{Lease: idText}, []string{"REVOKED"}, []any{idText}, "revoked "+idText)
		})
	})
}

func newLeaseKeepAlive(a *cli.App) *cobra.Command {
	once := false
	cmd := leaseCommand(cobra.Command{
		Use:   "keep-alive ID",
		Short: "Keep a lease alive until interrupted",
		Long: "Renew a lease three times per TTL until interrupted, printing the TTL after each renewal. Exits with status 4 if the\n" +
			"lease has expired or been revoked.",
	}, func(cmd *cobra.Command, id uint64) error {
		a.RunsUntilInterrupted = !once
		if a.Output == cli.OutputTable && !once {
			return cli.Usagef("keep-alive does not support table output: use -o text or json")
		}
		return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
			ttl, err := renewLease(ctx, a, c, id)
			if err != nil || once {
				return err
			}
			return keepAlive(ctx, a, c, id, ttl)
		})
	})

	cmd.Flags().BoolVar(&once, "once", false, "renew the lease once and exit")
	return cmd
}

// renewLease renews a lease once, and prints its TTL.
func renewLease(ctx context.Context, a *cli.App, c *client.Client, id uint64) (time.Duration, error) {
	ttl, err := c.KeepAlive(ctx, id)
	if err != nil {
		return 0, err
	}
	err = a.PrintRow(jsonapi.NewLease(id, ttl), []string{"LEASE", "TTL"}, []any{jsonapi.LeaseID(id), ttl}, ttl.String())
	return ttl, errors.Join(err, a.Stdout.Flush())
}

// keepAlive renews a lease until ctx is done or the lease is gone. It keeps trying while the cluster is unreachable,
// because time without a leader does not count against the TTL.
func keepAlive(ctx context.Context, a *cli.App, c *client.Client, id uint64, ttl time.Duration) error {
	const renewalsPerTTL = 3
	interval := ttl / renewalsPerTTL

	delay := interval
	for notify.Pause(ctx, delay) == nil {
		_, err := renewLease(ctx, a, c, id)
		delay = interval
		switch {
		case ctx.Err() != nil:
			return nil //nolint:nilerr // an interrupt is the normal end
		case cli.IsAnyError(err, client.ErrUnavailable, client.ErrOverloaded, context.DeadlineExceeded):
			fmt.Fprintf(a.Stderr, "kvctl: %s - retrying\n", cli.OneLine(err.Error()))
			delay = 0 // the failed request already served as the backoff
		case err != nil:
			return err
		}
	}
	return nil
}

func newLeaseTTL(a *cli.App) *cobra.Command {
	return leaseCommand(cobra.Command{
		Use:   "ttl ID",
		Short: "Show a lease's remaining TTL, keys and locks",
		Long: "Show a lease's remaining TTL, its attached keys (up to 10,000 per shard), and the locks it holds or is waiting for.\n" +
			"Names are quoted as in 'kvctl range'. Exits with status 4 if the lease has expired or been revoked.",
	}, func(cmd *cobra.Command, id uint64) error {
		return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
			l, err := c.LeaseState(ctx, id)
			if err != nil {
				return err
			}
			return printLease(a, &l)
		})
	})
}

func printLease(a *cli.App, l *client.LeaseInfo) error {
	keys := jsonapi.PrintableNames(l.Keys)
	locks := jsonapi.PrintableNames(l.Locks)

	var text strings.Builder
	fmt.Fprintf(&text, "%v left of %v", l.Left, l.TTL)
	for _, key := range keys {
		fmt.Fprintf(&text, "\nkey\t%s", cli.KeyField(key))
	}
	for _, name := range locks {
		fmt.Fprintf(&text, "\nlock\t%s", cli.KeyField(name))
	}

	details := jsonapi.LeaseDetails{LeaseState: jsonapi.NewLeaseState(l), Keys: keys, Locks: locks, More: l.MoreKeys}
	keysCell := cli.FormatCell(strings.Join(keys, " "))
	locksCell := cli.FormatCell(strings.Join(locks, " "))
	cells := []any{jsonapi.LeaseID(l.ID), l.TTL, l.Left, keysCell, locksCell}
	err := a.PrintRow(details, []string{"LEASE", "TTL", "LEFT", "KEYS", "LOCKS"}, cells, text.String())
	if l.MoreKeys {
		err = errors.Join(err, a.Stdout.Flush())
		fmt.Fprintf(a.Stderr, "kvctl: output truncated to %d keys: the lease has more\n", len(keys))
	}
	return err
}
