package keys

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/revision/pointintime"
)

type watchFlags struct {
	space            keyspace
	key              string
	oneKey           bool
	prefix           string
	start, end       string
	fromRevision     uint64
	since, until     cli.PointFlag
	initial          bool
	prev             bool
	times            bool
	putsOnly         bool
	deletesOnly      bool
	progressInterval time.Duration
	limit            int
	command          []string
}

func newWatch(a *cli.App) *cobra.Command {
	f := watchFlags{until: cli.PointFlag{MayBeFuture: true}}
	cmd := &cobra.Command{
		Use:   "watch [KEY] [-- COMMAND ARGS...]",
		Short: "Watch keys for changes",
		Long: "Stream changes until interrupted. Watch a single KEY, a --prefix, or a range from --start to --end; by default, all\n" +
			"keys are watched. Events arrive in revision order across all shards. Each line contains the revision, event type\n" +
			"(put or delete), key and value, separated by tabs and quoted as in 'kvctl range'. With -o json, each line is an\n" +
			"object, in which \"expired\" marks the deletion of a key whose TTL or lease has expired. \"last\" marks the last\n" +
			"event of a revision and the last initial key: to see only whole transactions, buffer events until then. If there\n" +
			"are no initial keys, only --progress shows that, with an immediate notification.\n\n" +
			"With --since, the watch first replays the history. With --until, it exits once it has printed all changes up to that\n" +
			"time, which may be in the future. \"--until now\" covers every write that was acknowledged before the command.\n\n" +
			"If COMMAND is given, it is run sequentially, once per event. It receives the event as JSON on stdin, with\n" +
			"KVD_WATCH_TYPE, KVD_WATCH_REVISION, KVD_WATCH_KEY and KVD_WATCH_VALUE set in its environment. The key and value\n" +
			"variables are unset if they exceed 64 KiB or contain a NUL byte, and COMMAND then fails unless it reads its stdin.\n" +
			"The watch stops if COMMAND fails.",
		Example: "  kvctl watch --prefix 'services/{web}/' --initial\n  kvctl watch config --from-revision 773259273240576 -o json\n" +
			"  kvctl watch --prefix catalog/ --since 5m --until now --times\n  kvctl watch config -- systemctl reload app",
		ValidArgsFunction: f.space.completeKeys(a),
		RunE: func(cmd *cobra.Command, args []string) error {
			a.RunsUntilInterrupted = true
			if err := f.check(cmd, args, a.Output); err != nil {
				return err
			}
			if f.space.api == "" {
				a.NoteSkippedKeys(cmd, cli.Selection{Prefix: f.prefix, Start: f.start, End: f.end})
			}
			return f.space.withClient(a, cmd, 0 /* timeout */, func(ctx context.Context, c *client.Client) error {
				return watch(ctx, a, c, &f)
			})
		},
	}

	cmd.Flags().StringVar(&f.prefix, "prefix", "", "watch keys with prefix `P`")
	cmd.Flags().StringVar(&f.start, "start", "", "watch keys starting at `S` (inclusive)")
	cmd.Flags().StringVar(&f.end, "end", "", "watch keys up to `E` (exclusive)")
	cmd.Flags().Uint64Var(&f.fromRevision, "from-revision", 0, "start watching at revision `R`, inclusive (0 starts from now)")
	cmd.Flags().Var(&f.since, "since", "start watching at this `TIME`, inclusive: "+cli.PointFormats)
	cmd.Flags().Var(&f.until, "until", "exit after the changes at this `TIME`: now, or the formats of --since")
	cmd.Flags().BoolVar(&f.initial, "initial", false, "print a consistent snapshot of the current keys first")
	cmd.Flags().BoolVar(&f.prev, "prev", false,
		"with -o json, include each key's previous version unless it has been compacted (up to 4 MiB per revision)")
	cmd.Flags().BoolVar(&f.times, "times", false, "begin each line with the time of its revision, which -o json always has")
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
		f.key = args[0]
		f.oneKey = true
	}

	hasRange := changed("prefix") || changed("start") || changed("end")
	endsBeforeStart := f.end != "" && f.end <= max(f.start, f.prefix)
	startsAfterPrefix := f.prefix != "" && f.start > f.prefix && !strings.HasPrefix(f.start, f.prefix)
	needsJSON := f.prev || f.progressInterval > 0
	emitsJSON := output == cli.OutputJSON || len(f.command) > 0
	switch {
	case f.oneKey && hasRange:
		return cli.Usagef("KEY cannot be used with --prefix, --start or --end")
	case f.putsOnly && f.deletesOnly:
		return cli.Usagef("--puts-only and --deletes-only are mutually exclusive")
	case f.limit < 0:
		return cli.Usagef("invalid --limit %d: must not be negative", f.limit)
	case endsBeforeStart || startsAfterPrefix:
		return cli.Usagef("the range is empty: no key can match --prefix %q, --start %q and --end %q", f.prefix, f.start, f.end)
	case output == cli.OutputTable:
		return cli.Usagef("watch does not support table output: use -o text or json")
	case f.progressInterval > 0 && len(f.command) > 0:
		return cli.Usagef("--progress cannot be used with COMMAND, which runs only for events")
	case needsJSON && !emitsJSON:
		return cli.Usagef("--prev and --progress require -o json")
	}
	return f.checkTimes(changed("from-revision"))
}

