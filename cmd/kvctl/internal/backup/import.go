package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
)

type importFlags struct {
	keyfile.Options
	into          string
	createOnly    bool
	overwrite     bool
	dryRun        bool
	withLeased    bool
	internal      bool
	skipsReserved bool // --internal=false was given explicitly
	queues        bool
	requeue       bool
}

// onlyAdds reports whether the user has left open what happens to keys that differ.
func (f *importFlags) onlyAdds() bool { return !f.overwrite && !f.createOnly }

// errReservedKeys rejects an import that would either revive finished jobs, or silently lose the queues of a migration.
var errReservedKeys = errors.New("the file has queues or other reserved keys")

// badFileError reports invalid content in the file being imported.
type badFileError struct{ err error }

func (e *badFileError) Error() string { return e.err.Error() }
func (e *badFileError) Unwrap() error { return e.err }

// importResult is the result of an import in JSON output. With --dry-run, it is what the import would do.
type importResult struct {
	File          string   `json:"file"`
	Keys          uint64   `json:"keys"`     // written
	Existing      uint64   `json:"exist"`    // existed before, and not written because of --create-only or a Consul session
	SkippedLeased uint64   `json:"left_out"` // skipped, because they have expired or belong to sessions
	Added         uint64   `json:"added"`    // Added and Changed are set only with --dry-run
	Changed       uint64   `json:"changed"`
	Same          uint64   `json:"same"`              // existed with the same value, and were not written
	Reserved      uint64   `json:"reserved,omitzero"` // skipped because of --internal=false
	Notes         []string `json:"notes,omitempty"`

	Jobs *jobResult `json:"jobs,omitempty"` // set only with --queues
}

func newImport(a *cli.App) *cobra.Command {
	var f importFlags
	cmd := &cobra.Command{
		Use:   "import FILE",
		Short: "Import keys from a file, an etcd snapshot or a Consul export",
		Long: "Import keys from a file. The format is detected from the contents, even if the file is compressed:\n\n" +
			"  JSON Lines  output of 'kvctl export', such as {\"key\":\"a\",\"text\":\"1\"}; use \"value\" instead of \"text\" for base64\n" +
			"  CSV         columns named key and value, separated by commas, semicolons or tabs\n" +
			"  JSON        output of 'consul kv export', 'kvctl range -o json' or 'etcdctl get -w json'\n" +
			"  etcd        an uncompressed snapshot from 'etcdctl snapshot save'\n\n" +
			"The entire file is validated first, so nothing is written if it contains errors. If FILE is -, keys are instead\n" +
			"streamed from stdin and written as they arrive. An interrupted import is safe to rerun. If a key appears more than\n" +
			"once, the last value wins.\n\n" +
			"An import only adds keys. If one exists with a different value, nothing is written, unless you pass --overwrite or\n" +
			"--create-only. From stdin, the missing keys are still written, and the command fails at the end.\n\n" +
			"With --queues, the jobs in the file are added to their queues, which are paused meanwhile. A job that its queue still\n" +
			"has is not added again, but one that has finished looks like a missing one. So if the cluster has some of the file's\n" +
			"keys, or any job in these queues, adding jobs requires --requeue.\n\n" +
			"A file with other reserved keys, or with queues but without --queues, is rejected, unless --into is within a reserved\n" +
			"prefix. Pass --internal to import them as plain keys, or --internal=false to skip them.\n\n" +
			"Keys keep the TTLs that the file has. In CSV, use a column named ttl (3600, 90m or 7d) or expires\n" +
			"(a time in RFC 3339). Expired keys, and keys with a lease but no TTL, are counted and skipped.",
		Example: "  kvctl import users.csv --dry-run\n" +
			"  kvctl import acme.jsonl.gz --queues\n" +
			"  kvctl import snapshot.db --into '{etcd/default/1}k'\n" +
			"  consul kv export | kvctl import -",
		Args: cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if f.overwrite && f.createOnly {
				return cli.Usagef("--overwrite and --create-only are mutually exclusive")
			}
			if err := checkQueueFlags(f.queues, f.requeue, f.into); err != nil {
				return err
			}
			f.skipsReserved = cmd.Flags().Changed("internal") && !f.internal

			// Opening a named pipe blocks until it has a writer.
			file, err := cli.Await(cmd.Context(), func() (*keyfile.File, error) { return keyfile.Open(args[0], a.Stdin, f.Options) })
			if errors.Is(err, context.Canceled) {
				return err
			}
			if err != nil {
				return &cli.UsageError{Err: err}
			}

			if f.queues && !file.Rereadable() {
				return cli.Usagef("--queues checks all jobs before it adds any, so it cannot read a pipe: save the input to a file")
			}

			file.WrapPipe(func(pipe io.Reader) io.Reader { return cli.Interruptible(a, pipe) })
			return a.WithClientForAllKeys(cmd, func(ctx context.Context, c *client.Client) error {
				return importFile(ctx, a, c, args[0], file, &f)
			})
		},
	}

	cmd.Flags().StringVar(&f.Format, "format", "",
		"file `format`, if it cannot be detected: "+strings.Join(keyfile.Formats, ", "))
	cmd.Flags().StringVar(&f.Charset, "charset", "", "character `encoding` of non-UTF-8 input, such as windows-1252")
	cmd.Flags().StringVar(&f.into, "into", "", "prepend prefix `P` to each key")
	cmd.Flags().BoolVar(&f.createOnly, "create-only", false, "keep existing keys that differ")
	cmd.Flags().BoolVar(&f.overwrite, "overwrite", false, "replace existing keys that differ")
	cmd.Flags().BoolVar(&f.internal, "internal", false,
		"import reserved keys as plain keys, which can double the jobs of a queue in use; --internal=false skips them")
	cmd.Flags().BoolVar(&f.queues, "queues", false, "add the jobs in the file to their queues")
	cmd.Flags().BoolVar(&f.requeue, "requeue", false, requeueUsage)
	cmd.Flags().BoolVar(&f.dryRun, "dry-run", false, "count the changes without applying them")
	cmd.Flags().BoolVar(&f.withLeased, "with-leased", false, "import all keys with a TTL or lease as permanent keys, even expired ones")
	return cmd
}

