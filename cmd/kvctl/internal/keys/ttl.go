package keys

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/duration"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newTTL(a *cli.App) *cobra.Command {
	var remove bool
	var ifRevision uint64
	cmd := &cobra.Command{
		Use:   "ttl KEY [DURATION]",
		Short: "Show, set or remove the TTL of a key",
		Long: "Print the time until a key expires, or \"none\" if it is permanent.\n\n" +
			"With DURATION, make the key expire after that time instead. With --remove, make it permanent. Both keep the key's\n" +
			"value, detach it from any lease, and print its new revision. Exits with status 4 if the key does not exist.",
		Example:           "  kvctl ttl session/17\n  kvctl ttl session/17 30m\n  kvctl ttl session/17 --remove",
		Args:              cli.UsageArgs(cobra.RangeArgs(1, 2)),
		ValidArgsFunction: a.CompleteKeys,
		RunE: func(cmd *cobra.Command, args []string) error {
			var opts []client.PutOption
			if cmd.Flags().Changed("if-revision") {
				opts = append(opts, client.IfRevision(ifRevision))
			}

			hasDuration := len(args) == 2
			switch {
			case remove && hasDuration:
				return cli.Usagef("DURATION and --remove are mutually exclusive")
			case remove:
				return changeTTL(a, cmd, args[0], 0 /* ttl */, opts)
			case !hasDuration && len(opts) > 0:
				return cli.Usagef("--if-revision requires DURATION or --remove")
			case !hasDuration:
				return showTTL(a, cmd, args[0])
			}

			ttl, err := duration.Parse(args[1])
			if err != nil {
				err = cli.Usagef("invalid DURATION %q: %v", args[1], err)
			}
			if err := cmp.Or(err, cli.CheckTTL(ttl)); err != nil {
				return err
			}
			return changeTTL(a, cmd, args[0], ttl, opts)
		},
	}

	cmd.Flags().BoolVar(&remove, "remove", false, "make the key permanent")
	cmd.Flags().Uint64Var(&ifRevision, "if-revision", 0, "compare-and-swap: change the TTL only if the key's mod revision is `R`")
	return cmd
}

// changeTTL sets the TTL of a key, or removes it if ttl is 0.
func changeTTL(a *cli.App, cmd *cobra.Command, key string, ttl time.Duration, opts []client.PutOption) error {
	return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) (err error) {
		var res client.PutResult
		if ttl == 0 {
			res, err = c.RemoveTTL(ctx, key, opts...)
		} else {
			res, err = c.SetTTL(ctx, key, ttl, opts...)
		}

		err = cli.SettleOutcome(cmd.Context(), err, func(s client.Settled) error {
			res = client.PutResult{Revision: s.Revision}
			return nil
		})
		if err != nil {
			return err
		}
		return printPut(a, res, false /* withPrev */)
	})
}

func showTTL(a *cli.App, cmd *cobra.Command, key string) error {
	return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
		kv, err := c.Get(ctx, key)
		if err != nil {
			return err
		}
		if kv.Lease != 0 && kv.Expiry == nil {
			lease, err := c.LeaseState(ctx, kv.Lease)
			if err != nil {
				return err
			}
			kv.Expiry = &client.Expiry{TTL: lease.TTL, At: time.Now().Add(lease.Left)}
		}

		switch a.Output {
		case cli.OutputJSON:
			return a.PrintJSON(jsonapi.NewKeyValue(kv, false /* withValue */, jsonapi.AllFields))
		case cli.OutputTable:
			t := a.NewTable(keyHeaders(false /* withValue */)...)
			t.AddRow(keyCells(kv, false /* withValue */)...)
			return t.Flush()
		default:
			_, err := fmt.Fprintln(a.Stdout, cmp.Or(timeLeft(kv), "none"))
			return err
		}
	})
}