// checkTimes checks where the watch starts and ends, and turns --since into fromRevision.
func (f *watchFlags) checkTimes(hasFromRevision bool) error {
	switch {
	case f.initial && hasFromRevision:
		return cli.Usagef("--initial and --from-revision are mutually exclusive")
	case f.since.IsSet() && (f.initial || hasFromRevision):
		return cli.Usagef("--since cannot be used with --initial or --from-revision")
	case f.since.IsSet() && f.since.Form != pointintime.Now:
		f.fromRevision = f.since.First
	}

	if !f.until.IsSet() {
		return nil
	}
	endsNow := f.until.Form == pointintime.Now
	isOver := !client.TimeOf(f.until.First).After(time.Now())
	switch {
	case f.since.IsSet() && !endsNow && f.until.Last < f.since.First:
		return cli.Usagef("--until %s is before --since %s", &f.until, &f.since)
	case isOver && f.fromRevision == 0 && (!f.initial || !endsNow):
		return cli.Usagef("--until %s is not in the future, so the watch needs an earlier start: add --since", &f.until)
	}
	return nil
}

// options returns all options but the start and the end.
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
	add(f.prev, client.WithPrev())
	add(f.putsOnly, client.PutsOnly())
	add(f.deletesOnly, client.DeletesOnly())
	add(f.progressInterval != 0, client.Progress(f.progressInterval))
	return opts
}

// watch prints changes up to --until, or until it is interrupted or --timeout expires. Without --until, neither is an error once
// the watch has started. If the output or the command cannot keep up, the client cancels the watch, and watch resumes it from the next
// revision.
func watch(ctx context.Context, a *cli.App, c *client.Client, f *watchFlags) error {
	if _, err := c.Admin().ClusterMap(ctx); err != nil {
		return err
	}

	opts := f.options()
	if f.until.IsSet() {
		end, err := jsonapi.WatchEnd(ctx, c, f.until.Point, opts)
		if err != nil {
			return err
		}
		opts = append(opts, client.UntilRevision(end))
	}

	w := &watchWriter{App: a, flags: f}
	for {
		err := w.printAll(ctx, c, opts)
		interrupted := ctx.Err() != nil && errors.Is(err, ctx.Err())
		var slow *client.SlowWatchError
		switch {
		case errors.As(err, &slow):
			f.initial = false
			f.fromRevision = slow.Revision + 1
			continue
		case !w.started && errors.Is(ctx.Err(), context.DeadlineExceeded):
			return errWatchNotStarted
		case interrupted && f.until.IsSet():
			return fmt.Errorf("the watch has not reached --until, only revision %d: %w", w.printedUpTo, err)
		case err == nil || interrupted:
			if w.printedUpTo != 0 {
				fmt.Fprintf(a.Stderr, "kvctl: caught up to revision %d: resume with --from-revision %d\n",
					w.printedUpTo, w.printedUpTo+1)
			}
			return nil
		}

		if cli.IsErrorType[*client.CompactedError](err) {
			return &historyLostError{err}
		}
		return err
	}
}

// historyLostError is returned if the changes that a watch needs next have been compacted.
type historyLostError struct{ err error }

func (e *historyLostError) Error() string { return e.err.Error() }
func (e *historyLostError) Unwrap() error { return e.err }

// watchWriter prints watch events, or runs a command for each one.
type watchWriter struct {
	*cli.App
	flags       *watchFlags
	count       int
	started     bool   // the watch has its start revision, and has returned the initial keys
	printedUpTo uint64 // all events up to this revision have been printed
}

