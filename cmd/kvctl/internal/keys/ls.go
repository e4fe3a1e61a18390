package keys

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/proto/reserved"
)

// errEmptyFolder sets the exit status of an ls that found nothing.
var errEmptyFolder = errors.New("no keys found")

func newLs(a *cli.App) *cobra.Command {
	var space keyspace
	limit := 0
	internal := false
	cmd := &cobra.Command{
		Use:   "ls [DIR]",
		Short: "List keys as a directory tree, one level at a time",
		Long: "List keys as if they were files, using '/' as the directory separator. Given the keys a, users/1 and users/2, 'kvctl\n" +
			"ls' prints a and users/, and 'kvctl ls users/' prints users/1 and users/2. Keys are printed in full, so you can pass\n" +
			"them to other commands.\n\n" +
			"The listing comes from a consistent snapshot, and is fast even if subdirectories contain many keys. Internal keys,\n" +
			"such as queue data, are hidden unless DIR is an internal directory. Data written through the etcd, Consul or\n" +
			"ZooKeeper API is in separate keyspaces, which are named on stderr.\n\n" +
			"If you may read only parts of DIR, those are listed, each from its own snapshot.\n\n" +
			"Exits with status 4 if no keys are found.",
		Example:           "  kvctl ls\n  kvctl ls users/ --limit 20\n  kvctl ls --keyspace consul/dc1",
		Args:              cli.UsageArgs(cobra.MaximumNArgs(1)),
		ValidArgsFunction: space.completeKeys(a),
		RunE: func(cmd *cobra.Command, args []string) error {
			if limit < 0 {
				return cli.Usagef("invalid --limit %d: must not be negative", limit)
			}
			return space.withClient(a, cmd, cli.LongTimeout, func(ctx context.Context, c *client.Client) error {
				return ls(ctx, a, c, &space, strings.Join(args, ""), limit, internal, !cmd.Flags().Changed(internalFlag))
			})
		},
	}

	cmd.Flags().IntVar(&limit, "limit", 1000, "list at most `N` entries (0 for no limit)")
	cmd.Flags().BoolVar(&internal, internalFlag, false, "include kvd's internal keys")
	space.addFlag(cmd)
	return cmd
}

func ls(ctx context.Context, a *cli.App, c *client.Client, space *keyspace, name string, limit int, showInternal, notesHidden bool) error {
	keys, err := c.Internal().Readable(ctx)
	if err != nil {
		return err
	}

	var found []client.Entry // unused for text output, which is streamed
	var hidden []string
	count := 0
	more := false
	showInternal = showInternal || internalkeys.Match(space.storedKey(name))

	for entry, err := range listFolder(ctx, keys, space, name) {
		if err != nil {
			return err
		}

		if !showInternal {
			isInternal, err := internalkeys.MatchEntry(ctx, keys, entry)
			if err != nil {
				return err
			}
			if isInternal {
				if len(hidden) < len(reserved.Areas) {
					hidden = append(hidden, entry.Name)
				}
				continue
			}
		}

		more = limit > 0 && count == limit
		if more {
			break
		}
		count++
		if a.Output != cli.OutputText {
			found = append(found, entry)
		} else if _, err := fmt.Fprintln(a.Stdout, cli.KeyField(entry.Name)); err != nil {
			return err
		}
	}

	// Print and flush the names before the messages about them.
	if err := errors.Join(printEntries(a, found, more), a.Stdout.Flush()); err != nil {
		return err
	}
	if more && a.Output != cli.OutputJSON {
		fmt.Fprintf(a.Stderr, "kvctl: output truncated to %d entries: increase --limit to see more\n", limit)
	}
	for _, directory := range hidden {
		if err := printKeyspaces(ctx, a, keys, directory); err != nil {
			return err
		}
	}
	if len(hidden) > 0 && notesHidden && !a.NoteSkippedKeysAt(folderOf(name), true /* hasInternalFlag */) {
		a.PrintHint("internal keys are hidden: use --%s to show them", internalFlag)
	}

	if count == 0 {
		return errEmptyFolder
	}
	return nil
}

func printEntries(a *cli.App, found []client.Entry, more bool) error {
	switch a.Output {
	case cli.OutputJSON:
		return a.PrintJSON(jsonapi.Folder{Entries: jsonapi.NewEntries(found), More: more})
	case cli.OutputTable:
		t := a.NewTable("NAME", "KIND")
		for _, e := range found {
			kind := "key"
			if e.Folder {
				kind = "folder"
			}
			t.AddRow(cli.FormatCell(e.Name), kind)
		}
		return t.Flush()
	}
	return nil
}

// folderOf returns the key prefix for a directory name, adding the trailing slash if it is missing.
func folderOf(name string) string {
	if name == "" || strings.HasSuffix(name, "/") {
		return name
	}
	return name + "/"
}

// listFolder yields the entries of a directory in order. If name has no trailing slash and is itself a key, that key is
// yielded first.
func listFolder(ctx context.Context, keys *client.Readable, space *keyspace, name string) iter.Seq2[client.Entry, error] {
	return func(yield func(client.Entry, error) bool) {
		folder := folderOf(name)
		if folder != name {
			key := space.storedKey(name)
			for kv, err := range keys.Range(ctx, client.From(key), client.To(key+"\x00"), client.KeysOnly()) {
				entry := client.Entry{Name: space.plain(kv).Key}
				if !yield(entry, err) || err != nil || !keys.Overlaps(space.storedKey(folder)) {
					return
				}
			}
		}

		for e, err := range keys.List(ctx, space.storedKey(folder), "") {
			e.Name = strings.TrimPrefix(e.Name, space.prefix)
			if space.isMetadata(e.Name) {
				continue
			}
			if !yield(e, err) {
				return
			}
		}
	}
}
