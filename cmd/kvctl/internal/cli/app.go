package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/client/contexts"
	"github.com/kvd-io/kvd/internal/helptext"
)

const (
	defaultEndpoint = "127.0.0.1:7400"
	// DefaultTimeout applies to quick commands, and LongTimeout to commands that may read all data.
	DefaultTimeout = 5 * time.Second
	LongTimeout    = 10 * time.Minute
)

func init() {
	// Help lists commands in the order they are added, most common first. Cobra only has a global switch for this.
	cobra.EnableCommandSorting = false
}

// Group is a set of related commands.
type Group struct {
	// Title is the heading of the group in help.
	Title string
	// Commands returns the top-level commands of the group, in the order that help lists them.
	Commands func(*App) []*cobra.Command
	// Outcomes lists the errors that are specific to these commands. The first match wins.
	Outcomes []Outcome
	// RewriteArgs, if not nil, may change the command line before it is parsed.
	RewriteArgs func(root *cobra.Command, args []string) []string
}

// Program is a kvctl binary, assembled from command groups.
type Program struct {
	// Version is the kvctl version.
	Version string
	Groups  []Group
	// Dial opens connections to the client ports of nodes. If nil, kvctl uses TCP. Tests set it to run in virtual time.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
}

// App is one run of kvctl: its streams, environment and global flags.
type App struct {
	// Program lets a command run other kvctl commands.
	Program Program

	Stdin  io.Reader
	Stdout *bufio.Writer
	Stderr io.Writer
	Env    map[string]string
	// RawStdout and RawStderr are for subprocesses. They are unbuffered and do not escape control characters.
	RawStdout, RawStderr io.Writer
	// Terminal reports whether stdout is a terminal.
	Terminal bool
	// RunsUntilInterrupted is set by a command for which Ctrl-C is the normal way to stop. See Program.Main.
	RunsUntilInterrupted bool

	// Global flags.
	targetFlags
	Timeout  time.Duration
	Output   string
	unfenced bool

	trace bool // see AddTraceFlag

	streamCtx  context.Context //nolint:containedctx // ends blocked reads and writes
	endStreams context.CancelCauseFunc

	supervisorOnce sync.Once
	supervisor     *supervisor // nil until the first subprocess
}

// Run executes kvctl with the arguments and environment, and returns its exit status.
func (p Program) Run(ctx context.Context, args []string, stdin io.Reader, stdout, stderr io.Writer, env []string) int {
	return p.newApp(ctx, stdin, stdout, stderr, env).run(ctx, args)
}

func (p Program) newApp(ctx context.Context, stdin io.Reader, stdout, stderr io.Writer, env []string) *App {
	a := &App{Program: p, Env: make(map[string]string)}
	a.setStreams(ctx, stdin, stdout, stderr)
	for _, kv := range env {
		if name, value, ok := strings.Cut(kv, "="); ok {
			a.Env[name] = value
		}
	}
	return a
}

func (a *App) run(ctx context.Context, args []string) int {
	root := a.newRoot()
	rewritten := args
	for _, g := range a.Program.Groups {
		if g.RewriteArgs != nil {
			rewritten = g.RewriteArgs(root, rewritten)
		}
	}
	root.SetArgs(rewritten)
	root.SetIn(a.Stdin)
	root.SetOut(a.Stdout)
	root.SetErr(a.Stderr)

	cmd, err := root.ExecuteContextC(ctx)
	if a.supervisor != nil {
		a.supervisor.close()
	}

	// Flush before the error is printed, so that partial results come before the message.
	if flushErr := a.Stdout.Flush(); flushErr != nil && err == nil {
		err = fmt.Errorf("write output: %w", flushErr)
	}

	if err != nil {
		err = explainFences(cmd.Context(), err)
		if cmd.Name() == helpCommand {
			cmd = root // point to the root help, which lists the commands
		}
		// pflag stops at the first invalid flag, possibly before -o. Parse it again to report the error in the right format.
		if a.Output == OutputText {
			flags := pflag.NewFlagSet("", pflag.ContinueOnError)
			flags.ParseErrorsAllowlist.UnknownFlags = true
			flags.StringVarP(&a.Output, "output", "o", OutputText, "")
			_ = flags.Parse(args)
		}
		a.reportError(cmd.CommandPath(), a.explainLogin(err))
	}
	return a.Program.ExitStatus(err)
}

