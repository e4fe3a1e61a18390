package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// internalFlag is the name of the flag that includes reserved keys in a command.
const internalFlag = "internal"

type delFlags struct {
	prefix     string
	start, end string
	allKeys    bool
	folder     bool
	internal   bool
	queues     cli.QueueFlag
	ifRevision uint64
	prev       bool
	fences     fenceFlags
}

// DeletedJSON is the JSON output of del.
type DeletedJSON struct {
	jsonapi.DeleteResponse
	cli.QueueCounts
}

func newDel(a *cli.App) *cobra.Command {
	var f delFlags
	cmd := &cobra.Command{
		Use:     "del KEY | del -r DIR | del --prefix P | del --start S [--end E] | del --all",
		Aliases: []string{"rm"},
		Short:   "Delete a key or a range of keys",
		Long: "Delete a key, all keys with a prefix, or all keys from --start (inclusive) to --end (exclusive). Prints the number\n" +
			"of keys deleted, which may be 0.\n\n" +
			"'kvctl del -r users' deletes the key users and everything under users/, but not users2 (see 'kvctl ls').\n\n" +
			"kvd also stores internal data, such as queues, as keys. A range spares these keys, unless you pass\n" +
			"--internal or the range lies inside a reserved prefix.\n\n" +
			"The queues whose names begin with a --prefix or DIR/ are counted but left out. With --queues, they are purged after\n" +
			"the keys are deleted, and their pauses end.\n\n" +
			"A delete of up to 10,000 keys is atomic. A larger one may proceed in batches, which spare newer keys.",
		Example:           "  kvctl del greeting\n  kvctl del --prefix users/\n  kvctl rm -r users\n  kvctl del --prefix '{acme}/' --queues",
		Args:              cli.UsageArgs(rejectSecondKey),
		ValidArgsFunction: a.CompleteKeys,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.check(cmd, args); err != nil {
				return err
			}
			if len(args) == 1 && !f.folder {
				return delKey(a, cmd, args[0], f)
			}
			return delMany(a, cmd, args, f)
		},
	}

	cmd.Flags().BoolVarP(&f.folder, "recursive", "r", false, "delete KEY and everything under KEY/")
	cmd.Flags().StringVar(&f.prefix, "prefix", "", "delete all keys with prefix `P`")
	cmd.Flags().StringVar(&f.start, "start", "", "delete all keys at or after `S`, in byte order")
	cmd.Flags().StringVar(&f.end, "end", "", "delete all keys before `E`, in byte order")
	cmd.Flags().BoolVar(&f.allKeys, "all", false, "delete all keys in the cluster, including internal keys")
	cmd.Flags().BoolVar(&f.internal, internalFlag, false, "also delete kvd's internal keys")
	f.queues.AddFlag(cmd, "with --prefix or -r, also delete the queues whose names begin with the prefix")
	cmd.Flags().Uint64Var(&f.ifRevision, "if-revision", 0, "delete KEY only if its mod revision is `R`")
	cmd.Flags().BoolVar(&f.prev, "prev", false, "print the deleted value (including metadata with -o json)")
	f.fences.addFlags(cmd)
	a.AddTraceFlag(cmd)
	return cmd
}

// rejectSecondKey rejects a second argument as ambiguous: other tools treat it as either another key or the end of a
// range.
func rejectSecondKey(cmd *cobra.Command, args []string) error {
	if len(args) > 1 {
		return fmt.Errorf("%s accepts one key, received %d: delete them individually, atomically with 'kvctl txn', or as a range with --start and --end",
			cmd.CalledAs(), len(args))
	}
	return nil
}

// check verifies that the arguments select keys in exactly one way.
func (f *delFlags) check(cmd *cobra.Command, args []string) error {
	changed := cmd.Flags().Changed
	hasBounds := changed("start") || changed("end")
	selectors := 0
	for _, given := range []bool{len(args) > 0, changed("prefix"), hasBounds, f.allKeys} {
		if given {
			selectors++
		}
	}

	emptyPrefix := changed("prefix") && f.prefix == ""
	hasName := len(args) > 0 && args[0] != ""
	singleKey := len(args) > 0 && !f.folder
	needsSingleKey := changed("if-revision") || f.prev || len(f.fences) > 0
	switch {
	case selectors != 1:
		return cli.Usagef("specify exactly one of KEY, -r DIR, --prefix, --start/--end or --all")
	case emptyPrefix:
		return cli.Usagef("an empty --prefix would delete all keys: use --all if that is intended")
	case changed("start") && f.start == "":
		return cli.Usagef("--start is empty: omit it to delete from the first key, or use --all to delete all keys")
	case changed("end") && f.end == "":
		return cli.Usagef("--end is empty: omit it to delete through the last key")
	case f.end != "" && f.end <= f.start:
		return cli.Usagef("the range is empty: end %q must sort after start %q", f.end, f.start)
	case f.folder && !hasName:
		return cli.Usagef("specify a directory, or use --all to delete all keys")
	case f.queues.Include && f.prefix == "" && !f.folder:
		return cli.Usagef("--queues requires --prefix or -r (for one queue, use 'kvctl queue purge')")
	case needsSingleKey && !singleKey:
		return cli.Usagef("--if-revision, --prev and --fence require a single KEY (for multiple keys, use 'kvctl txn')")
	}
	return nil
}

