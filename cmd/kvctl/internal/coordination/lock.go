package coordination

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

type lockFlags struct {
	name    string
	ttl     time.Duration
	shared  bool
	try     bool
	wait    time.Duration
	command []string
}

func newLock(a *cli.App) *cobra.Command {
	var f lockFlags
	cmd := &cobra.Command{
		Use:   "lock NAME [-- COMMAND ARGS...]",
		Short: "Run a command while holding a lock",
		Long: "Acquire lock NAME, hold it while COMMAND runs, and exit with COMMAND's exit status. If the lock cannot be acquired\n" +
			"immediately (--try) or in time (--wait), kvctl exits with status 3 without running COMMAND. If COMMAND is omitted,\n" +
			"kvctl prints the fencing token and holds the lock until interrupted.\n\n" +
			"Every write of a kvctl that COMMAND calls is fenced: it is rejected with status 3 once the lock is lost or released,\n" +
			"even if COMMAND has stalled and not noticed. KVD_FENCES carries the fences, and --unfenced ignores them. Other\n" +
			"programs find the lock in KVD_LOCK_NAME, and its fencing token in KVD_LOCK_TOKEN.\n\n" +
			"The lock is lost if it is force-released or cannot be renewed within --ttl. In that case, COMMAND receives SIGTERM,\n" +
			"followed by SIGKILL after 5% of --ttl, and kvctl exits with status 1.\n\n" +
			"Signals are forwarded to COMMAND and the processes that it has started, and the lock is then held until all of\n" +
			"them have exited. Ctrl-Z suspends them with kvctl. If COMMAND fails, those that remain are terminated before the\n" +
			"lock is released. If kvctl itself is killed with SIGKILL, these processes can outlive the lock.\n\n" +
			"If the lock name collides with a subcommand, use --name:\n\n" +
			"  kvctl lock --name list -- COMMAND",
		Example: "  kvctl lock nightly --try -- ./backup.sh\n" +
			"  kvctl lock nightly --wait 20s -- sh -c './report.sh | kvctl put report -'",
		ValidArgsFunction: completeLocks(a),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.check(cmd, args); err != nil {
				return err
			}
			a.RunsUntilInterrupted = len(f.command) == 0
			return withSession(a, cmd, f.ttl, func(ctx context.Context, s *concurrency.Session) error {
				return lock(ctx, a, s, &f)
			})
		},
	}

	addTTLFlag(cmd, &f.ttl)
	cmd.Flags().StringVar(&f.name, "name", "", "lock `NAME`, for names that collide with a subcommand")
	cmd.Flags().BoolVar(&f.shared, "shared", false, "acquire the lock in shared mode")
	cmd.Flags().BoolVar(&f.try, "try", false, "fail immediately if the lock is held")
	cli.DurationVar(cmd.Flags(), &f.wait, "wait", 0, "wait up to `DURATION` for the lock (default: no limit)")
	cmd.AddCommand(newLockList(a), newLockShow(a), newLockRelease(a))
	return cmd
}

func (f *lockFlags) check(cmd *cobra.Command, args []string) error {
	args, command, err := cli.SplitCommand(cmd, args)
	if err != nil {
		return err
	}
	f.command = command

	changed := cmd.Flags().Changed
	switch {
	case len(args) > 1:
		return cli.Usagef("accepts one name, received %d: use -- before the command", len(args))
	case len(args) == 1 && changed("name"):
		return cli.Usagef("NAME and --name are mutually exclusive")
	case len(args) == 1:
		f.name = args[0]
	case !changed("name"):
		return cli.Usagef("a lock name is required")
	}

	switch {
	case f.try && changed("wait"):
		return cli.Usagef("--try and --wait are mutually exclusive")
	case changed("wait") && f.wait == 0:
		return cli.Usagef("invalid --wait %v: must be positive (use --try to fail immediately)", f.wait)
	}
	return cli.CheckTTL(f.ttl)
}

// holdLock runs the command, or else holds the lock until ctx is done.
func holdLock(ctx context.Context, a *cli.App, held *concurrency.Held, f *lockFlags) error {
	if len(f.command) > 0 {
		return runLocked(ctx, a, held, f.command, f.ttl)
	}

	return held.Do(ctx, func(ctx context.Context, token uint64) error {
		if err := printToken(a, f.name, token); err != nil {
			return err
		}
		a.PrintHint("lock acquired; press Ctrl-C to release it")
		<-ctx.Done()
		return nil
	})
}

