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

type putFlags struct {
	fromFile   string
	createOnly bool
	ifRevision uint64
	prev       bool
	lease      leaseFlag
	ttl        time.Duration
	keepTTL    bool
	fences     fenceFlags
}

func newPut(a *cli.App) *cobra.Command {
	var f putFlags
	cmd := &cobra.Command{
		Use:   "put KEY [VALUE]",
		Short: "Set the value of a key",
		Long: "Set the value of a key and print the resulting revision.\n\n" +
			"The value is taken from VALUE, from a file (--from-file), or from stdin if VALUE is - or is omitted while stdin is\n" +
			"redirected. It is stored byte for byte. Use -- before a value that starts with '-'.\n\n" +
			"With --ttl, the key expires after the given duration. Overwriting a key replaces its TTL, or clears it unless you\n" +
			"pass --ttl or --keep-ttl.",
		Example: "  kvctl put greeting hello\n" +
			"  kvctl put config --from-file config.yaml\n" +
			"  kvctl put counter --if-revision 8412345678901 -- -5\n" +
			"  kvctl put session/17 alice --ttl 30s\n" +
			"  kvctl put 'services/{web}/1' 10.0.0.7:80 --lease $LEASE\n" +
			"  kvctl lock nightly -- kvctl put report done",
		Args:              cli.UsageArgs(cli.CheckKeyAndValueArgs),
		ValidArgsFunction: a.CompleteKeys,
		RunE: func(cmd *cobra.Command, args []string) error {
			if f.createOnly && cmd.Flags().Changed("if-revision") {
				return cli.Usagef("--create-only and --if-revision are mutually exclusive")
			}
			if f.keepTTL && (cmd.Flags().Changed("ttl") || f.lease != 0) {
				return cli.Usagef("--keep-ttl cannot be combined with --ttl or --lease")
			}
			if cmd.Flags().Changed("ttl") {
				if f.lease != 0 {
					return cli.Usagef("--ttl and --lease are mutually exclusive: a lease has its own TTL")
				}
				if err := cli.CheckTTL(f.ttl); err != nil {
					return err
				}
			}

			value, err := a.ValueFromArgs(cmd, args, f.fromFile)
			if err != nil {
				return err
			}
			return put(a, cmd, args[0], value, f)
		},
	}

	cmd.Flags().StringVar(&f.fromFile, "from-file", "", "read the value from this `file` (- for stdin)")
	cmd.Flags().BoolVar(&f.createOnly, "create-only", false, "write only if the key does not exist")
	cmd.Flags().Uint64Var(&f.ifRevision, "if-revision", 0,
		"compare-and-swap: write only if the key's mod revision is `R` (0 means the key must not exist)")
	cmd.Flags().BoolVar(&f.prev, "prev", false, "print the previous value (including metadata with -o json)")
	cmd.Flags().Var(&f.lease, "lease",
		"attach the key to lease `ID`, so it is deleted when the lease expires or is revoked (see 'kvctl lease')")
	cli.DurationVar(cmd.Flags(), &f.ttl, "ttl", 0, "expire the key after this duration, such as 30s")
	cmd.Flags().BoolVar(&f.keepTTL, "keep-ttl", false, "keep the key's current TTL or lease")
	f.fences.addFlags(cmd)
	a.AddTraceFlag(cmd)
	return cmd
}

func (f *putFlags) options(cmd *cobra.Command) (opts []client.PutOption) {
	if f.createOnly {
		opts = append(opts, client.CreateOnly())
	}
	if cmd.Flags().Changed("if-revision") {
		opts = append(opts, client.IfRevision(f.ifRevision))
	}
	if f.prev {
		opts = append(opts, client.WithPrev())
	}
	if f.lease != 0 {
		opts = append(opts, client.WithLease(uint64(f.lease)))
	}
	if f.ttl > 0 {
		opts = append(opts, client.WithTTL(f.ttl))
	}
	if f.keepTTL {
		opts = append(opts, client.KeepTTL())
	}
	for _, fence := range f.fences {
		opts = append(opts, client.WithFence(fence.Lock, fence.Token))
	}
	return opts
}

func put(a *cli.App, cmd *cobra.Command, key string, value []byte, f putFlags) error {
	// --if-revision 0 is equivalent to --create-only.
	ifRevisionZero := cmd.Flags().Changed("if-revision") && f.ifRevision == 0
	onlyCreate := f.createOnly || ifRevisionZero

	return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
		res, err := c.Put(ctx, key, value, f.options(cmd)...)
		err = cli.SettleOutcome(cmd.Context(), err, func(s client.Settled) error {
			res = client.PutResult{Revision: s.Revision, Prev: s.Prev}
			return nil
		})
		if onlyCreate && errors.Is(err, client.ErrConditionFailed) {
			return &existsError{err}
		}
		if err != nil {
			return err
		}
		return printPut(a, res, f.prev)
	})
}

func printPut(a *cli.App, res client.PutResult, withPrev bool) error {
	switch {
	case a.Output == cli.OutputJSON:
		return a.PrintJSON(jsonapi.PutResponse{Revision: res.Revision, Prev: jsonapi.PrevKeyValue(res.Prev, jsonapi.AllFields)})
	case a.Output == cli.OutputTable:
		return printWriteTable(a, []string{"REVISION"}, []any{res.Revision}, withPrev, res.Prev)
	case withPrev:
		return printPrev(a, res.Prev)
	default:
		_, err := fmt.Fprintln(a.Stdout, res.Revision)
		return err
	}
}
