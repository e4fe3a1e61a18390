package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"runtime"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/grpclog"

	"github.com/kvd-io/kvd/internal/helptext"
	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/server"
)

// Exit statuses.
const (
	exitFailed = 1
	exitUsage  = 2

	statusRestart = -1 // the process restarts instead of exiting
)

// usageError reports invalid arguments or settings.
type usageError struct{ err error }

func (e *usageError) Error() string { return e.err.Error() }
func (e *usageError) Unwrap() error { return e.err }

func main() {
	status := run(context.Background(), os.Args[1:])
	if status == statusRestart {
		fmt.Fprintf(os.Stderr, "kvd: cannot restart: %v: start the node again\n", restart())
		status = exitFailed
	}
	os.Exit(status)
}

// restart replaces the process with a new one that has the same ID and arguments, so that a rebuild needs no supervisor. It
// returns only if that fails.
func restart() error {
	binary, err := os.Executable()
	if err != nil {
		return err
	}
	return syscall.Exec(binary, os.Args, os.Environ())
}

// run executes kvd with the arguments, and returns its exit status or statusRestart.
func run(ctx context.Context, args []string) int {
	signal.Ignore(syscall.SIGPIPE) // a node keeps running if the reader of its log exits
	logs := newLogWriter(os.Stderr)
	defer logs.Close()
	log.SetOutput(libraryLog{logs})
	if os.Getenv("GRPC_GO_LOG_SEVERITY_LEVEL") == "" {
		// Log only errors, as gRPC does by default, but route them through logs.
		grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, libraryLog{logs}))
	}

	root := newRoot(logs)
	root.SetArgs(args)
	cmd, err := root.ExecuteContextC(ctx)
	if err == nil {
		return 0
	}
	// "kvd dev" would lose its temporary directory.
	if errors.Is(err, errRestart) && cmd.Name() == "start" {
		return statusRestart
	}

	var (
		usageErr  *usageError
		configErr *server.ConfigError // an invalid setting that is only detected when the data directory is opened
	)
	if !errors.As(err, &usageErr) && !errors.As(err, &configErr) {
		logs.logExit(err, "" /* helpCommand */)
		return exitFailed
	}
	logs.logExit(err, cmd.CommandPath()+" --help")
	return exitUsage
}

func newRoot(logs *logWriter) *cobra.Command {
	root := &cobra.Command{
		Use:   "kvd",
		Short: "A sharded, Raft-replicated key-value store",
		Long: "kvd is the server for a sharded, Raft-replicated key-value store.\n\nUse 'kvd dev' to try it without any configuration, " +
			"or 'kvd start' to run a cluster node.",
		Version:       server.Version, // enables --version
		SilenceErrors: true,
		SilenceUsage:  true,
		Args:          usageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			_ = cmd.Help()
			return &usageError{errors.New("missing command")}
		},
	}

	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		return &usageError{otherToolWords.SuggestFlag(err, cmd)}
	})
	root.SetVersionTemplate(versionText())
	root.SetHelpCommand(newHelp())
	root.SetErr(logs)
	helptext.Install(root, helptext.Width(os.Stdout, os.Getenv("COLUMNS")))
	root.AddCommand(newStart(logs), newDev(logs), newMigrateLog(), newAcceptDataFile(), newVersionCommand())
	return root
}

// usageArgs wraps an argument check so that its errors are usage errors.
func usageArgs(check cobra.PositionalArgs) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if err := check(cmd, args); err != nil {
			return &usageError{otherToolWords.SuggestCommand(err, cmd, args)}
		}
		return nil
	}
}

// newHelp is like cobra's help command, but fails for unknown commands.
func newHelp() *cobra.Command {
	return &cobra.Command{
		Use:   "help [command]",
		Short: "Help about any command",
		RunE: func(cmd *cobra.Command, args []string) error {
			target, rest, err := cmd.Root().Find(args)
			if err != nil || len(rest) > 0 {
				err := fmt.Errorf("unknown command %q: run 'kvd help' for a list", strings.Join(args, " "))
				return &usageError{otherToolWords.SuggestCommand(err, target, rest)}
			}
			return target.Help()
		},
	}
}

func newVersionCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the version and commit",
		Args:  usageArgs(cobra.NoArgs),
		Run:   func(cmd *cobra.Command, _ []string) { fmt.Fprint(cmd.OutOrStdout(), versionText()) },
	}
}

func versionText() string {
	return fmt.Sprintf("kvd %s %s %s/%s\n%s", server.Version, runtime.Version(), runtime.GOOS, runtime.GOARCH, release.CommitLine())
}
