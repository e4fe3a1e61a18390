package keys

import (
	"context"
	"errors"
	"regexp"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/counter"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

const incr = "incr"

func newIncr(a *cli.App) *cobra.Command {
	delta := int64(1)
	var f putFlags
	var floor, ceiling *int64
	var ensuredTTL time.Duration
	cmd := &cobra.Command{
		Use:   incr + " KEY [DELTA]",
		Short: "Atomically increment a counter",
		Long: "Add DELTA (default 1) to the integer stored at KEY and print the result. A missing key is treated as 0, and DELTA can be\n" +
			"negative. Increments are atomic, so multiple clients can safely share a counter.\n\n" +
			"With --ttl, a key that this command creates expires after the given duration. An existing key keeps its expiration.\n" +
			"--ensure-ttl also applies to an existing key that would never expire, so use it for rate limits.\n\n" +
			"If the value is not an integer, or if the result is below --min, is above --max or overflows 64 bits, the command\n" +
			"writes nothing and exits with status 3.",
		Example:           "  kvctl incr hits\n  kvctl incr stock/17 -5 --min 0\n  kvctl incr rate/alice --ensure-ttl 60s",
		Args:              cli.UsageArgs(cobra.RangeArgs(1, 2)),
		ValidArgsFunction: a.CompleteKeys,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 2 {
				if cmd.Flags().Changed("by") {
					return cli.Usagef("accepts one increment, received two: %s and %d", args[1], delta)
				}
				var err error
				delta, err = strconv.ParseInt(args[1], 10, 64)
				if err != nil {
					return cli.Usagef("%q is not a 64-bit integer", args[1])
				}
			}
			if cmd.Flags().Changed("ttl") {
				if err := cli.CheckTTL(f.ttl); err != nil {
					return err
				}
			}
			if err := counter.CheckBounds(floor, ceiling); err != nil {
				return &cli.UsageError{Err: err}
			}

			opts := f.options(cmd)
			if floor != nil {
				opts = append(opts, client.Min(*floor))
			}
			if ceiling != nil {
				opts = append(opts, client.Max(*ceiling))
			}
			if cmd.Flags().Changed("ensure-ttl") {
				if cmd.Flags().Changed("ttl") {
					return cli.Usagef("--ttl and --ensure-ttl are mutually exclusive")
				}
				if ensuredTTL < client.MinLeaseTTL || ensuredTTL > client.MaxLeaseTTL {
					return cli.Usagef("--ensure-ttl is %v: must be 1 second to 10 years", ensuredTTL)
				}
				opts = append(opts, client.EnsureTTL(ensuredTTL))
			}

			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				sum, err := c.IncrementWith(ctx, args[0], delta, opts...)
				err = cli.SettleOutcome(cmd.Context(), err, func(s client.Settled) error {
					sum = s.Sum
					return nil
				})
				if err != nil {
					return err
				}
				return a.PrintRow(jsonapi.NewIncrementResponse(sum), []string{"NUMBER"}, []any{sum}, strconv.FormatInt(sum, 10))
			})
		},
	}

	cmd.Flags().Int64Var(&delta, "by", 1, "see rewriteNegativeBy")
	_ = cmd.Flags().MarkHidden("by")
	cli.DurationVar(cmd.Flags(), &f.ttl, "ttl", 0, "if the key is created, expire it after this duration, such as 60s")
	cli.DurationVar(cmd.Flags(), &ensuredTTL, "ensure-ttl", 0, "if the key has no TTL or lease, expire it after this duration")
	cmd.Flags().Func("min", "fail if the result would be below this `number`", boundParser(&floor))
	cmd.Flags().Func("max", "fail if the result would be above this `number`", boundParser(&ceiling))
	f.fences.addFlags(cmd)
	a.AddTraceFlag(cmd)
	return cmd
}

// boundParser returns the parser of --min or --max. Unlike an integer flag, it does not read 010 as octal.
func boundParser(bound **int64) func(string) error {
	return func(text string) error {
		n, err := strconv.ParseInt(text, 10, 64)
		if err != nil {
			return errors.New("must be a 64-bit integer")
		}
		*bound = &n
		return nil
	}
}

var negativeNumberRE = regexp.MustCompile(`^-[0-9]+$`)

// rewriteNegativeBy rewrites the negative delta in "kvctl incr KEY -5" as the hidden flag --by=-5, because pflag would
// parse -5 as a flag.
func rewriteNegativeBy(root *cobra.Command, args []string) []string {
	if cmd, _, _ := root.Find(args); cmd.Name() != incr {
		return args
	}

	for i, arg := range args {
		if arg == "--" {
			break
		}
		isFlagValue := i > 0 && slices.Contains([]string{"--ttl", "--ensure-ttl", "--min", "--max"}, args[i-1])
		if negativeNumberRE.MatchString(arg) && !isFlagValue {
			return slices.Concat(args[:i], []string{"--by=" + arg}, args[i+1:])
		}
	}
	return args
}
