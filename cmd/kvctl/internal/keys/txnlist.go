package keys

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newTxnList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List in-flight cross-shard transactions",
		Long: "List in-flight cross-shard transactions, with one row per participating shard. The states are:\n\n" +
			"  running   this shard is the coordinator and has not yet decided the outcome\n" +
			"  prepared  waiting for the coordinator's decision; other writes to the same keys are blocked\n" +
			"  decided   this shard has decided the outcome, but some participants have not yet applied it\n\n" +
			"Most transactions finish within milliseconds. One that stays prepared for seconds is waiting on a shard that has\n" +
			"lost quorum. If a shard is unreachable, results from the other shards are printed, followed by an error.",
		Args: cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				txns, err := c.Admin().PendingTxns(ctx)
				if err != nil && len(txns) == 0 {
					return err
				}
				return errors.Join(printTxns(a, txns), err)
			})
		},
	}
}

func printTxns(a *cli.App, txns []client.TxnInfo) error {
	out := make([]jsonapi.TxnInfo, len(txns))
	for i, txn := range txns {
		out[i] = jsonapi.TxnInfo{
			ID:       txn.ID,
			Shard:    txn.Shard,
			State:    txn.State,
			Anchor:   txn.Anchor,
			Others:   append([]uint32{}, txn.Others...),
			Revision: txn.Revision,
			SinceMS:  txn.Since.Milliseconds(),
			Keys:     jsonapi.PrintableNames(txn.Keys),
		}
	}

	if a.Output == cli.OutputJSON {
		return a.PrintJSON(struct {
			Txns []jsonapi.TxnInfo `json:"txns"`
		}{out})
	}
	if len(txns) == 0 {
		_, err := fmt.Fprintln(a.Stdout, "no cross-shard transactions in flight")
		return err
	}

	t := a.NewTable("ID", "SHARD", "STATE", "AGE", "COORDINATOR", "KEYS")
	for _, txn := range txns {
		t.AddRow(txn.ID, txn.Shard, txn.State, txn.Since.Round(time.Millisecond), txn.Anchor, cli.KeyList(txn.Keys))
	}
	return t.Flush()
}

func newTxnResolve(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "resolve [ID ...]",
		Short: "Resolve prepared transactions immediately",
		Long: "Make shards fetch and apply the outcome of the given prepared transactions, or of all of them if no IDs are given.\n" +
			"Shards already do this automatically five times per second. For each unresolved transaction, the output shows\n" +
			"whether it is still running or its coordinator is unreachable (\"silent\" in JSON). This command never forces a commit\n" +
			"or abort.",
		Args: cli.UsageArgs(cobra.ArbitraryArgs),
		RunE: func(cmd *cobra.Command, ids []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				resolved, err := c.Admin().ResolveTxns(ctx, ids...)
				switch {
				case err != nil && len(resolved) == 0:
					return err
				case err == nil && len(ids) > 0 && len(resolved) == 0:
					err = errNoTxn
				}
				return errors.Join(printResolved(a, resolved), err)
			})
		},
	}
}

// resolvedJSON is the outcome of a prepared transaction in JSON output.
type resolvedJSON struct {
	ID       string `json:"id"`
	Shard    uint32 `json:"shard"`
	Outcome  string `json:"outcome"` // "running", "committed", "aborted" or "silent"
	Revision uint64 `json:"revision"`
}

func printResolved(a *cli.App, resolved []client.ResolvedTxn) error {
	out := make([]resolvedJSON, len(resolved))
	for i, t := range resolved {
		out[i] = resolvedJSON{ID: t.ID, Shard: t.Shard, Revision: t.Revision}
		switch {
		case t.Silent:
			out[i].Outcome = "silent"
		case t.Running:
			out[i].Outcome = "running"
		case t.Committed:
			out[i].Outcome = "committed"
		default:
			out[i].Outcome = "aborted"
		}
	}

	if a.Output == cli.OutputJSON {
		return a.PrintJSON(struct {
			Txns []resolvedJSON `json:"txns"`
		}{out})
	}
	if len(resolved) == 0 {
		_, err := fmt.Fprintln(a.Stdout, "no prepared transactions")
		return err
	}

	t := a.NewTable("ID", "SHARD", "OUTCOME", "REVISION")
	for i, txn := range out {
		if resolved[i].Silent {
			txn.Outcome = "unreachable"
		}
		t.AddRow(txn.ID, txn.Shard, txn.Outcome, txn.Revision)
	}
	return t.Flush()
}
