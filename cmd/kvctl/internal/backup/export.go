package backup

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"iter"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/proto/queue"
)

type exportFlags struct {
	cli.ReadFlags
	prefix     string
	format     string
	withLeased bool
	internal   bool
	queues     cli.QueueFlag
}

// exportResult is the result of an export in JSON output.
type exportResult struct {
	File          string `json:"file"`
	Keys          uint64 `json:"keys"`
	SkippedLeased uint64 `json:"left_out"`
	Revision      uint64 `json:"revision"`
	cli.QueueCounts
}

func (r *exportResult) skippedText() string {
	return fmt.Sprintf("skipped %s with the lease of a session (--with-leased exports keys as permanent)",
		cli.CountText(r.SkippedLeased, "key"))
}

func newExport(a *cli.App) *cobra.Command {
	var f exportFlags
	cmd := &cobra.Command{
		Use:   "export FILE",
		Short: "Export keys to a JSON Lines or CSV file",
		Long: "Export a consistent snapshot of all keys to a new file that 'kvctl import' can read. The extension determines the\n" +
			"format: .jsonl or .csv, optionally followed by .gz or .zst for compression. If FILE is -, write to stdout.\n\n" +
			"Keys with a TTL or lease are exported with the time at which they expire. The keys of locks, elections and Consul\n" +
			"and ZooKeeper sessions are counted but skipped, because they are meaningless without their owners.\n\n" +
			"With --prefix, the queues whose names begin with it are counted but left out, unless you pass --queues. To load their\n" +
			"jobs again, use 'kvctl import --queues'.",
		Example: "  kvctl export users.csv --prefix users/\n" +
			"  kvctl export acme.jsonl.gz --prefix '{acme}/' --queues\n" +
			"  kvctl export before.jsonl.zst --as-of 5m\n" +
			"  kvctl export - --format jsonl | jq .key",
		Args: cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := cmp.Or(f.Check(cmd), cli.RejectEmptyPrefix(cmd)); err != nil {
				return err
			}
			if f.format != "" && !slices.Contains([]string{keyfile.JSONLines, keyfile.CSV}, f.format) {
				return cli.Usagef("invalid --format %q: must be %s or %s", f.format, keyfile.JSONLines, keyfile.CSV)
			}
			if !cmd.Flags().Changed("internal") {
				f.internal = f.prefix == ""
			}
			a.NoteSkippedKeys(cmd, cli.Selection{Prefix: f.prefix})
			return a.WithClientForAllKeys(cmd, func(ctx context.Context, c *client.Client) error {
				return export(ctx, a, c, args[0], &f)
			})
		},
	}

	f.AddFlags(cmd)
	cmd.Flags().StringVar(&f.prefix, "prefix", "", "export only keys with prefix `P`")
	cmd.Flags().BoolVar(&f.internal, "internal", false, "include the reserved keys under the prefix (the default without --prefix)")
	f.queues.AddFlag(cmd, "also export the queues whose names begin with the prefix")
	cmd.Flags().StringVar(&f.format, "format", "", "file `format`, jsonl or csv, if it cannot be inferred from the extension")
	cmd.Flags().BoolVar(&f.withLeased, "with-leased", false, "export all keys with a TTL or lease as permanent keys, except for the keys of locks and elections")
	return cmd
}

func export(ctx context.Context, a *cli.App, c *client.Client, name string, f *exportFlags) error {
	result := exportResult{File: name}
	if name == "-" {
		// Print no summary, which would follow the keys on stdout.
		err := exportTo(ctx, a, c, a.Stdout, f, &result)
		if err == nil && result.SkippedLeased > 0 {
			fmt.Fprintf(a.Stderr, "kvctl: %s\n", result.skippedText())
		}
		return err
	}
	_, err := cli.WriteNewFile(name, func(file *os.File) error { return exportTo(ctx, a, c, file, f, &result) })
	if err != nil {
		return err
	}

	text := fmt.Sprintf("wrote %s to %s, as of revision %d", cli.CountText(result.Keys, "key"), name, result.Revision)
	headers := []string{"FILE", "KEYS", "SKIPPED", "REVISION"}
	cells := []any{name, result.Keys, result.SkippedLeased, result.Revision}
	if f.queues.Include {
		text += "; these include " + result.Text()
		headers = append(headers, "JOBS")
		cells = append(cells, result.Jobs)
	}
	if result.SkippedLeased > 0 {
		text += "; " + result.skippedText()
	}
	return a.PrintRow(result, headers, cells, text)
}