// printAll prints events until the watch ends or --limit is reached.
func (w *watchWriter) printAll(ctx context.Context, c *client.Client, opts []client.WatchOption) error {
	var requester client.ProgressRequester
	// Request an update as soon as the watch has started, even if no key changes.
	requester.UpTo(max(w.flags.fromRevision, 1))
	start := client.FromRevision(w.flags.fromRevision)
	if w.flags.initial {
		start = client.Initial()
	}
	opts = append(slices.Clip(opts), start, client.WithProgressRequester(&requester))

	var heldBack []*client.Event // the latest initial key, which is the last one if the rest is hidden metadata
	for update, err := range c.Watch(ctx, opts...) {
		if err != nil {
			return err
		}

		w.started = update.Revision != 0
		update.Events = append(heldBack, w.flags.space.plainEvents(update.Events)...)
		heldBack = nil
		if n := len(update.Events); n > 0 && !w.started {
			heldBack = []*client.Event{update.Events[n-1]}
			update.Events = update.Events[:n-1]
		}

		for i, e := range update.Events {
			event := watchEvent{
				Event: jsonapi.NewEvent(e, update.Initial, jsonapi.AllFields),
				Time:  client.TimeOf(e.KV.ModRevision).Format(jsonapi.TimeFormat),
				Last:  isLast(update, i),
			}
			if err := w.handle(ctx, e, event); err != nil {
				return err
			}
			w.count++
			if w.count == w.flags.limit {
				return w.flush(update, i+1)
			}
		}

		printsProgress := len(w.flags.command) == 0 && w.flags.progressInterval > 0
		if len(update.Events) == 0 && w.started && printsProgress {
			if err := w.PrintJSON(jsonapi.Progress{Type: "progress", Revision: update.Revision}); err != nil {
				return err
			}
		}
		if err := w.flush(update, len(update.Events)); err != nil {
			return err
		}
	}
	return nil
}

// watchEvent is an event in JSON.
type watchEvent struct {
	jsonapi.Event
	Time string `json:"time"`           // of its revision
	Last bool   `json:"last,omitempty"` // no further event belongs to its revision, or to the initial keys
}

// isLast reports whether event i of an update ends its revision, or the initial keys.
func isLast(u client.Update, i int) bool {
	if i+1 == len(u.Events) {
		return u.Revision != 0
	}
	return !u.Initial && u.Events[i+1].KV.ModRevision != u.Events[i].KV.ModRevision
}

// flush writes out the first n events of an update. They count as printed only then, because a signal can interrupt the write.
func (w *watchWriter) flush(u client.Update, n int) error {
	if err := w.Stdout.Flush(); err != nil {
		return fmt.Errorf("write output: %w", err)
	}
	w.setPrinted(u, n)
	return nil
}

// setPrinted sets printedUpTo after the first n events of an update. Only complete revisions count, because the user
// resumes after printedUpTo. If the events have revisions 7, 9 and 9, and --limit stops after the second, printedUpTo is
// 8: a resumed watch repeats one event rather than skipping one.
//
// A partly printed initial snapshot leaves printedUpTo unchanged, because its other events may have lower revisions.
func (w *watchWriter) setPrinted(u client.Update, n int) {
	switch {
	case n == len(u.Events):
		w.printedUpTo = u.Revision
	case !u.Initial:
		w.printedUpTo = u.Events[n].KV.ModRevision - 1
	}
}

// handle prints an event, or runs the user's command for it.
func (w *watchWriter) handle(ctx context.Context, e *client.Event, event watchEvent) error {
	switch {
	case len(w.flags.command) > 0:
		return w.runProgram(ctx, e, event)
	case w.Output == cli.OutputJSON:
		return w.PrintJSON(event)
	}

	var line []byte
	if w.flags.times {
		line = append([]byte(event.Time), '\t')
	}
	line = strconv.AppendUint(line, e.KV.ModRevision, 10)
	for _, field := range [...]string{event.Type, cli.KeyField(e.KV.Key), cli.ValueField(e.KV.Value)} {
		line = append(line, '\t')
		line = append(line, field...)
	}
	line = append(line, '\n')
	_, err := w.Stdout.Write(line)
	return err
}

// handlerGrace is how long the command may keep running after the watch is interrupted, and again after SIGTERM.
const handlerGrace = 5 * time.Second

// runProgram runs the user's command, passing the event on stdin and in the environment.
func (w *watchWriter) runProgram(ctx context.Context, e *client.Event, event watchEvent) error {
	input, err := cli.MarshalJSON(event)
	if err != nil {
		return err
	}

	revision := strconv.FormatUint(e.KV.ModRevision, 10)
	command := cli.Subprocess{
		Args:           w.flags.command,
		Env:            append(w.SubprocessEnv("KVD_WATCH_"), "KVD_WATCH_TYPE="+event.Type, "KVD_WATCH_REVISION="+revision),
		Input:          bytes.NewReader(append(input, '\n')),
		InputVariables: map[string]string{"KVD_WATCH_KEY": e.KV.Key, "KVD_WATCH_VALUE": string(e.KV.Value)},
		Grace:          handlerGrace,
	}

	runCtx, cancel := cli.DelayCancellation(ctx, handlerGrace)
	defer cancel()
	if err := w.RunSubprocess(ctx, runCtx, command); err != nil {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		return &commandError{command: w.flags.command[0], revision: e.KV.ModRevision, err: err}
	}
	return nil
}

// commandError is returned if a watch's command fails. It does not wrap the command's exit status, because kvctl exits
// with its own.
type commandError struct {
	command  string
	revision uint64
	err      error
}

func (e *commandError) Error() string {
	return fmt.Sprintf("%s failed for the event at revision %d: %v", e.command, e.revision, e.err)
}
