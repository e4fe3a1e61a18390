package keys

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

type watchFlags struct {
	space            keyspace
	key              string
	oneKey           bool
	prefix           string
	start, end       string
	fromRevision     uint64
	initial          bool
	prev             bool
	putsOnly         bool
	deletesOnly      bool
	progressInterval time.Duration
	limit            int
	command          []string
}

func newWatch(a *cli.App) *cobra.Command {
	var f watchFlags
	cmd := &cobra.Command{
		Use:   "watch [KEY] [-- COMMAND ARGS...]",
		Short: "Watch keys for changes",
		Long: "Stream changes until interrupted. Watch a single KEY, a --prefix, or a range from --start to --end; by default, all\n" +
			"keys are watched. Events arrive in revision order across all shards. Each line contains the revision, event type\n" +
			"(put or delete), key and value, separated by tabs and quoted as in 'kvctl range'. With -o json, each line is an\n" +
			"object.\n\n" +
			"If COMMAND is given, it is run sequentially, once per event. It receives the event as JSON on stdin, with\n" +
			"KVD_WATCH_TYPE, KVD_WATCH_REVISION, KVD_WATCH_KEY and KVD_WATCH_VALUE set in its environment. The key and value\n" +
			"variables are omitted if they are too long or contain NUL bytes. The watch stops if COMMAND fails.",
		Example: "  kvctl watch --prefix 'services/{web}/' --initial\n  kvctl watch config --from-revision 773259273240576 -o json\n" +
			"  kvctl watch config -- systemctl reload app",
		ValidArgsFunction: f.space.completeKeys(a),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.check(cmd, args, a.Output); err != nil {
				return err
			}
			return f.space.withClient(a, cmd, 0, func(ctx context.Context, c *client.Client) error { return watch(ctx, a, c, &f) })
		},
	}

	cmd.Flags().StringVar(&f.prefix, "prefix", "", "watch keys with prefix `P`")
	cmd.Flags().StringVar(&f.start, "start", "", "watch keys starting at `S` (inclusive)")
	cmd.Flags().StringVar(&f.end, "end", "", "watch keys up to `E` (exclusive)")
	cmd.Flags().Uint64Var(&f.fromRevision, "from-revision", 0, "start watching at revision `R`, inclusive (0 starts from now)")
	cmd.Flags().BoolVar(&f.initial, "initial", false, "print a consistent snapshot of the current keys first")
	cmd.Flags().BoolVar(&f.prev, "prev", false,
		"with -o json, include each key's previous version unless it has been compacted (up to 4 MiB per revision)")
	cmd.Flags().BoolVar(&f.putsOnly, "puts-only", false, "print only put events")
	cmd.Flags().BoolVar(&f.deletesOnly, "deletes-only", false, "print only delete events")
	cli.DurationVar(cmd.Flags(), &f.progressInterval, "progress", 0, "with -o json, emit a progress notification at this interval")
	cmd.Flags().IntVar(&f.limit, "limit", 0, "exit after `N` events (0 for no limit)")
	f.space.addFlag(cmd)
	return cmd
}

func (f *watchFlags) check(cmd *cobra.Command, args []string, output string) error {
	args, command, err := cli.SplitCommand(cmd, args)
	if err != nil {
		return err
	}
	f.command = command

	changed := cmd.Flags().Changed
	if len(args) > 1 {
		return cli.Usagef("accepts at most one key, received %d: use -- before the command", len(args))
	}
	if len(args) == 1 {
		f.key, f.oneKey = args[0], true
	}

	switch {
	case f.oneKey && (changed("prefix") || changed("start") || changed("end")):
		return cli.Usagef("KEY cannot be used with --prefix, --start or --end")
	case f.initial && changed("from-revision"):
		return cli.Usagef("--initial and --from-revision are mutually exclusive")
	case f.putsOnly && f.deletesOnly:
		return cli.Usagef("--puts-only and --deletes-only are mutually exclusive")
	case f.limit < 0:
		return cli.Usagef("invalid --limit %d: must not be negative", f.limit)
	case f.end != "" && f.end <= max(f.start, f.prefix), f.prefix != "" && f.start > f.prefix && !strings.HasPrefix(f.start, f.prefix):
		return cli.Usagef("the range is empty: no key can match --prefix %q, --start %q and --end %q", f.prefix, f.start, f.end)
	case output == cli.OutputTable:
		return cli.Usagef("watch does not support table output: use -o text or json")
	case output != cli.OutputJSON && (f.prev || f.progressInterval > 0) && len(f.command) == 0:
		return cli.Usagef("--prev and --progress require -o json")
	}
	return nil
}

func (f *watchFlags) options() []client.WatchOption {
	var opts []client.WatchOption
	add := func(enabled bool, opt client.WatchOption) {
		if enabled {
			opts = append(opts, opt)
		}
	}

	add(f.oneKey, client.Key(f.space.storedKey(f.key)))
	prefix := f.space.storedKey(f.prefix)
	add(!f.oneKey && prefix != "", client.Prefix(prefix))
	add(f.start != "", client.From(f.space.storedKey(f.start)))
	add(f.end != "", client.To(f.space.storedKey(f.end)))
	add(f.fromRevision != 0, client.FromRevision(f.fromRevision))
	add(f.initial, client.Initial())
	add(f.prev, client.WithPrev())
	add(f.putsOnly, client.PutsOnly())
	add(f.deletesOnly, client.DeletesOnly())
	add(f.progressInterval != 0, client.Progress(f.progressInterval))
	return opts
}