func exportTo(ctx context.Context, a *cli.App, c *client.Client, out io.Writer, f *exportFlags, result *exportResult) error {
	writer, err := keyfile.NewWriter(out, result.File, f.format)
	if err != nil {
		return &cli.UsageError{Err: err}
	}

	// Take the hold before the read picks its revision. Stale reads skip it, because they must work without leaders.
	if !f.Stale {
		release := holdHistory(ctx, c, f.ReadRevision())
		defer release()
	}

	ttls := &ttlFinder{client: c}
	if f.Stale {
		ttls.leases = follow.Leases{} // only leaders list leases
	}
	var info client.RangeInfo
	opts, err := f.readOptions(ctx, c)
	if err != nil {
		return err
	}
	opts = append(opts, client.Info(&info))

	bar := cli.NewProgressBar(a.Stderr, "exporting")
	defer bar.Clear()
	if writer.NeedsTTLColumn() && !f.withLeased {
		found, err := hasTTLs(ctx, ttls, f.keys(ctx, c, append(slices.Clip(opts), client.KeysOnly())))
		switch {
		case err != nil:
			return err
		case found:
			writer.AddTTLColumn()
		case !f.Stale:
			opts = append(opts, client.AtRevision(info.Revision))
		}
	}

	queues := make(map[queue.Prefix]bool)
	for kv, err := range f.keys(ctx, c, opts) {
		if err != nil {
			return err
		}

		if archive.IsLockKey(kv.Key, kv.Lease) {
			result.SkippedLeased++
			continue
		}

		exported := line.FromKeyValue(kv)
		var expiry *client.Expiry
		if kv.Lease != 0 && !f.withLeased {
			expiry, err = ttls.expiryOf(ctx, exported)
			if err != nil {
				return err
			}
			if expiry == nil {
				if err := ttls.checkNotHidden(ctx, exported, f.Stale); err != nil {
					return err
				}
				result.SkippedLeased++
				continue
			}
			expiry.Owner = "" // the user who imports the key owns its TTL
		}

		exported.Lease = 0
		exported.Expiry = expiry
		if err := writer.Add(exported); err != nil {
			return err
		}
		result.Keys++
		if owner, ok := cli.QueueSet(f.prefix).QueueOf(kv.Key); ok && f.queues.Include {
			queues[owner] = true
			if isJob(kv.Key) {
				result.Jobs++
			}
		}
		bar.Show(-1 /* fraction */, cli.CountText(result.Keys, "key"))
	}

	result.Revision = info.Revision
	result.Queues = len(queues)
	if err := writer.Close(); err != nil {
		return err
	}

	bar.Clear()
	if f.queues.CountsLeftOut() {
		result.LeftOut = a.CountLeftOut(ctx, c, cli.QueueSet(f.prefix), f.internal)
	}
	return nil
}

// readOptions returns the options that choose the snapshot.
func (f *exportFlags) readOptions(ctx context.Context, c *client.Client) (opts []client.RangeOption, _ error) {
	var getOpts []client.GetOption
	for _, o := range f.Options() {
		opts = append(opts, o)
		getOpts = append(getOpts, o)
	}
	if !f.queues.Include {
		return opts, nil
	}
	set := cli.QueueSet(f.prefix)
	if err := set.RequireAll(ctx, c, getOpts...); err != nil || len(opts) > 0 {
		return opts, err
	}

	// The revision of a range covers the acknowledged writes to that range alone, so all are read at the highest one.
	ranges := [][]client.RangeOption{selection(f.prefix, f.internal)}
	for _, prefix := range set.KeyPrefixes() {
		ranges = append(ranges, selection(prefix, true /* withReserved */))
	}
	var revision uint64
	for _, selected := range ranges {
		page, err := c.RangePage(ctx, append(selected, client.KeysOnly(), client.Limit(1))...)
		if err != nil {
			return nil, err
		}
		revision = max(revision, page.Revision)
	}
	return []client.RangeOption{client.AtRevision(revision)}, nil
}

// keys yields the keys under the prefix, and then with --queues its queues' keys.
func (f *exportFlags) keys(ctx context.Context, c *client.Client, opts []client.RangeOption) iter.Seq2[client.KeyValue, error] {
	return func(yield func(client.KeyValue, error) bool) {
		for kv, err := range c.Range(ctx, append(selection(f.prefix, f.internal), opts...)...) {
			if !yield(kv, err) || err != nil {
				return
			}
		}
		if !f.queues.Include {
			return
		}
		for kv, err := range cli.QueueSet(f.prefix).Keys(ctx, c, opts...) {
			isExported := err == nil && f.internal && strings.HasPrefix(kv.Key, f.prefix)
			if !isExported && !yield(kv, err) {
				return
			}
		}
	}
}

// hasTTLs reports whether one of the keys has a TTL.
func hasTTLs(ctx context.Context, ttls *ttlFinder, keys iter.Seq2[client.KeyValue, error]) (bool, error) {
	for kv, err := range keys {
		if err != nil {
			return false, err
		}
		expiry, err := ttls.expiryOf(ctx, line.FromKeyValue(kv))
		if expiry != nil || err != nil {
			return expiry != nil, err
		}
	}
	return false, nil
}
