package keys

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

type rangeFlags struct {
	cli.ReadFlags
	space      keyspace
	prefix     string
	start, end string
	limit      int
	reverse    bool
	keysOnly   bool
	countOnly  bool
	snapshot   bool
	internal   bool
	token      string
}

func newRange(a *cli.App) *cobra.Command {
	var f rangeFlags
	cmd := &cobra.Command{
		Use:   "range [START [END]]",
		Short: "Get a range of keys in sorted order",
		Long: "Read keys across all shards in byte order. Select keys with --prefix, or with --start (inclusive) and --end\n" +
			"(exclusive); by default, all keys are returned. Exits with status 4 if no keys match, except with --count-only.\n\n" +
			"Each line contains a key and its value, separated by a tab. Keys and values containing line breaks are quoted, as\n" +
			"are keys containing tabs. For lossless output, use -o json.\n\n" +
			"By default, the read is linearizable and all keys come from a single snapshot. --snapshot saves a round trip by\n" +
			"allowing a slightly older snapshot. With --stale, each shard may be read at a different point in time.",
		Example: "  kvctl range --prefix users/\n  kvctl range --keys-only --limit 100\n  kvctl range --prefix users/ --count-only",
		Args:    cli.UsageArgs(cobra.MaximumNArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.check(cmd, args); err != nil {
				return err
			}
			if f.space.api == "" {
				a.NoteSkippedKeys(cmd, cli.Selection{Prefix: f.prefix, Start: f.start, End: f.end})
			}
			return f.space.withClient(a, cmd, cli.LongTimeout, func(ctx context.Context, c *client.Client) error {
				if f.countOnly {
					return count(ctx, a, c, f)
				}
				return printKeys(ctx, a, c, f)
			})
		},
	}

	f.AddFlags(cmd)
	f.space.addFlag(cmd)
	a.AddTraceFlag(cmd)
	cmd.Flags().StringVar(&f.prefix, "prefix", "", "return keys with prefix `P`")
	cmd.Flags().StringVar(&f.start, "start", "", "return keys starting at `S` (inclusive)")
	cmd.Flags().StringVar(&f.end, "end", "", "return keys up to `E` (exclusive)")
	cmd.Flags().IntVar(&f.limit, "limit", 0, "return at most `N` keys (0 for no limit)")
	cmd.Flags().BoolVar(&f.reverse, "reverse", false, "return keys in descending order")
	cmd.Flags().BoolVar(&f.keysOnly, "keys-only", false, "print keys without their values")
	cmd.Flags().BoolVar(&f.countOnly, "count-only", false, "print only the number of keys")
	cmd.Flags().BoolVar(&f.internal, internalFlag, false, "include queues and other reserved keys")
	cmd.Flags().BoolVar(&f.snapshot, "snapshot", false, "read from a consistent snapshot that may be slightly stale")
	cmd.Flags().StringVar(&f.token, "token", "", "continuation `token` from the previous page; use the same flags as for that page")
	return cmd
}

func (f *rangeFlags) check(cmd *cobra.Command, args []string) error {
	changed := cmd.Flags().Changed
	if len(args) > 0 {
		if changed("start") || changed("end") {
			return cli.Usagef("START and END cannot be used with --start or --end")
		}
		f.start = args[0]
	}
	if len(args) > 1 {
		f.end = args[1]
	}

	hasListingFlag := changed("limit") || f.keysOnly || f.reverse || f.token != ""
	hasReadMode := f.Stale || f.Revision != 0 || changed("as-of")
	switch {
	case f.limit < 0:
		return cli.Usagef("invalid --limit %d: must not be negative", f.limit)
	case f.end != "" && f.end <= f.start:
		return cli.Usagef("the range is empty: end %q must sort after start %q", f.end, f.start)
	case f.countOnly && hasListingFlag:
		return cli.Usagef("--count-only cannot be used with --limit, --keys-only, --reverse or --token")
	case f.snapshot && hasReadMode:
		return cli.Usagef("--snapshot cannot be used with --stale, --revision or --as-of")
	}
	err := f.Check(cmd)
	if f.AsOf.IsRelative() && f.token != "" {
		f.AsOf = cli.PointFlag{} // the token has the revision that --as-of meant for the first page
	}
	return err
}