// Root returns the tree of all commands, for inspection.
func (p Program) Root() *cobra.Command { return (&App{Program: p}).newRoot() }

func (a *App) newRoot() *cobra.Command {
	root := &cobra.Command{
		Use:   "kvctl",
		Short: "A command-line client for kvd",
		Long: "kvctl is the command-line client for kvd. Use it to read and write keys and to administer a cluster.\n\n" +
			"Exit status:\n" +
			"  0  success\n" +
			"  1  failure\n" +
			"  2  usage error\n" +
			"  3  condition not met or request rejected\n" +
			"  4  not found\n" +
			"  5  outcome unknown; the command may have taken effect, so check before retrying\n\n" +
			"After Ctrl-C, a shell reports status 130, unless the command is meant to run until interrupted.",
		Example:           "  kvctl put greeting hello\n  kvctl get greeting\n  kvctl --endpoints 10.0.0.1:7400 status",
		SilenceErrors:     true,
		SilenceUsage:      true,
		CompletionOptions: cobra.CompletionOptions{DisableDefaultCmd: true},
		PersistentPreRunE: func(cmd *cobra.Command, _ []string) error {
			if err := a.checkFlags(cmd.Flags()); err != nil {
				return err
			}
			return a.enterLockScope(cmd)
		},
	}

	a.addFlags(root, a.Stderr)
	flags := root.PersistentFlags()
	DurationVar(flags, &a.Timeout, "timeout", 0,
		"command timeout (default 5s; 10m for range, multi-key del, check disk and check consistency; none for watch, import "+
			"and export); applies per request for bench, lock, elect, queue and lease keep-alive")
	flags.StringVarP(&a.Output, "output", "o", OutputText, "output `format`: text, json or table")
	flags.BoolVar(&a.unfenced, "unfenced", false, "write without the fences of an enclosing 'kvctl lock' or 'kvctl elect' (env "+fencesEnv+")")
	completeContexts := func(*cobra.Command, []string, string) ([]cobra.Completion, cobra.ShellCompDirective) {
		return a.contextNames()
	}
	_ = root.RegisterFlagCompletionFunc("context", completeContexts)
	_ = root.RegisterFlagCompletionFunc("output", cobra.FixedCompletions(Outputs, cobra.ShellCompDirectiveNoFileComp))

	root.SetFlagErrorFunc(explainFlagError)

	for _, g := range a.Program.Groups {
		root.AddGroup(&cobra.Group{ID: g.Title, Title: g.Title})
		for _, cmd := range g.Commands(a) {
			cmd.GroupID = g.Title
			root.AddCommand(cmd)
		}
	}
	AddCommands(root, a.newContext(), a.newVersionCommand(), a.newCompletion())

	helptext.Install(root, helptext.Width(Underlying(a.RawStdout), a.Env["COLUMNS"]))
	checkHelp(root)
	a.addVersionFlag(root)
	return root
}

// explainFlagError turns a flag parsing error into a usage error. It replaces strconv's wording, and adds a suggestion or
// a hint for an unknown flag.
func explainFlagError(cmd *cobra.Command, err error) error {
	if text, cause, isNumeric := strings.Cut(err.Error(), "strconv."); isNumeric {
		want := "must be an integer"
		if strings.Contains(cause, strconv.ErrRange.Error()) {
			want = "value out of range"
		}
		err = errors.New(text + want)
	}

	withHint := OtherToolWords.SuggestFlag(err, cmd)
	hasSuggestion := withHint.Error() != err.Error()
	needsHint := strings.Contains(err.Error(), "unknown") && !hasSuggestion
	if hint := flagHints[cmd.CommandPath()]; needsHint && hint != "" {
		withHint = fmt.Errorf("%w (%s)", err, hint)
	}
	return &UsageError{withHint}
}

