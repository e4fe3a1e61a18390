package keys

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/slot"
)

// Values of --mode.
const (
	modeGrouped = "grouped"
	modeUnary   = "unary"
)

type benchFlags struct {
	bench.Config
	mode      string
	load      bool
	contended bool
	clean     bool
}

func newBench(a *cli.App) *cobra.Command {
	var f benchFlags
	operations := []string{bench.Put, bench.Get, bench.Mixed, bench.Txn, bench.Lock, bench.Queue}
	cmd := &cobra.Command{
		Use:   "bench put|get|mixed|txn|lock|queue | bench --clean",
		Short: "Benchmark cluster throughput and latency",
		Long: "Run a workload and report throughput and latency. The benchmark starts --clients goroutines that share one Go\n" +
			"client. Keys are numbered under --prefix and are kept for the next run. Use --clean to delete them afterward, or on\n" +
			"its own to clean up after earlier runs.\n\n" +
			"By default, each client starts a new operation as soon as the previous one completes (closed loop). With --rate,\n" +
			"operations start at a fixed total rate, and latency includes time spent waiting for a free client (open loop).\n\n" +
			"Workloads:\n" +
			"  put    Write keys.\n" +
			"  get    Read keys written by an earlier 'kvctl bench put' or by --load.\n" +
			"  mixed  Combine the get and put workloads.\n" +
			"  txn    Read and write --keys-per-txn keys in an interactive transaction.\n" +
			"  lock   Acquire and release one of --keys locks without contention. With --contended, all clients compete for a\n" +
			"         single lock, and latency is the handoff time between holders.\n" +
			"  queue  Push a message, then pop and acknowledge the next one.",
		Example: "  kvctl bench put --clients 256 --duration 10s\n" +
			"  kvctl bench get --clients 256 --load --keys 10000\n" +
			"  kvctl bench mixed --rate 5000 --duration 1m -o json\n" +
			"  kvctl bench txn --keys-per-txn 2 --shards-per-txn 2 --distribution zipf\n" +
			"  kvctl bench lock --contended --clients 8\n" +
			"  kvctl bench --clean",
		ValidArgs: operations,
		Args: cli.UsageArgs(func(cmd *cobra.Command, args []string) error {
			if f.clean && len(args) == 0 {
				return nil
			}
			return cobra.MatchAll(cobra.ExactArgs(1), cobra.OnlyValidArgs)(cmd, args)
		}),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return a.WithClient(cmd, cli.LongTimeout, func(ctx context.Context, c *client.Client) error {
					res, err := bench.Client{KV: c}.DeleteKeys(ctx, f.Prefix)
					if err != nil {
						return err
					}
					return printDel(a, res, false /* withPrev */)
				})
			}

			f.Operation = args[0]
			if err := validateBench(a, cmd, &f); err != nil {
				return err
			}
			cfg := client.Config{Unary: f.mode == modeUnary}
			return a.Connect(cmd.Context(), cmd, cfg, func(ctx context.Context, c *client.Client) error {
				return benchmark(ctx, a, c, f)
			})
		},
	}

	flags := cmd.Flags()
	flags.IntVar(&f.Clients, "clients", bench.DefaultClients, "number of concurrent clients, each with one operation in flight")
	flags.Int64Var(&f.Total, "total", 0, "total number of operations (0 runs for --duration)")
	cli.DurationVar(flags, &f.Duration, "duration", 0, "how long to run (default 10s unless --total is set)")
	flags.IntVar(&f.Keys, "keys", bench.DefaultKeys, "number of distinct keys")
	f.KeySize = bench.DefaultKeySize
	f.ValueSize = bench.DefaultValueSize
	flags.Var((*cli.SizeFlag)(&f.KeySize), "key-size", "key size in bytes, including the prefix")
	flags.Var((*cli.SizeFlag)(&f.ValueSize), "value-size", "value size, such as 4KiB")
	flags.StringVar(&f.Prefix, "prefix", bench.DefaultPrefix, "key `prefix`")
	flags.StringVar(&f.Distribution, "distribution", bench.Uniform, "key distribution: uniform or zipf")
	flags.StringVar(&f.mode, "mode", modeGrouped, "RPC mode: grouped (batch concurrent operations) or unary (one RPC per operation)")
	flags.Float64Var(&f.Rate, "rate", 0, "target operations per second across all clients (0 for closed loop)")
	flags.IntVar(&f.ReadPercent, "reads", bench.DefaultReadPercent, "percentage of reads in the mixed workload (1 to 100)")
	flags.IntVar(&f.TxnKeys, "keys-per-txn", bench.DefaultTxnKeys, "number of keys per transaction")
	flags.IntVar(&f.TxnShards, "shards-per-txn", 0, "number of shards per transaction (0 for any)")
	flags.BoolVar(&f.Stale, "stale", false, "allow stale reads from any replica")
	flags.BoolVar(&f.contended, "contended", false, "make all clients compete for one lock in the lock workload")
	flags.BoolVar(&f.load, "load", false, "preload all keys before measuring")
	flags.BoolVar(&f.clean, "clean", false, "delete keys written by this run and by earlier runs with the same --prefix")
	flags.Uint64Var(&f.Seed, "seed", 1, "random seed for key order and values")

	completions := map[string][]string{
		"distribution": {bench.Uniform, bench.Zipf},
		"mode":         {modeGrouped, modeUnary},
	}
	for flag, values := range completions {
		_ = cmd.RegisterFlagCompletionFunc(flag, cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp))
	}
	return cmd
}