// watch prints changes until it is interrupted or --timeout has passed, neither of which is an error once the watch has
// started. If the output or the program cannot keep up, the client ends the watch. Then watch starts a new one at the next
// revision.
func watch(ctx context.Context, a *cli.App, c *client.Client, f *watchFlags) error {
	if _, err := c.Admin().ClusterMap(ctx); err != nil {
		return err
	}

	w := &watchWriter{App: a, flags: f}
	for {
		err := w.printAll(ctx, c)
		var slow *client.SlowWatchError
		switch {
		case errors.As(err, &slow):
			f.initial, f.fromRevision = false, slow.Revision+1
			continue
		case !w.started && errors.Is(ctx.Err(), context.DeadlineExceeded):
			return errWatchNotStarted
		case err == nil, ctx.Err() != nil && errors.Is(err, ctx.Err()):
			if w.printedUpTo != 0 {
				fmt.Fprintf(a.Stderr, "kvctl: caught up to revision %d: resume with --from-revision %d\n", w.printedUpTo, w.printedUpTo+1)
			}
			return nil
		}

		if cli.IsErrorType[*client.CompactedError](err) {
			return &historyLostError{err}
		}
		return err
	}
}

// historyLostError ends a watch whose next changes have been compacted.
type historyLostError struct{ err error }

func (e *historyLostError) Error() string { return e.err.Error() }
func (e *historyLostError) Unwrap() error { return e.err }

// watchWriter prints the events of a watch, or runs a program for each.
type watchWriter struct {
	*cli.App
	flags       *watchFlags
	count       int
	started     bool   // all leaders have accepted the watch, and returned the initial keys
	printedUpTo uint64 // all events up to this revision have been printed
}

// printAll prints events until the watch ends or --limit is reached.
func (w *watchWriter) printAll(ctx context.Context, c *client.Client) error {
	var requester client.ProgressRequester
	// Request an update as soon as all leaders have accepted the watch, even if no key changes.
	requester.UpTo(max(w.flags.fromRevision, 1))
	for u, err := range c.Watch(ctx, append(w.flags.options(), client.WithProgressRequester(&requester))...) {
		if err != nil {
			return err
		}

		w.started = u.Revision != 0
		u.Events = w.flags.space.plainEvents(u.Events)
		for i, e := range u.Events {
			if err := w.handle(ctx, e, u.Initial); err != nil {
				return err
			}
			w.count++
			if w.count == w.flags.limit {
				w.setPrinted(u, i+1)
				return nil
			}
		}

		w.printedUpTo = u.Revision
		if len(u.Events) == 0 && len(w.flags.command) == 0 && w.flags.progressInterval > 0 {
			if err := w.PrintJSON(view.Progress{Type: "progress", Revision: u.Revision}); err != nil {
				return err
			}
		}
		if err := w.Stdout.Flush(); err != nil {
			return fmt.Errorf("write output: %w", err)
		}
	}
	return nil
}

// setPrinted sets printedUpTo after the first n events of an update.
func (w *watchWriter) setPrinted(u client.Update, n int) {
	switch {
	case n == len(u.Events):
		w.printedUpTo = u.Revision
	case u.Initial: // the other events may have lower revisions
	default:
		w.printedUpTo = u.Events[n].KV.ModRevision - 1
	}
}

// handle prints an event, or runs the program for it.
func (w *watchWriter) handle(ctx context.Context, e *client.Event, initial bool) error {
	j := view.NewEvent(e, initial)
	switch {
	case len(w.flags.command) > 0:
		return w.runProgram(ctx, e, j)
	case w.Output == cli.OutputJSON:
		return w.PrintJSON(j)
	}
	line := append(strconv.AppendUint(nil, e.KV.ModRevision, 10), '\t')
	line = append(append(line, j.Type...), '\t')
	line = append(append(line, cli.KeyField(e.KV.Key)...), '\t')
	line = append(append(line, cli.ValueField(e.KV.Value)...), '\n')
	_, err := w.Stdout.Write(line)
	return err
}

// handlerGrace is how long the program may continue after the watch was interrupted, and again after SIGTERM.
const handlerGrace = 5 * time.Second

// runProgram runs the program for an event.
func (w *watchWriter) runProgram(ctx context.Context, e *client.Event, j view.Event) error {
	input, err := cli.MarshalJSON(j)
	if err != nil {
		return err
	}

	cmd := exec.Command(w.flags.command[0], w.flags.command[1:]...) //nolint:noctx // cli.RunWhile ends it gracefully
	cmd.Env = append(w.SubprocessEnv("KVD_WATCH_"), "KVD_WATCH_TYPE="+j.Type, "KVD_WATCH_REVISION="+strconv.FormatUint(e.KV.ModRevision, 10))
	cmd.Env = cli.AppendVariable(cli.AppendVariable(cmd.Env, "KVD_WATCH_KEY", e.KV.Key), "KVD_WATCH_VALUE", string(e.KV.Value))
	cmd.Stdin = bytes.NewReader(append(input, '\n'))
	cmd.Stdout = w.RawStdout
	cmd.Stderr = w.RawStderr

	runCtx, cancel := cli.DelayCancellation(ctx, handlerGrace)
	defer cancel()
	if err := cli.RunWhile(ctx, runCtx, cmd, handlerGrace); err != nil {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		return &commandError{command: w.flags.command[0], revision: e.KV.ModRevision, err: err}
	}
	return nil
}

// commandError is returned if the program of a watch has failed. It does not wrap the program's exit status, because kvctl
// exits with its own.
type commandError struct {
	command  string
	revision uint64
	err      error
}

func (e *commandError) Error() string {
	return fmt.Sprintf("%s failed for the event at revision %d: %v", e.command, e.revision, e.err)
}