func importFile(ctx context.Context, a *cli.App, c *client.Client, name string, file *keyfile.File, f *importFlags) error {
	result := importResult{File: name}

	var jobs *jobLoader
	if f.queues {
		jobs = &jobLoader{app: a, client: c, requeue: f.requeue, dryRun: f.dryRun}
		result.Jobs = &jobs.result
	}

	// If possible, validate the whole file before writing anything.
	if file.Rereadable() {
		if err := checkFile(ctx, a, c, file, f, jobs); err != nil {
			return cmp.Or(ctx.Err(), result.withImportedCount(err))
		}
	}

	label := "importing"
	if f.dryRun {
		label = "comparing"
	}
	err := jobs.load(ctx, file.Entries(), func() error { return newLoader(a, c, f, &result).load(ctx, file, label) })
	result.Notes = file.Notes()
	if err != nil {
		return result.withImportedCount(err)
	}
	return printImported(a, &result, f)
}

// checkFile is the first pass over a file. It also plans the jobs, unless that loader is nil.
func checkFile(ctx context.Context, a *cli.App, c *client.Client, file *keyfile.File, f *importFlags, jobs *jobLoader) error {
	checker := newLoader(a, c, f, new(importResult))
	checker.checksOnly = true
	checker.jobs = jobs
	if err := checker.load(ctx, file, "checking"); err != nil || jobs == nil {
		return err
	}

	// A user who may not read the keys can still add them.
	existing, err := c.Internal().GetEach(ctx, checker.sample, 0 /* revision */, func(string) bool { return false })
	if err != nil && !errors.Is(err, client.ErrDenied) {
		return err
	}
	return jobs.plan(ctx, len(existing) > 0)
}

// newLoader returns the loader for one pass of an import.
func newLoader(a *cli.App, c *client.Client, f *importFlags, result *importResult) *loader {
	l := &loader{app: a, client: c, flags: f, result: result}
	if f.onlyAdds() && !f.dryRun {
		l.diff = newImportDiff()
	}
	return l
}

// load is one pass over a file. label is that of the progress bar.
func (l *loader) load(ctx context.Context, file *keyfile.File, label string) error {
	f := l.flags
	err := eachEntry(ctx, l.app, file, label, f, func(e keyfile.Entry) error {
		if owner, ok := cli.QueueOf(e.Key); ok && f.queues {
			return l.scanQueueKey(owner, e)
		}

		switch selected := selects(f.into, e.Key, f.internal); {
		case !selected && !f.skipsReserved:
			return fmt.Errorf("%w, such as %.100q", errReservedKeys, e.Key)
		case !selected:
			l.result.Reserved++
			return nil
		}

		if l.jobs != nil && len(l.sample) < maxBatchKeys {
			l.sample = append(l.sample, e.Key)
		}
		err := l.checkEntry(e)
		onlyValidates := l.checksOnly && l.diff == nil
		if err != nil || onlyValidates {
			return err
		}
		return l.add(ctx, e)
	})
	if err != nil {
		return err
	}

	if err := l.flush(ctx); err != nil || l.diff == nil {
		return err
	}
	return l.diff.err()
}