// validateBench checks the flags, and sets the fields of f that depend on them.
func validateBench(a *cli.App, cmd *cobra.Command, f *benchFlags) error {
	changed := cmd.Flags().Changed
	for _, name := range []string{"clients", "keys", "key-size", "reads", "keys-per-txn"} {
		if v, _ := cmd.Flags().GetInt(name); v <= 0 {
			return cli.Usagef("invalid --%s %d: must be positive", name, v)
		}
	}

	switch {
	case changed("duration") && f.Duration == 0:
		return cli.Usagef("invalid --duration %s: must be positive", f.Duration)
	case f.mode != modeGrouped && f.mode != modeUnary:
		return cli.Usagef("invalid --mode %q: must be %s or %s", f.mode, modeGrouped, modeUnary)
	case f.Distribution != bench.Uniform && f.Distribution != bench.Zipf: // bench.EachKeyOnce is for --load only
		return cli.Usagef("invalid --distribution %q: must be %s or %s", f.Distribution, bench.Uniform, bench.Zipf)
	case f.ValueSize < 0:
		return cli.Usagef("invalid --value-size %d: must not be negative", f.ValueSize)
	case f.ValueSize > client.MaxValueSize:
		return cli.Usagef("--value-size %d exceeds the limit of %d", f.ValueSize, client.MaxValueSize)
	case f.KeySize > client.MaxKeySize:
		return cli.Usagef("--key-size %d exceeds the limit of %d", f.KeySize, client.MaxKeySize)
	case f.contended && f.Operation != bench.Lock:
		return cli.Usagef("--contended only applies to the lock workload")
	case f.ValueSize == 0:
		f.ValueSize = bench.NoValue
	}

	switch {
	case f.contended:
		f.Operation = bench.LockHandOver
	case f.Operation == bench.Lock && !changed("distribution"):
		f.Distribution = bench.EachKeyOnce
	}
	f.Timeout = cli.DefaultTimeout
	if a.Timeout > 0 {
		f.Timeout = a.Timeout
	}

	if err := f.Validate(); err != nil {
		return &cli.UsageError{Err: err}
	}
	return nil
}

func benchmark(ctx context.Context, a *cli.App, c *client.Client, f benchFlags) error {
	target := bench.Client{KV: c}
	if err := checkReachable(ctx, target, f.Timeout); err != nil {
		return err
	}

	if f.TxnShards > 0 {
		m, err := c.Admin().ClusterMap(ctx)
		if err != nil {
			return err
		}
		if f.TxnShards > len(m.Shards) {
			return cli.Usagef("invalid --shards-per-txn %d: the cluster has only %d shards", f.TxnShards, len(m.Shards))
		}
		f.ShardOf = func(key string) uint32 { return m.Owners[slot.Of([]byte(key))] }
	}

	if f.load {
		if err := loadKeys(ctx, a, target, f.Config); err != nil {
			return err
		}
	}

	res, err := measure(ctx, a, target, f.Config)
	if err != nil {
		return err
	}
	// Clean up before printing, because a closed stdout pipe may terminate kvctl.
	if f.clean {
		err = cleanUp(ctx, a, target, f.Prefix)
	}

	if err := errors.Join(printBench(a, res, f), a.Stdout.Flush()); err != nil {
		return err
	}
	if errors.Is(res.LastError, client.ErrFenced) {
		return res.LastError
	}
	if res.Ops == 0 {
		return errNoneSucceeded
	}
	if !f.clean {
		a.PrintHint("to delete the benchmark keys, run `%s`", cleanCommand(a, f.Prefix))
	}
	return err
}

