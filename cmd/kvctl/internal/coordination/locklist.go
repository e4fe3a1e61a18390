package coordination

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/shell"
)

// errLockFree sets the exit status of "lock show" after an empty result has been printed.
var errLockFree = errors.New("the lock has no holders or waiters")

func newLockList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List held locks and their holders",
		Args:  rejectLockArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.LongTimeout, func(ctx context.Context, c *client.Client) error {
				locks, err := c.Locks(ctx)
				if err != nil {
					return err
				}
				if len(locks) == 0 && a.Output != cli.OutputJSON {
					_, err := fmt.Fprintln(a.Stdout, "no lock is held")
					return err
				}
				err = printLocks(a, jsonapi.NewLocks(locks, jsonapi.AllFields), locks)
				for _, l := range locks {
					err = errors.Join(err, noteTruncation(a, l, l.Holding))
				}
				return err
			})
		},
	}
}

// rejectLockArgs rejects any arguments, and explains how to acquire a lock whose name collides with the subcommand.
func rejectLockArgs(cmd *cobra.Command, args []string) error {
	if len(args) > 0 {
		return cli.Usagef("accepts no arguments (to hold a lock with this name, use %s -- COMMAND)",
			"kvctl lock --name "+shell.Quote(cmd.Name()))
	}
	return nil
}

func newLockShow(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:               "show NAME",
		Short:             "Show a lock's holders and waiters",
		Long:              "Show a lock's holders and waiters in queue order (up to 1,000). Exits with status 4 if there are none.",
		Args:              cli.UsageArgs(cobra.ExactArgs(1)),
		ValidArgsFunction: completeLocks(a),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				state, err := c.LockState(ctx, args[0])
				if err != nil {
					return err
				}

				state.Name = args[0]
				if len(state.Queue) > 0 || a.Output == cli.OutputJSON {
					if err := printLocks(a, jsonapi.NewLock(&state, jsonapi.AllFields), []client.LockState{state}); err != nil {
						return err
					}
				}
				if len(state.Queue) == 0 {
					return errLockFree
				}
				return noteTruncation(a, state, state.Holding+state.Waiting)
			})
		},
	}
}

// noteTruncation says so if fewer tickets of a lock were printed than it has.
func noteTruncation(a *cli.App, state client.LockState, tickets int) error {
	if len(state.Queue) >= tickets {
		return nil
	}
	err := a.Stdout.Flush()
	fmt.Fprintf(a.Stderr, "kvctl: output truncated to %d of the %d tickets of lock %s\n", len(state.Queue), tickets, cli.KeyField(state.Name))
	return err
}

// printLocks prints a table of the locks, or asJSON with -o json.
func printLocks(a *cli.App, asJSON any, locks []client.LockState) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(asJSON)
	}

	t := a.NewTable("LOCK", "TOKEN", "STATE", "OWNER", "LEASE", "VALUE")
	for _, l := range locks {
		for _, h := range l.Queue {
			state := "waits"
			if h.Granted {
				state = "holds"
			}
			if h.Shared {
				state += " (shared)"
			}
			t.AddRow(cli.FormatCell(l.Name), h.Token, state, cli.FormatCell(h.Owner),
				jsonapi.LeaseID(h.Lease), cli.FormatCell(string(h.Value)))
		}
	}
	return t.Flush()
}

func newLockRelease(a *cli.App) *cobra.Command {
	tokenFlag := ""
	force := false
	cmd := &cobra.Command{
		Use:   "release NAME --token T | --force",
		Short: "Release a lock, optionally by force",
		Long: "Release the lock held with --token, or cancel the pending request with that token.\n\n" +
			"With --force, evict the holder identified by --token, or all holders if no token is given. Their fenced writes are\n" +
			"then rejected, and the nodes log who released the lock.\n\n" +
			"Exits with status 3 if the lock is not held or the token does not match.",
		Example:           "  kvctl lock release nightly --force",
		Args:              cli.UsageArgs(cobra.ExactArgs(1)),
		ValidArgsFunction: completeLocks(a),
		RunE: func(cmd *cobra.Command, args []string) error {
			var token uint64
			if cmd.Flags().Changed("token") {
				var err error
				token, err = cli.ParseFencingToken(tokenFlag)
				if err != nil {
					return err
				}
			} else if !force {
				return cli.Usagef("specify the holder's --token (see 'kvctl lock show'), or use --force")
			}

			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) (err error) {
				released := 1
				if force {
					released, err = c.ForceReleaseLock(ctx, args[0], token)
				} else {
					err = c.ReleaseLock(ctx, args[0], token)
				}
				if err != nil {
					return err
				}

				text := fmt.Sprintf("released %d", released)
				return a.PrintRow(jsonapi.ReleaseResponse{Released: released}, []string{"RELEASED"}, []any{released}, text)
			})
		},
	}

	cmd.Flags().StringVar(&tokenFlag, "token", "", "the holder's fencing `token`")
	cmd.Flags().BoolVar(&force, "force", false, "release the lock even if another client holds it")
	return cmd
}

// completeLocks returns a shell completion function that offers lock names for the first argument.
func completeLocks(a *cli.App) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, start string) ([]cobra.Completion, cobra.ShellCompDirective) {
		if len(args) > 0 {
			return nil, cobra.ShellCompDirectiveDefault
		}
		return a.CompleteNames(cmd, start, func(ctx context.Context, c *client.Client) (names []string, err error) {
			locks, err := c.Locks(ctx)
			for _, l := range locks {
				names = append(names, l.Name)
			}
			return names, err
		})
	}
}