// helpCommand is the name of cobra's help command.
const helpCommand = "help"

// checkHelp makes "kvctl help nosuch" fail as "kvctl nosuch" does. By default, cobra prints the help of kvctl and succeeds.
func checkHelp(root *cobra.Command) {
	root.InitDefaultHelpCmd()
	help, _, _ := root.Find([]string{helpCommand}) // InitDefaultHelpCmd has added it
	help.Args = func(_ *cobra.Command, args []string) error {
		topic, rest, err := root.Find(args)
		unknownSubcommand := err == nil && len(rest) > 0 && topic.HasSubCommands()
		if err != nil || unknownSubcommand {
			unknownErr := fmt.Errorf("unknown command %q", strings.Join(args, " "))
			return &UsageError{OtherToolWords.SuggestCommand(unknownErr, topic, rest)}
		}
		return nil
	}
}

// AddCommands adds subcommands to a command that cannot run by itself.
func AddCommands(parent *cobra.Command, commands ...*cobra.Command) {
	parent.Args = func(cmd *cobra.Command, args []string) error {
		if len(args) > 0 {
			return &UsageError{OtherToolWords.SuggestCommand(fmt.Errorf("unknown command %q", args[0]), cmd, args)}
		}
		return nil
	}
	parent.RunE = func(cmd *cobra.Command, _ []string) error {
		stderr := cmd.ErrOrStderr()
		width := helptext.Width(Underlying(unescaped(stderr)), "" /* columns */)
		help := helptext.Commands(cmd, width)
		fmt.Fprintln(stderr, strings.TrimPrefix(help, "\n"))
		return Usagef("a command is required")
	}
	parent.AddCommand(commands...)
}

// flagHints maps command paths to advice about unknown flags.
var flagHints = map[string]string{
	"kvctl put":        "use -- before a value that starts with '-': kvctl put KEY -- -5",
	"kvctl queue push": "use -- before a value that starts with '-': kvctl queue push NAME -- -5",
	"kvctl lock":       "use -- before the command: kvctl lock NAME -- COMMAND ARGS",
}

func (a *App) checkFlags(flags *pflag.FlagSet) error {
	if err := checkOutput(a.Output); err != nil {
		return err
	}
	if err := rejectEmpty(flags); err != nil {
		return err
	}
	return a.resolve(flags, a.Env)
}

// parseEndpoints validates the addresses of nodes, and adds the default port where there is none.
func parseEndpoints(list []string) ([]string, error) {
	var endpoints []string
	for _, e := range list {
		if strings.TrimSpace(e) == "" {
			continue
		}
		e, err := contexts.ParseEndpoint(e)
		if err != nil {
			return nil, &UsageError{err}
		}
		endpoints = append(endpoints, e)
	}

	if len(endpoints) == 0 {
		endpoints = []string{defaultEndpoint}
	}
	return endpoints, nil
}

// SubprocessEnv returns the environment for a subprocess, in which a nested kvctl reaches the same cluster as the same
// user. Variables with the prefix exclude are dropped, because an outer kvctl may have set them.
func (a *App) SubprocessEnv(exclude string) (env []string) {
	overrides := a.environmentVariables()
	for name, value := range a.Env {
		if _, set := overrides[name]; !set && !strings.HasPrefix(name, exclude) {
			env = append(env, name+"="+value)
		}
	}
	for name, value := range overrides {
		if value != "" || name == contextEnv {
			env = append(env, name+"="+value)
		}
	}
	return env
}

// UsageArgs wraps an argument check so that it returns usage errors. Cobra's argument count errors are replaced with the
// command's syntax.
func UsageArgs(check cobra.PositionalArgs) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if err := check(cmd, args); err != nil {
			if strings.Contains(err.Error(), "arg(s)") {
				err = fmt.Errorf("usage: %s %s", cmd.Parent().CommandPath(), cmd.Use)
			}
			return &UsageError{OtherToolWords.SuggestCommand(err, cmd, args)}
		}
		return nil
	}
}