// cleanTimeout bounds the deletion of keys after an interrupted run.
const cleanTimeout = time.Minute

// cleanUp deletes a run's keys. If ctx is already canceled, it proceeds for up to cleanTimeout.
func cleanUp(ctx context.Context, a *cli.App, c bench.Client, prefix string) error {
	if ctx.Err() != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), cleanTimeout)
		defer cancel()
	}

	// The second pass deletes keys whose writes were in flight during the first.
	var errs [2]error
	for pass := range errs {
		_, errs[pass] = c.DeleteKeys(ctx, prefix)
	}
	if err := errors.Join(errs[:]...); err != nil {
		return fmt.Errorf("%w; run `%s` to delete the remaining keys", err, cleanCommand(a, prefix))
	}
	return nil
}

// cleanCommand returns the command that deletes the keys of a run.
func cleanCommand(a *cli.App, prefix string) string {
	return a.CommandPrefix + " bench --clean --prefix " + shell.Quote(prefix)
}

var (
	errNoneSucceeded = errors.New("all operations failed")
	errNotLoaded     = errors.New("failed to preload all keys")
)

// checkReachable returns an error if the cluster does not respond within timeout.
func checkReachable(ctx context.Context, target bench.Target, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_, err := target.Get(ctx, "bench")
	return err
}

func loadKeys(ctx context.Context, a *cli.App, target bench.Target, cfg bench.Config) error {
	cfg.Operation = bench.Put
	cfg.Distribution = bench.EachKeyOnce
	cfg.Total = int64(cfg.Keys)
	cfg.Duration = 0
	cfg.Rate = 0

	res, err := runBench(ctx, a, target, cfg, "load")
	if err != nil {
		return err
	}
	if errors.Is(res.LastError, client.ErrFenced) {
		return res.LastError
	}
	if res.Errors > 0 || res.Ops < cfg.Total {
		return fmt.Errorf("%w: %d of %d: %s", errNotLoaded, res.Ops, cfg.Keys, strings.Join(res.ErrorSamples, "; "))
	}
	return nil
}

// measure runs the benchmark, first setting up a queue if the workload needs one.
func measure(ctx context.Context, a *cli.App, c bench.Client, cfg bench.Config) (bench.Result, error) {
	if cfg.Operation != bench.Queue {
		return runBench(ctx, a, c, cfg, cfg.Operation)
	}
	return runBench(ctx, a, bench.NewClientQueue(c, bench.QueueName(cfg.Prefix)), cfg, cfg.Operation)
}

func runBench(ctx context.Context, a *cli.App, target bench.Target, cfg bench.Config, label string) (bench.Result, error) {
	if cli.IsTerminal(a.Stderr) {
		bar := cli.NewProgressBar(a.Stderr, label)
		cfg.Progress = func(p bench.Progress) {
			seconds := max(p.Elapsed.Seconds(), 1e-9) // avoid dividing by zero
			text := fmt.Sprintf("%.0f ops/s", float64(p.Done)/seconds)
			if p.Errors > 0 {
				text += fmt.Sprintf("  %d errors", p.Errors)
			}
			bar.Show(p.Fraction, text)
		}
		defer bar.Clear()
	}
	return bench.Run(ctx, target, cfg)
}

func printBench(a *cli.App, res bench.Result, f benchFlags) error {
	switch a.Output {
	case cli.OutputJSON:
		return a.PrintJSON(res)
	case cli.OutputTable:
		l := res.Latency
		t := a.NewTable("OPERATION", "CLIENTS", "OPS", "ERRORS", "SECONDS", "OPS/S",
			"MEAN US", "P50 US", "P90 US", "P99 US", "P99.9 US", "MAX US")
		t.AddRow(res.Operation, res.Clients, res.Ops, res.Errors, res.Seconds, res.OpsPerSecond,
			l.Mean, l.P50, l.P90, l.P99, l.P999, l.Max)
		return t.Flush()
	}

	if _, err := a.Stdout.WriteString(res.String()); err != nil {
		return err
	}
	if res.Misses > 0 && !f.load {
		_, err := a.Stdout.WriteString("            use --load to preload the keys\n")
		return err
	}
	return nil
}