func delKey(a *cli.App, cmd *cobra.Command, key string, f delFlags) error {
	var opts []client.DeleteOption
	if cmd.Flags().Changed("if-revision") {
		opts = append(opts, client.IfRevision(f.ifRevision))
	}
	if f.prev {
		opts = append(opts, client.WithPrev())
	}
	for _, fence := range f.fences {
		opts = append(opts, client.WithFence(fence.Lock, fence.Token))
	}

	return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
		res, err := c.Delete(ctx, key, opts...)
		err = cli.SettleOutcome(cmd.Context(), err, func(s client.Settled) error {
			res = client.DeleteResult{Deleted: s.Deleted, Revision: s.Revision, Prev: s.Prev}
			return nil
		})
		if err != nil {
			return err
		}
		return printDel(a, res, f.prev)
	})
}

func delMany(a *cli.App, cmd *cobra.Command, args []string, f delFlags) error {
	if f.folder {
		f.prefix = folderOf(args[0])
	}
	queues := cli.QueueSet(f.prefix)
	a.NoteSkippedKeys(cmd, cli.Selection{Prefix: f.prefix, Start: f.start, End: f.end})

	return a.WithClient(cmd, cli.LongTimeout, func(ctx context.Context, c *client.Client) error {
		if f.queues.Include {
			if err := queues.RequireAll(ctx, c); err != nil {
				return err
			}
		}

		var res client.DeleteResult
		var err error
		switch {
		case f.allKeys:
			res, err = c.DeleteAll(ctx)
		case f.folder:
			res, err = delFolder(ctx, c, args[0], f.selection())
		default:
			res, err = c.DeleteKeys(ctx, f.selection()...)
		}
		if err != nil && res.Deleted > 0 {
			return fmt.Errorf("%w (%d keys were already deleted)", err, res.Deleted)
		}
		if err != nil {
			return err
		}

		// The queues go last, because a handler that still finds its keys may push further jobs.
		var counts cli.QueueCounts
		if f.queues.Include {
			counts, err = queues.Delete(ctx, c)
			if err != nil {
				return fmt.Errorf("%w (%s and %s were already deleted)", err, cli.CountText(res.Deleted, "key"), cli.CountText(counts.Jobs, "job"))
			}
		} else if f.prefix != "" && f.queues.CountsLeftOut() {
			counts.LeftOut = a.CountLeftOut(ctx, c, queues, f.internal)
		}
		return printDelMany(a, res, counts, f.queues.Include)
	})
}

func printDelMany(a *cli.App, res client.DeleteResult, counts cli.QueueCounts, withQueues bool) error {
	if !withQueues && a.Output != cli.OutputJSON {
		return printDel(a, res, false /* withPrev */)
	}
	asJSON := DeletedJSON{DeleteResponse: jsonapi.DeleteResponse{Deleted: res.Deleted, Revision: res.Revision}, QueueCounts: counts}
	return a.PrintRow(asJSON, []string{"DELETED", "REVISION", "JOBS"}, []any{res.Deleted, res.Revision, counts.Jobs},
		fmt.Sprintf("deleted %s and %s", cli.CountText(res.Deleted, "key"), counts.Text()))
}

// selection returns the options for the flags that are set.
func (f *delFlags) selection() (keys []client.SelectOption) {
	if f.prefix != "" {
		keys = append(keys, client.Prefix(f.prefix))
	}
	if f.start != "" {
		keys = append(keys, client.From(f.start))
	}
	if f.end != "" {
		keys = append(keys, client.To(f.end))
	}
	if f.internal {
		keys = append(keys, client.IncludeReserved())
	}
	return keys
}

// delFolder deletes the key name and its contents, the keys under name/. It is atomic if a delete of the contents is.
func delFolder(ctx context.Context, c *client.Client, name string, contents []client.SelectOption) (client.DeleteResult, error) {
	if folderOf(name) == name {
		return c.DeleteKeys(ctx, contents...)
	}

	txn, err := c.Txn(ctx, client.Txn{Then: []client.Op{client.OpDeleteRange(contents...), client.OpDelete(name)}})
	if err == nil {
		deleted := client.DeleteResult{Deleted: txn.Results[0].Count + txn.Results[1].Count, Revision: txn.Revision}
		return deleted, cmp.Or(txn.Results[0].Err, txn.Results[1].Err)
	}
	// ErrInvalid is the error for the keys of several etcd keyspaces, for example.
	tooLarge := errors.Is(err, client.ErrTooManyKeys) || errors.Is(err, client.ErrInvalid)
	if !tooLarge || errors.Is(err, client.ErrOutcomeUnknown) {
		return client.DeleteResult{}, err
	}

	result, err := c.DeleteKeys(ctx, contents...)
	if err != nil {
		return result, err
	}
	keyResult, err := c.Delete(ctx, name)
	result.Deleted += keyResult.Deleted
	result.Revision = max(result.Revision, keyResult.Revision)
	return result, err
}

func printDel(a *cli.App, res client.DeleteResult, withPrev bool) error {
	switch {
	case a.Output == cli.OutputJSON:
		return a.PrintJSON(jsonapi.DeleteResponse{Deleted: res.Deleted, Revision: res.Revision, Prev: jsonapi.PrevKeyValue(res.Prev, jsonapi.AllFields)})
	case a.Output == cli.OutputTable:
		return printWriteTable(a, []string{"DELETED", "REVISION"}, []any{res.Deleted, res.Revision}, withPrev, res.Prev)
	case withPrev:
		return printPrev(a, res.Prev)
	case res.Deleted == 0:
		_, err := fmt.Fprintln(a.Stdout, "deleted 0: there was nothing to delete")
		return err
	default:
		_, err := fmt.Fprintf(a.Stdout, "deleted %d\n", res.Deleted)
		return err
	}
}
