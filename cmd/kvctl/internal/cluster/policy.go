package cluster

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/duration"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newPolicy(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "policy",
		Short: "Show or change the replication policy",
	}
	cli.AddCommands(cmd, newPolicySet(a))
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
			m, err := c.Admin().Members(ctx)
			if err != nil {
				return err
			}
			if err := printPolicy(a, m.Policy, jsonapi.NewPolicy(m.Policy)); err != nil {
				return err
			}

			if a.Output != cli.OutputText || len(m.Open) > 0 {
				return nil
			}
			return explainVotes(ctx, a, c)
		})
	}
	return cmd
}

// explainVotes explains why some replicas are non-voting although all moves are done.
func explainVotes(ctx context.Context, a *cli.App, c *client.Client) error {
	m, err := c.Admin().ClusterMap(ctx)
	if err != nil {
		return err
	}
	for _, s := range m.Shards {
		if len(s.Copies) > 0 {
			voters := len(s.Replicas)
			_, err := fmt.Fprintf(a.Stdout, "voters: %d of %d replicas (an even number of voters adds no fault tolerance)\n",
				voters, voters+len(s.Copies))
			return err
		}
	}
	return nil
}

func newPolicySet(a *cli.App) *cobra.Command {
	var replicas, steps int
	var healAfter healAfterFlag
	var dryRun bool
	var join, autoShards string
	joinAsk := jsonapi.FormatJoinPolicy(true /* askToJoin */)
	joinOpen := jsonapi.FormatJoinPolicy(false /* askToJoin */)

	cmd := &cobra.Command{
		Use:   "set",
		Short: "Change the replication policy",
		Long: "Change the replication policy. Settings you omit are left unchanged, and a value of 0 restores the default. Replicas\n" +
			"are added, removed and replaced in the background; track progress with 'kvctl plan'. A shard tolerates one node\n" +
			"failure with 3 replicas, and two with 5.\n\n" +
			"If the change is rejected, for example because there are fewer nodes than replicas, the command makes no changes and\n" +
			"exits with status 3.",
		Example: "  kvctl policy set --replicas 5 --dry-run\n  kvctl policy set --heal-after 30m\n  kvctl policy set --heal-after never",
		Args:    cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			var change client.PolicyChange
			flags := cmd.Flags()
			if flags.Changed("replicas") {
				change.Replicas = &replicas
			}
			if flags.Changed("heal-after") {
				change.HealAfter = (*time.Duration)(&healAfter)
			}
			if flags.Changed("steps") {
				change.Steps = &steps
			}
			if flags.Changed("join") {
				change.AskToJoin = new(join == joinAsk)
			}
			if flags.Changed("auto-shards") {
				change.AutoShards = new(autoShards == "on")
			}

			switch {
			case change == client.PolicyChange{}:
				return cli.Usagef("nothing to set: specify --replicas, --heal-after, --steps, --auto-shards or --join")
			case change.AutoShards != nil && autoShards != "on" && autoShards != "off":
				return cli.Usagef("invalid --auto-shards %q: must be on or off", autoShards)
			case join != joinAsk && join != joinOpen:
				return cli.Usagef("invalid --join %q: must be open or ask", join)
			case replicas < 0 || steps < 0:
				return cli.Usagef("--replicas and --steps must not be negative")
			}

			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				return setPolicy(ctx, a, c, change, dryRun)
			})
		},
	}

	cmd.Flags().IntVar(&replicas, "replicas", 0,
		"number of replicas per shard (0 for the default: 3, or one per node in smaller clusters)")
	cmd.Flags().Var(&healAfter, "heal-after",
		"how long a node can be unreachable before its replicas are replaced: at least 10s, or never; 0 restores the default")
	cmd.Flags().IntVar(&steps, "steps", 0,
		"maximum number of concurrent replica moves and of concurrent slot moves (0 applies only the per-node limit)")
	cmd.Flags().StringVar(&join, "join", joinOpen,
		"join policy: open (any node with a cluster certificate) or ask (only nodes admitted with 'kvctl node keep ID')")
	cmd.Flags().StringVar(&autoShards, "auto-shards", "", "automatically add shards when more would help: on or off")
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "preview the changes without applying them")
	return cmd
}

// healAfterFlag is the value of --heal-after: a duration or "never".
type healAfterFlag time.Duration

// Type implements pflag.Value.
func (f *healAfterFlag) Type() string { return "duration" }

// String implements pflag.Value.
func (f *healAfterFlag) String() string { return healAfterText(time.Duration(*f)) }

// Set implements pflag.Value.
func (f *healAfterFlag) Set(text string) error {
	if text == "never" {
		*f = healAfterFlag(client.Never)
		return nil
	}
	d, err := duration.Parse(text)
	if err != nil {
		return errors.New("must be a duration such as 10m, or never")
	}
	*f = healAfterFlag(d)
	return nil
}

func healAfterText(d time.Duration) string {
	switch d {
	case client.Never:
		return "never"
	case 0:
		return "10m"
	}

	// Trim trailing zero units, so that "1h0m0s" becomes "1h".
	text := d.String()
	for _, zero := range []string{"m0s", "h0m"} {
		if strings.HasSuffix(text, zero) {
			text = text[:len(text)-2]
		}
	}
	return text
}

// setPolicy changes the policy, then prints the new policy and the resulting moves.
func setPolicy(ctx context.Context, a *cli.App, c *client.Client, change client.PolicyChange, dryRun bool) error {
	policy, moves, err := c.Admin().SetPolicy(ctx, change, dryRun)
	if err != nil {
		return err
	}

	result := struct {
		jsonapi.Policy
		Open []jsonapi.Move `json:"open"`
	}{jsonapi.NewPolicy(policy), jsonapi.NewMoves(moves)}
	if err := printPolicy(a, policy, result); err != nil {
		return err
	}
	if a.Output != cli.OutputText {
		return nil
	}

	summary := "track progress with 'kvctl plan'"
	if dryRun {
		summary = "nothing was changed"
	} else if len(moves) == 0 {
		return nil
	}
	if err := printMoves(a, withoutProgress(moves)); err != nil {
		return err
	}
	_, err = fmt.Fprintln(a.Stdout, summary)
	return err
}

func printPolicy(a *cli.App, p client.Policy, asJSON any) error {
	replicas := fmt.Sprint(p.Replicas)
	steps := fmt.Sprint(p.Steps)
	paused := "no"
	if p.Replicas == 0 {
		replicas = "3, or one per node in smaller clusters"
	}
	if p.Steps == 0 {
		steps = "limited per node"
	}
	if p.Paused {
		paused = "for " + cli.ShortDurationText(jsonapi.PausedFor(p))
	}

	healAfter := healAfterText(p.HealAfter)
	join := jsonapi.FormatJoinPolicy(p.AskToJoin)
	autoShards := "off"
	if p.AutoShards {
		autoShards = "on"
	}

	headers := []string{"REPLICAS", "HEAL AFTER", "STEPS", "PAUSED", "JOIN", "AUTO SHARDS"}
	cells := []any{replicas, healAfter, steps, paused, join, autoShards}
	text := fmt.Sprintf("replicas: %s\nheal after: %s\nsteps: %s\npaused: %s\njoin: %s\nauto shards: %s", cells...)
	return a.PrintRow(asJSON, headers, cells, text)
}