// scanQueueKey passes a key of a queue to the loader of the jobs, if this pass has one.
func (l *loader) scanQueueKey(owner queue.Prefix, e keyfile.Entry) error {
	if l.jobs == nil {
		return nil
	}
	if err := l.checkEntry(e); err != nil {
		return err
	}
	if err := l.jobs.scan(owner, e); err != nil {
		return &badFileError{fmt.Errorf("line %d: %w", e.Line, err)}
	}
	return nil
}

// withImportedCount annotates err with the number of keys written so far.
func (d *importResult) withImportedCount(err error) error {
	switch {
	case d.Keys > 0 && errors.Is(err, errKeysDiffer):
		return fmt.Errorf("wrote only the %s that did not exist: %w", cli.CountText(d.Keys, "key"), err)
	case d.Keys > 0:
		return fmt.Errorf("import stopped after writing %s; rerun the command to resume: %w", cli.CountText(d.Keys, "key"), err)
	case cli.IsErrorType[*badFileError](err), errors.Is(err, errReservedKeys), errors.Is(err, errKeysDiffer):
		return fmt.Errorf("nothing was written: %w", err)
	}
	return err
}

func printImported(a *cli.App, result *importResult, f *importFlags) error {
	text := fmt.Sprintf("wrote %s", cli.CountText(result.Keys, "key"))
	if f.dryRun {
		text = fmt.Sprintf("would add %s and change %d; %d are the same",
			cli.CountText(result.Added, "key"), result.Changed, result.Same)
	} else if result.Same > 0 {
		text += fmt.Sprintf("; %d unchanged", result.Same)
	}
	if result.Changed > 0 && f.onlyAdds() {
		text += "; changes require --overwrite"
	}
	if result.Existing > 0 {
		text += fmt.Sprintf("; kept %d existing keys", result.Existing)
	}
	if result.SkippedLeased > 0 {
		text += skippedText(result.SkippedLeased)
	}
	if result.Reserved > 0 {
		text += "; skipped " + cli.CountText(result.Reserved, "reserved key")
	}

	for _, note := range result.Notes {
		fmt.Fprintln(a.Stderr, "kvctl: "+note)
	}
	headers := []string{"FILE", "KEYS", "EXISTING", "SKIPPED", "ADDED", "CHANGED", "UNCHANGED", "RESERVED"}
	cells := []any{result.File, result.Keys, result.Existing, result.SkippedLeased, result.Added, result.Changed, result.Same, result.Reserved}
	headers, cells, text = result.Jobs.describe(f.dryRun, headers, cells, text)
	return a.PrintRow(result, headers, cells, text)
}

// eachEntry calls do for each entry in the file, with --into prepended to its key, and shows a progress bar. As in a
// restore, mirror cursors and the records of etcd keyspaces are omitted, and ephemeral znodes and expired keys count as
// leased.
func eachEntry(
	ctx context.Context, a *cli.App, file *keyfile.File, label string, f *importFlags, do func(keyfile.Entry) error,
) error {
	bar := cli.NewProgressBar(a.Stderr, label)
	defer bar.Clear()

	count := 0
	for entry, err := range file.Entries() {
		if err != nil {
			return &badFileError{err}
		}
		if err := ctx.Err(); err != nil {
			return err
		}

		entry.Key = f.into + entry.Key
		if internalkeys.IsMirrorCursor(entry.Key) || kvdpb.IsKeyspaceRecord([]byte(entry.Key)) {
			continue
		}
		if f.withLeased {
			entry.Expires = time.Time{}
		}
		expired := !entry.Expires.IsZero() && !time.Now().Before(entry.Expires)
		entry.Leased = entry.Leased || expired || internalkeys.IsEphemeral(client.KeyValue{Key: entry.Key, Value: entry.Value})
		if err := do(entry); err != nil {
			return err
		}

		count++
		fraction := -1.0 // unknown
		if read, size := file.Progress(); size > 0 {
			fraction = float64(read) / float64(size)
		}
		bar.Show(fraction, cli.CountText(count, "key"))
	}
	return nil
}
