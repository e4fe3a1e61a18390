package coordination

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

type electFlags struct {
	name        string
	value       string
	isCandidate bool // campaign for the leadership with value
	observe     bool
	ttl         time.Duration
	command     []string
}

func newElect(a *cli.App) *cobra.Command {
	var f electFlags
	cmd := &cobra.Command{
		Use:   "elect NAME VALUE [-- COMMAND ARGS...] | elect NAME --observe",
		Short: "Campaign in or observe a leader election",
		Long: "Campaign in election NAME, publishing VALUE to observers. Once elected, the command prints a fencing token and\n" +
			"remains leader until interrupted. It exits with status 1 if leadership is lost.\n\n" +
			"If COMMAND is given, kvctl runs it as the leader instead, then resigns and exits with its exit status. COMMAND runs\n" +
			"exactly as under 'kvctl lock', so the writes of its kvctl calls are fenced.\n\n" +
			"With --observe, print the current leader and every leader change until interrupted. Each line contains the\n" +
			"tab-separated token, owner and value, or \"nobody\" if there is no leader. They are quoted as in 'kvctl range'.\n" +
			"With -o json, each line is an object, and its leader field is null if there is no leader. Pass both VALUE and\n" +
			"--observe to campaign and observe at the same time.\n\n" +
			"An election is a lock with a value. Use 'kvctl lock show NAME' to list the leader and candidates, and 'kvctl lock\n" +
			"release NAME --force' to evict the leader. Writes with --fence NAME=TOKEN are rejected once leadership is lost.",
		Example:           "  kvctl elect scheduler 10.0.0.7:80\n  kvctl elect scheduler 10.0.0.7:80 -- ./scheduler\n  kvctl elect scheduler --observe -o json",
		ValidArgsFunction: completeLocks(a),
		Args: cli.UsageArgs(func(cmd *cobra.Command, args []string) error {
			if !followedByCommand(cmd, args) {
				return cli.CheckKeyAndValueArgs(cmd, args)
			}
			if cmd.ArgsLenAtDash() != 2 {
				return errors.New("a command needs one NAME and one VALUE: kvctl elect NAME VALUE -- COMMAND")
			}
			return nil
		}),
		RunE: func(cmd *cobra.Command, args []string) error {
			if followedByCommand(cmd, args) {
				var err error
				args, f.command, err = cli.SplitCommand(cmd, args)
				if err != nil {
					return err
				}
			}
			a.RunsUntilInterrupted = len(f.command) == 0
			f.name = args[0]
			f.isCandidate = len(args) > 1
			if f.isCandidate {
				f.value = args[1]
			}

			switch {
			case !f.isCandidate && !f.observe:
				return cli.Usagef("specify a VALUE to campaign with, or use --observe")
			case !f.isCandidate && cmd.Flags().Changed("ttl"):
				return cli.Usagef("--ttl requires a VALUE to campaign with")
			case f.observe && len(f.command) > 0:
				return cli.Usagef("--observe cannot be used with COMMAND")
			case f.observe && a.Output == cli.OutputTable:
				return cli.Usagef("--observe does not support table output: use -o text or json")
			}
			if err := cli.CheckTTL(f.ttl); err != nil {
				return err
			}

			return withSession(a, cmd, f.ttl, func(ctx context.Context, s *concurrency.Session) error {
				return elect(ctx, a, s, &f)
			})
		},
	}

	addTTLFlag(cmd, &f.ttl)
	cmd.Flags().BoolVar(&f.observe, "observe", false, "print the current leader and every leader change")
	return cmd
}

// followedByCommand reports whether args contain a command after "--", in the form that kvctl lock accepts. VALUE can also
// follow "--", so a single word is treated as a command only if it is the path of an executable.
func followedByCommand(cmd *cobra.Command, args []string) bool {
	dash := cmd.ArgsLenAtDash()
	if dash != 1 || len(args) != 2 {
		return dash > 0 && len(args) > 2
	}
	_, err := exec.LookPath(args[dash])
	return err == nil && strings.ContainsRune(args[dash], filepath.Separator)
}

func elect(ctx context.Context, a *cli.App, s *concurrency.Session, f *electFlags) error {
	if !f.observe {
		return f.lead(ctx, a, s.Client(), func(token uint64) error { return printToken(a, f.name, token) })
	}
	// Fail fast if the cluster is unreachable, because Observe would wait forever.
	if _, err := s.Client().Admin().ClusterMap(ctx); err != nil {
		return err
	}

	ctx, stop := context.WithCancel(ctx)
	defer stop()
	campaignErr := make(chan error, 1)
	go func() {
		var err error
		if f.isCandidate {
			// There is nothing to do once elected, because observe prints the leader.
			err = f.lead(ctx, a, s.Client(), func(uint64) error { return nil })
			if ctx.Err() != nil {
				err = nil // an interrupt is a normal exit
			}
			stop()
		}
		campaignErr <- err
	}()

	err := observe(ctx, a, s.Election(f.name))
	stop()
	return errors.Join(<-campaignErr, err)
}

// lead campaigns until it wins, and runs the command. Without one, it calls elected and holds leadership until ctx is done.
func (f *electFlags) lead(ctx context.Context, a *cli.App, c *client.Client, elected func(token uint64) error) error {
	whileLeader := func(ctx context.Context, token uint64) error {
		if err := elected(token); err != nil {
			return err
		}
		<-ctx.Done()
		return nil
	}

	w := waiter[concurrency.Leadership]{
		app:    a,
		client: c,
		ttl:    f.ttl,
		request: func(ctx context.Context, s *concurrency.Session) (concurrency.Leadership, error) {
			return s.Election(f.name).Campaign(ctx, []byte(f.value))
		},
		hold: func(leadership concurrency.Leadership) error {
			if len(f.command) > 0 {
				return runLocked(ctx, a, leadership.Held, f.command, f.ttl)
			}
			return leadership.Do(ctx, whileLeader)
		},
	}
	return w.run(ctx)
}

// observe prints the current leader and every leader change. It returns nil when ctx is done.
func observe(ctx context.Context, a *cli.App, e concurrency.Election) error {
	for leader, err := range e.Observe(ctx) {
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		if err := printLeader(a, &leader); err != nil {
			return err
		}
	}
	return nil
}

// leaderJSON is the leader of an election in JSON output.
type leaderJSON struct {
	Token uint64  `json:"token"`
	Owner string  `json:"owner"`
	Value string  `json:"value"` // base64-encoded
	Text  *string `json:"text,omitempty"`
}

func printLeader(a *cli.App, l *concurrency.Leader) error {
	var out *leaderJSON
	text := "nobody"
	if l.Token != 0 {
		out = &leaderJSON{
			Token: l.Token,
			Owner: jsonapi.PrintableName(l.Owner),
			Value: base64.StdEncoding.EncodeToString(l.Value),
			Text:  jsonapi.TextOrNil(l.Value),
		}
		text = fmt.Sprintf("%d\t%s\t%s", l.Token, cli.KeyField(l.Owner), cli.ValueField(l.Value))
	}

	result := struct {
		Leader *leaderJSON `json:"leader"`
	}{out}
	err := a.PrintRow(result, nil /* headers */, nil /* cells */, text)
	return errors.Join(err, a.Stdout.Flush())
}