func (f *rangeFlags) options() []client.RangeOption {
	var opts []client.RangeOption
	for _, o := range f.Options() {
		opts = append(opts, o)
	}
	if f.snapshot {
		opts = append(opts, client.Snapshot())
	}

	if prefix := f.space.storedKey(f.prefix); prefix != "" {
		opts = append(opts, client.Prefix(prefix))
	}
	if f.start != "" {
		opts = append(opts, client.From(f.space.storedKey(f.start)))
	}
	if f.end != "" {
		opts = append(opts, client.To(f.space.storedKey(f.end)))
	}
	if f.internal {
		opts = append(opts, client.IncludeReserved())
	}

	if f.reverse {
		opts = append(opts, client.Reverse())
	}
	if f.keysOnly {
		opts = append(opts, client.KeysOnly())
	}
	return opts
}

// countKeys is like Client.Count, but excludes a keyspace's metadata records.
func countKeys(ctx context.Context, c *client.Client, f rangeFlags) (res client.CountResult, _ error) {
	if !f.space.hasMetadata() {
		return c.Count(ctx, f.options()...)
	}

	var info client.RangeInfo
	opts := append(f.options(), client.KeysOnly(), client.Info(&info))
	for kv, err := range c.Range(ctx, opts...) {
		if err != nil {
			return res, err
		}
		if !f.space.isMetadata(kv.Key) {
			res.Count++
		}
	}
	res.Revision = info.Revision
	res.Staleness = info.Staleness
	return res, nil
}

func count(ctx context.Context, a *cli.App, c *client.Client, f rangeFlags) error {
	res, err := countKeys(ctx, c, f)
	if err != nil {
		return err
	}

	switch a.Output {
	case cli.OutputJSON:
		summary := jsonapi.Page{KVs: []jsonapi.KeyValue{}, Count: res.Count, Revision: res.Revision}
		if f.Stale {
			summary.StalenessMS = jsonapi.MillisecondsPtr(res.Staleness)
		}
		return a.PrintJSON(summary)

	case cli.OutputTable:
		t := a.NewTable("COUNT", "REVISION")
		t.AddRow(res.Count, res.Revision)
		if err := t.Flush(); err != nil {
			return err
		}
		if f.Stale {
			printStaleness(a, res.Staleness)
		}
		return nil

	default:
		if f.Stale {
			printStaleness(a, res.Staleness)
		}
		_, err := fmt.Fprintln(a.Stdout, res.Count)
		return err
	}
}

// printKeys prints keys as they arrive, because a range may not fit into memory.
func printKeys(ctx context.Context, a *cli.App, c *client.Client, f rangeFlags) error {
	out := newRangeWriter(a, f)
	info, token, err := readKeys(ctx, c, f, out)
	if f.token != "" && errors.Is(err, client.ErrInvalid) {
		return &cli.UsageError{Err: err} // the token is invalid, or belongs to another range
	}
	if err != nil {
		return err
	}

	if err := out.printSummary(info, token); err != nil {
		return err
	}
	if out.count == 0 {
		return f.WithStaleness(errNoKeys, info.Staleness)
	}
	return nil
}

// readKeys passes the selected keys to out. token is set if --limit ended the read and more keys may follow.
func readKeys(ctx context.Context, c *client.Client, f rangeFlags, out *rangeWriter) (info client.RangeInfo, token string, err error) {
	if f.limit != 0 || f.token != "" {
		return readPages(ctx, c, f, out)
	}

	for kv, err := range c.Range(ctx, append(f.options(), client.Info(&info))...) {
		if err != nil {
			return info, "", err
		}
		if err := out.add(kv); err != nil {
			return info, "", err
		}
	}
	return info, "", nil
}

// readPages implements readKeys with RangePage, which supports continuation tokens. A token resumes after a whole page, so
// no page may extend past the limit: --limit 2500 requests 1000, 1000 and 500 keys. The hidden metadata records of a keyspace
// fill pages but do not count toward the limit.
func readPages(ctx context.Context, c *client.Client, f rangeFlags, out *rangeWriter) (info client.RangeInfo, token string, err error) {
	opts := f.options()
	token = f.token
	remaining := f.limit
	for {
		pageSize := cli.KeysPerPage
		if f.limit > 0 {
			pageSize = min(pageSize, remaining)
		}
		pageOpts := append(slices.Clip(opts), client.Limit(pageSize), client.PageToken(token))
		page, err := c.RangePage(ctx, pageOpts...)
		if err != nil {
			return info, "", err
		}

		for _, kv := range page.KVs {
			if err := out.add(kv); err != nil {
				return info, "", err
			}
		}

		info.Revision = max(info.Revision, page.Revision)
		info.Staleness = max(info.Staleness, page.Staleness)
		remaining = f.limit - int(out.count)
		token = page.NextToken
		limitReached := f.limit > 0 && remaining <= 0
		if token == "" || limitReached {
			token, err = f.tokenIfKeysFollow(ctx, c, token)
			return info, token, err
		}
	}
}

