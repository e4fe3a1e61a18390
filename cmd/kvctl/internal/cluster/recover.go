package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/internal/textfile"
)

func newRecover(a *cli.App) *cobra.Command {
	var file, apply string
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Recover from a permanent loss of quorum",
		Long: "Restore service after shards have permanently lost a majority of their replicas. By default, the command makes no\n" +
			"changes: it inspects the surviving nodes and prints a plan showing which replica each shard would recover from and\n" +
			"what would be lost. Use --apply to execute a plan. List all surviving nodes in --endpoints.\n\n" +
			"Recovery can lose data. If the failed nodes or their disks can be repaired, repair them instead.\n\n" +
			"If recovery is not possible, or the given plan no longer matches the cluster state, the command makes no changes and\n" +
			"exits with status 3. After any other failure, rerun --apply with the same plan. If there is nothing to recover,\n" +
			"--plan exits with status 4 without writing a file.",
		Example: "  kvctl recover --endpoints a:7400,b:7400 --plan plan.json\n  kvctl recover --endpoints a:7400,b:7400 --apply plan.json",
		Args:    cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if apply != "" && file != "" {
				return cli.Usagef("--plan and --apply are mutually exclusive: create the plan first, then apply it")
			}
			if apply != "" {
				return applyRecovery(a, cmd, apply)
			}

			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				plan, err := c.Admin().PlanRecovery(ctx)
				if err != nil {
					return err
				}
				return showRecovery(a, plan, file)
			})
		},
	}

	cmd.Flags().StringVar(&file, "plan", "", "write the plan to a new `file` (- for stdout)")
	cmd.Flags().StringVar(&apply, "apply", "", "execute the recovery plan in this `file` (- for stdin)")
	return cmd
}

// recoverTimeout leaves time for several consecutive elections.
const recoverTimeout = time.Minute

// applyRecovery executes the recovery plan in file.
func applyRecovery(a *cli.App, cmd *cobra.Command, file string) error {
	plan, err := readPlan(a, file)
	if err != nil {
		return err
	}

	return a.WithClient(cmd, recoverTimeout, func(ctx context.Context, c *client.Client) error {
		if err := c.Admin().Recover(ctx, plan); err != nil {
			return err
		}

		if a.Output == cli.OutputJSON {
			return a.PrintJSON(plan)
		}
		_, err := fmt.Fprintf(a.Stdout,
			"recovered the cluster without these nodes: %s. Delete their data directories.\n"+
				"They can then rejoin if their --initial-cluster lists a surviving node; otherwise they may bootstrap a separate, empty cluster.\n"+
				"Track the replacement of lost replicas with 'kvctl plan'.\n", lostNames(plan))
		return err
	})
}

// readPlan reads a plan written by savePlan. Users may have edited it.
func readPlan(a *cli.App, file string) (*client.RecoveryPlan, error) {
	var data []byte
	var err error
	if file == "-" {
		stop := a.LimitInput()
		defer stop()
		data, err = io.ReadAll(a.Stdin)
	} else {
		data, err = os.ReadFile(file) //nolint:gosec // the user names it
	}
	if err != nil {
		return nil, fmt.Errorf("read the plan: %w", err)
	}

	plan := new(client.RecoveryPlan)
	data, err = textfile.ToUTF8(data)
	if err == nil {
		err = textfile.DecodeJSON(data, plan)
	}
	if err != nil {
		return nil, cli.Usagef("%s is not a valid plan from 'kvctl recover --plan': %w", file, err)
	}
	return plan, nil
}

// showRecovery prints the plan and, if file is set, saves it there.
func showRecovery(a *cli.App, plan *client.RecoveryPlan, file string) error {
	var saveErr error
	switch {
	case file == "-":
		a.Output = cli.OutputJSON
	case file != "" && len(plan.Shards) > 0:
		saveErr = savePlan(file, plan)
		if saveErr != nil {
			// Do not suggest applying the file, which may contain an older plan.
			file = ""
		}
	}

	if err := printRecovery(a, plan, file); err != nil || saveErr != nil {
		return errors.Join(saveErr, err)
	}
	if file != "" && len(plan.Shards) == 0 {
		return fmt.Errorf("%w: %s was not written", errNoPlan, file)
	}
	return nil
}

