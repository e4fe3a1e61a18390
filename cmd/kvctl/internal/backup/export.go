package backup

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/follow"
)

type exportFlags struct {
	cli.ReadFlags
	prefix     string
	format     string
	withLeased bool
	internal   bool
}

// exportResult is the result of an export in JSON output.
type exportResult struct {
	File          string `json:"file"`
	Keys          uint64 `json:"keys"`
	SkippedLeased uint64 `json:"left_out"`
	Revision      uint64 `json:"revision"`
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
			"and ZooKeeper sessions are counted but skipped, because they are meaningless without their owners.",
		Example: "  kvctl export users.csv --prefix users/\n" +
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
			return a.WithClientForAllKeys(cmd, func(ctx context.Context, c *client.Client) error {
				return export(ctx, a, c, args[0], &f)
			})
		},
	}

	f.AddFlags(cmd)
	cmd.Flags().StringVar(&f.prefix, "prefix", "", "export only keys with prefix `P`")
	cmd.Flags().BoolVar(&f.internal, "internal", false, "include queues and other reserved keys (the default without --prefix)")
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
	if result.SkippedLeased > 0 {
		text += "; " + result.skippedText()
	}
	headers := []string{"FILE", "KEYS", "SKIPPED", "REVISION"}
	cells := []any{name, result.Keys, result.SkippedLeased, result.Revision}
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
	opts := append(selection(f.prefix, f.internal), client.Info(&info))
	for _, o := range f.Options() {
		opts = append(opts, o)
	}

	bar := cli.NewProgressBar(a.Stderr, "exporting")
	defer bar.Clear()
	if writer.NeedsTTLColumn() && !f.withLeased {
		found, err := hasTTLs(ctx, c, ttls, opts)
		switch {
		case err != nil:
			return err
		case found:
			writer.AddTTLColumn()
		case !f.Stale:
			opts = append(opts, client.AtRevision(info.Revision))
		}
	}

	for kv, err := range c.Range(ctx, opts...) {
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
		bar.Show(-1 /* fraction */, cli.CountText(result.Keys, "key"))
	}

	result.Revision = info.Revision
	return writer.Close()
}

// hasTTLs reports whether a key in a range has a TTL.
func hasTTLs(ctx context.Context, c *client.Client, ttls *ttlFinder, opts []client.RangeOption) (bool, error) {
	for kv, err := range c.Range(ctx, append(slices.Clip(opts), client.KeysOnly())...) {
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
