package keys

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newGet(a *cli.App) *cobra.Command {
	var f cli.ReadFlags
	var space keyspace
	cmd := &cobra.Command{
		Use:   "get KEY",
		Short: "Get the value of a key",
		Long: "Print the value of a key exactly as stored. A trailing newline is added only if stdout is a terminal. Exits with\n" +
			"status 4 if the key does not exist.",
		Example:           "  kvctl get greeting\n  kvctl get greeting -o json\n  kvctl get greeting --keyspace etcd",
		Args:              cli.UsageArgs(cobra.ExactArgs(1)),
		ValidArgsFunction: space.completeKeys(a),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.Check(cmd); err != nil {
				return err
			}
			return get(a, cmd, &space, args[0], f)
		},
	}

	f.AddFlags(cmd)
	space.addFlag(cmd)
	a.AddTraceFlag(cmd)
	return cmd
}

func get(a *cli.App, cmd *cobra.Command, space *keyspace, key string, f cli.ReadFlags) error {
	readOpts := f.Options()
	opts := make([]client.GetOption, len(readOpts))
	for i, o := range readOpts {
		opts[i] = o
	}

	return space.withClient(a, cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
		res, err := c.GetWithInfo(ctx, space.storedKey(key), opts...)
		if err != nil {
			return err
		}
		if !res.Found {
			return f.WithStaleness(fmt.Errorf("get %q: %w", key, client.ErrNotFound), res.Staleness)
		}

		res.KV = space.plain(res.KV)
		printGetStaleness(a, res, f.Stale)
		return printGet(a, res, f.Stale)
	})
}

// printGetStaleness prints the staleness bound of a stale read to stderr. JSON output includes it in the result instead.
func printGetStaleness(a *cli.App, res client.GetResult, stale bool) {
	if stale && a.Output != cli.OutputJSON {
		printStaleness(a, res.Staleness)
	}
}

func printGet(a *cli.App, res client.GetResult, stale bool) error {
	switch a.Output {
	case cli.OutputJSON:
		out := jsonapi.NewKeyValue(res.KV, true /* withValue */, jsonapi.AllFields)
		if stale {
			out.StalenessMS = jsonapi.MillisecondsPtr(res.Staleness)
		}
		return a.PrintJSON(out)
	case cli.OutputTable:
		t := a.NewTable(keyHeaders(true /* withValue */)...)
		t.AddRow(keyCells(res.KV, true /* withValue */)...)
		return t.Flush()
	default:
		return a.PrintValue(res.KV.Value)
	}
}