// savePlan writes a plan to a new file, as indented JSON.
func savePlan(file string, plan *client.RecoveryPlan) error {
	data, err := json.MarshalIndent(plan, "", "  ")
	if err != nil {
		return fmt.Errorf("encode the plan: %w", err)
	}

	_, err = cli.WriteNewFile(file, func(f *os.File) error {
		_, err := f.Write(append(data, '\n'))
		return err
	})
	if err != nil {
		return fmt.Errorf("write the plan: %w", err)
	}
	return nil
}

func printRecovery(a *cli.App, plan *client.RecoveryPlan, file string) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(plan)
	}
	if len(plan.Shards) == 0 {
		_, err := fmt.Fprintln(a.Stdout, "nothing to recover: every shard has a quorum")
		return err
	}

	t := a.NewTable("SHARD", "RECOVER FROM", "COMPLETE THROUGH", "LAST ENTRY", "LOST")
	for _, s := range plan.Shards {
		name := fmt.Sprint(s.ID)
		if s.ID == 0 {
			name = "meta"
		}
		lost := cli.OrDash(strings.Join(s.Lost, " "))
		if s.Empty {
			t.AddRow(name, s.Node, "all keys lost; shard restarts empty", "-", lost)
			continue
		}
		t.AddRow(name, s.Node, clockText(s.Complete), clockText(s.Written), lost)
	}
	if err := t.Flush(); err != nil || a.Output == cli.OutputTable {
		return err
	}
	return explainRecovery(a, plan, file)
}

// clockText formats t in UTC with millisecond precision.
func clockText(t time.Time) string {
	if t.IsZero() {
		return "unknown"
	}
	return t.UTC().Format("2006-01-02 15:04:05.000Z")
}

// explainRecovery explains the consequences of a plan, and the next step.
func explainRecovery(a *cli.App, plan *client.RecoveryPlan, file string) error {
	fmt.Fprintln(a.Stdout, "\nLater writes to these shards may be lost, even if they were acknowledged.\nCross-shard transactions may be partially committed.")
	if len(plan.Torn) > 0 {
		fmt.Fprintln(a.Stdout, "The following transactions may be affected:")
		for _, t := range plan.Torn {
			fmt.Fprintf(a.Stdout, "  %s  %s\n", t.ID, cli.OrDash(cli.KeyList(t.Keys)))
		}
		if plan.MoreTorn > 0 {
			fmt.Fprintf(a.Stdout, "  and up to %d more\n", plan.MoreTorn)
		}
	}

	fmt.Fprintln(a.Stdout, "\nA standby or backup may have the lost writes. To refill from it, see \"Loss of quorum\" in docs/operations/troubleshooting.md.")
	for _, c := range plan.Copies {
		fmt.Fprintf(a.Stdout, "  %s %s: complete through %s or later\n", c.Kind, cli.FormatCell(c.Name), clockText(c.Reported))
	}

	fmt.Fprintf(a.Stdout,
		"\nThis plan abandons these nodes: %s. If you can repair them or their disks, do that instead to avoid data loss.\n"+
			"Otherwise, never restart them with their old data. The cluster would reject a single stale node, but several\n"+
			"could form their own quorum and serve stale data.\n", lostNames(plan))
	if file == "" {
		file = "FILE"
	}
	_, err := fmt.Fprintf(a.Stdout, "\nTo apply this plan, run `%s`.\n", a.CommandPrefix+" recover --apply "+shell.Quote(file))
	return err
}

func lostNames(p *client.RecoveryPlan) string {
	names := make([]string, len(p.LostNodes))
	for i, n := range p.LostNodes {
		names[i] = n.ID
	}
	return cli.OrDash(strings.Join(names, " "))
}