// lock acquires and holds the lock. It waits for the current holder as long as --try and --wait allow.
func lock(ctx context.Context, a *cli.App, s *concurrency.Session, f *lockFlags) error {
	tryLock, awaitLock := concurrency.RWMutex.TryLock, concurrency.RWMutex.Lock
	if f.shared {
		tryLock, awaitLock = concurrency.RWMutex.TryRLock, concurrency.RWMutex.RLock
	}

	held, err := tryLock(s.RWMutex(f.name), ctx)
	if err == nil {
		return holdLock(ctx, a, held, f)
	}
	if !errors.Is(err, client.ErrLockHeld) {
		return err
	}
	// Looking up the holders costs a request, so do it only if they will be shown.
	if f.try || a.Terminal {
		err = lockHeldError(ctx, s.Client(), f.name)
	}
	if f.try {
		return err
	}

	a.PrintHint("%v - waiting", err)
	waitCtx := ctx
	if f.wait > 0 {
		var cancel context.CancelFunc
		waitCtx, cancel = context.WithTimeout(ctx, f.wait)
		defer cancel()
	}

	w := waiter[*concurrency.Held]{
		app:    a,
		client: s.Client(),
		ttl:    f.ttl,
		request: func(ctx context.Context, s *concurrency.Session) (*concurrency.Held, error) {
			return awaitLock(s.RWMutex(f.name), ctx)
		},
		hold:      func(held *concurrency.Held) error { return holdLock(ctx, a, held, f) },
		connected: true,
	}
	err = w.run(waitCtx)
	if errors.Is(err, errWaitExpired) {
		return lockHeldError(ctx, s.Client(), f.name)
	}
	return err
}

// lockHeldError returns an ErrLockHeld that names the lock's current holders.
func lockHeldError(ctx context.Context, c *client.Client, name string) error {
	state, err := c.LockState(ctx, name)
	if err != nil {
		return err
	}

	err = fmt.Errorf("lock %q: %w", name, client.ErrLockHeld)
	var owners []string
	for _, h := range state.Holders() {
		if h.Owner != "" {
			owners = append(owners, h.Owner)
		}
	}

	switch {
	case len(owners) > 0:
		err = fmt.Errorf("%w: %s", err, cli.FormatCell(strings.Join(owners, " ")))
	case state.Delayed:
		err = fmt.Errorf("%w: the previous holder lost its session, and its lock delay has not yet elapsed", err)
	}
	return err
}

// printToken prints a lock's fencing token and flushes the output.
func printToken(a *cli.App, name string, token uint64) error {
	result := struct {
		Lock  string `json:"lock"`
		Token uint64 `json:"token"`
	}{jsonapi.PrintableName(name), token}
	err := a.PrintRow(result, []string{"LOCK", "TOKEN"}, []any{cli.FormatCell(name), token}, fmt.Sprint(token))
	return errors.Join(err, a.Stdout.Flush())
}

// When the lock is lost, the child process receives SIGTERM, followed by SIGKILL after TTL/graceDivisor. A disconnected
// session reports the loss TTL/10 before the cluster grants the lock to another client, so the process has exited by then.
const graceDivisor = 20

// runLocked runs the command while the lock is held, and releases the lock afterwards. Interrupts are forwarded to the
// command, which decides when to exit.
func runLocked(ctx context.Context, a *cli.App, held *concurrency.Held, command []string, ttl time.Duration) error {
	var runErr error
	err := held.Do(context.WithoutCancel(ctx), func(lockCtx context.Context, token uint64) error {
		env := append(a.SubprocessEnv("KVD_LOCK_"),
			"KVD_LOCK_NAME="+held.Name(),
			"KVD_LOCK_TOKEN="+strconv.FormatUint(token, 10),
			cli.FencesVariable(lockCtx)) // it replaces an inherited value, whose fences it includes
		runErr = a.RunSubprocess(ctx, lockCtx, cli.Subprocess{Args: command, Env: env, Grace: ttl / graceDivisor})
		return nil
	})

	if cli.IsAnyError(err, concurrency.ErrLockLost, concurrency.ErrSessionLost) {
		return err
	}
	// If the release failed, closing the session retries it and reports any error.
	return runErr
}