// metadataPageSize covers the metadata of a few keys.
const metadataPageSize = 16

// tokenIfKeysFollow returns the token, or "" if the rest of the range is only metadata.
func (f *rangeFlags) tokenIfKeysFollow(ctx context.Context, c *client.Client, token string) (string, error) {
	if !f.space.hasMetadata() {
		return token, nil
	}

	isUserKey := func(kv client.KeyValue) bool { return !f.space.isMetadata(kv.Key) }
	next := token
	for next != "" {
		opts := append(f.options(), client.Limit(metadataPageSize), client.PageToken(next))
		page, err := c.RangePage(ctx, opts...)
		if err != nil || slices.ContainsFunc(page.KVs, isUserKey) {
			return token, err
		}
		next = page.NextToken
	}
	return "", nil
}

// rangeWriter prints keys in the format of --output. JSON output is a single object that is streamed in pieces: the first
// key opens the object and its "kvs" array, and printSummary closes the array and adds the remaining fields.
type rangeWriter struct {
	*cli.App
	flags rangeFlags
	table *cli.Table
	count uint64
}

func newRangeWriter(a *cli.App, f rangeFlags) *rangeWriter {
	w := &rangeWriter{App: a, flags: f}
	if a.Output == cli.OutputTable {
		w.table = a.NewTable(keyHeaders(!f.keysOnly)...)
	}
	return w
}

func (w *rangeWriter) add(kv client.KeyValue) error {
	if w.flags.space.isMetadata(kv.Key) {
		return nil
	}
	kv = w.flags.space.plain(kv)

	w.count++
	switch w.Output {
	case cli.OutputJSON:
		return w.addJSON(kv)
	case cli.OutputTable:
		w.table.AddRow(keyCells(kv, !w.flags.keysOnly)...)
		// Align each page separately, because tabwriter buffers everything until it is flushed.
		if w.count%cli.KeysPerPage == 0 {
			return w.table.Flush()
		}
		return nil
	}

	line := cli.KeyField(kv.Key)
	if !w.flags.keysOnly {
		line += "\t" + cli.ValueField(kv.Value)
	}
	_, err := w.Stdout.WriteString(line + "\n")
	return err
}

func (w *rangeWriter) addJSON(kv client.KeyValue) error {
	before := ",\n"
	if w.count == 1 {
		before = "{\"kvs\":[\n"
	}
	if _, err := w.Stdout.WriteString(before); err != nil {
		return err
	}

	// Scripts edit the value in this output and pass it to 'kvctl import', so it must appear only once.
	object := jsonapi.NewKeyValue(kv, !w.flags.keysOnly, jsonapi.AllFields)
	object.ValueBase64 = nil
	line, err := cli.MarshalJSON(object)
	if err != nil {
		return err
	}
	_, err = w.Stdout.Write(line)
	return err
}

// printSummary prints the summary after the keys.
func (w *rangeWriter) printSummary(info client.RangeInfo, token string) error {
	switch w.Output {
	case cli.OutputJSON:
		summary := jsonapi.Page{Count: w.count, Revision: info.Revision, NextToken: token}
		if w.flags.Stale {
			summary.StalenessMS = jsonapi.MillisecondsPtr(info.Staleness)
		}
		if w.count == 0 {
			summary.KVs = []jsonapi.KeyValue{}
			return w.PrintJSON(summary)
		}

		line, err := json.Marshal(summary)
		if err != nil {
			return err
		}
		// The beginning of the object, with the keys, has already been printed.
		_, err = fmt.Fprintf(w.Stdout, "\n],%s\n", line[1:])
		return err

	case cli.OutputTable:
		if err := w.table.Flush(); err != nil {
			return err
		}
	}

	w.printNotes(info.Staleness, token)
	return nil
}

// printNotes prints the staleness and continuation token to stderr, so that stdout contains only keys.
func (w *rangeWriter) printNotes(staleness time.Duration, token string) {
	if w.flags.Stale && w.count > 0 { // without keys, the error includes the staleness
		printStaleness(w.App, staleness)
	}
	if token != "" {
		fmt.Fprintf(w.Stderr, "kvctl: more keys available: continue with --token %s\n", token)
	}
}
