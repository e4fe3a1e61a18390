package cluster

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/duration"
	"github.com/kvd-io/kvd/server/gateway/web/diagnostics"
)

// HealthJSON is the JSON output of 'kvctl check health'.
type HealthJSON struct {
	Healthy  bool     `json:"healthy"`
	Serving  bool     `json:"serving"` // every shard with slots has a leader
	Problems []string `json:"problems"`
	// Warnings has the notices, and the lines of all findings. Neither makes the cluster unhealthy.
	Warnings []string              `json:"warnings"`
	Findings []diagnostics.Finding `json:"findings"`
}

// DiskJSON is the JSON output of 'kvctl check disk'.
type DiskJSON struct {
	Healthy bool           `json:"healthy"`
	Nodes   []diskNodeJSON `json:"nodes"`
}

type diskNodeJSON struct {
	Node      string            `json:"node"`
	Path      string            `json:"path,omitempty"`
	Error     string            `json:"error,omitempty"`
	SyncP50US int64             `json:"sync_p50_us"`
	SyncP99US int64             `json:"sync_p99_us"`
	Replicas  []diskReplicaJSON `json:"replicas"`
}

type diskReplicaJSON struct {
	Shard   uint32   `json:"shard"`
	Records uint64   `json:"records"`
	Faults  []string `json:"faults"`
	Path    string   `json:"path,omitempty"`
}

func newCheck(a *cli.App) *cobra.Command {
	const (
		consistency = "consistency"
		disk        = "disk"
		healthy     = "health"
		ready       = "ready"
	)

	var maxAge, wait time.Duration
	cmd := &cobra.Command{
		Use:   "check consistency|disk|health|ready",
		Short: "Check health, readiness, disk integrity or replica consistency",
		Long: "Run one of the following checks:\n\n" +
			"  health       Check that every node is reachable and ready, and that every shard has a leader. Also prints the\n" +
			"               same findings as the dashboard, each with its alert and runbook. They are warnings, and do not\n" +
			"               change the exit status. With --wait, report outstanding problems until the cluster is healthy,\n" +
			"               which is useful during a rolling restart.\n" +
			"  ready        Check that the nodes in --endpoints are ready. Suitable as a container health check.\n" +
			"  disk         Verify every record and the Raft log on every node, and measure fsync latency. Reads all data.\n" +
			"               Corruption is repaired from other nodes. Any other finding is only reported.\n" +
			"  consistency  Compare each shard's replicas by hashing them at the same revision. Reads all data, and may\n" +
			"               briefly delay writes.\n\n" +
			"If the check fails, the command prints the problems and exits with status 1.",
		Example:   "  kvctl check health --wait\n  kvctl check health --max-backup-age 1h",
		ValidArgs: []string{consistency, disk, healthy, ready},
		Args:      cobra.MatchAll(checkWaitValue, cli.UsageArgs(cobra.MatchAll(cobra.ExactArgs(1), cobra.OnlyValidArgs))),
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed(maxBackupAgeFlag) && (args[0] != healthy || maxAge == 0) {
				return cli.Usagef("--%s requires a duration such as 1h and only applies to 'check health'", maxBackupAgeFlag)
			}
			if cmd.Flags().Changed(waitFlag) && (args[0] != healthy || wait == 0) {
				return cli.Usagef("--%s requires a duration such as --%s=1m and only applies to 'check health'", waitFlag, waitFlag)
			}

			switch args[0] {
			case consistency:
				return a.WithClient(cmd, cli.LongTimeout, func(ctx context.Context, c *client.Client) error {
					return checkConsistency(ctx, a, c)
				})
			case disk:
				return a.WithClient(cmd, cli.LongTimeout, func(ctx context.Context, c *client.Client) error {
					return checkDisk(ctx, a, c)
				})
			case ready:
				return checkReady(a, cmd)
			default:
				if wait > 0 {
					if a.Timeout > 0 {
						wait = min(wait, a.Timeout)
					}
					return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
						return checkHealth(ctx, a, c, maxAge, wait)
					})
				}
				return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
					return checkHealth(ctx, a, c, maxAge, 0 /* wait */)
				})
			}
		},
	}

	cli.DurationVar(cmd.Flags(), &maxAge, maxBackupAgeFlag, 0, "fail the health check if the latest backup is older than this `duration`")
	cli.DurationVar(cmd.Flags(), &wait, waitFlag, 0, "wait up to this `duration` for the health check to pass")
	cmd.Flags().Lookup(waitFlag).NoOptDefVal = defaultWait.String()
	return cmd
}

// checkWaitValue explains the mistake in 'check health --wait 60s'. The value of --wait is optional, so it must be
// attached with "=".
func checkWaitValue(cmd *cobra.Command, args []string) error {
	if len(args) == 2 && cmd.Flags().Changed(waitFlag) {
		if _, err := duration.Parse(args[1]); err == nil {
			return cli.Usagef("the duration requires an equals sign: use --%s=%s", waitFlag, args[1])
		}
	}
	return nil
}

// maxBackupAgeFlag is the name of the flag for the maximum age of backups.
const maxBackupAgeFlag = "max-backup-age"

func checkHealth(ctx context.Context, a *cli.App, c *client.Client, maxAge, wait time.Duration) error {
	check := func(ctx context.Context) (client.Health, error) { return getHealth(ctx, c, maxAge) }
	var health client.Health
	var err error
	if wait > 0 {
		health, err = awaitHealth(ctx, a, wait, check)
	} else {
		health, err = check(ctx)
	}
	if err != nil {
		return err
	}

	state := diagnostics.Cluster{Health: health}
	detailsCtx, cancel := context.WithTimeout(ctx, cli.DefaultTimeout) // with --wait, ctx has no deadline
	defer cancel()
	state.ReadDetails(detailsCtx, c.Admin(), quorumTimeout)

	if err := printHealth(a, health, diagnostics.Diagnose(&state)); err != nil {
		return err
	}
	if !health.Healthy {
		return fmt.Errorf("%w: %s", errUnhealthy, cli.CountText(len(health.Problems), "problem"))
	}
	return nil
}

// quorumTimeout bounds the queries to the meta shard. It is below cli.DefaultTimeout so that 'check health' can still list
// the unreachable nodes when that shard has no quorum.
const quorumTimeout = 2 * time.Second

// getHealth returns the cluster's health. If maxAge is nonzero, it also reports backups that are older than maxAge or
// whose age is unknown.
func getHealth(ctx context.Context, c *client.Client, maxAge time.Duration) (client.Health, error) {
	health, err := c.Admin().Health(ctx)
	if err != nil || maxAge == 0 {
		return health, err
	}

	archivesCtx, cancel := context.WithTimeout(ctx, quorumTimeout)
	defer cancel()
	archives, err := c.Admin().Archives(archivesCtx)

	var old []string
	switch {
	case err == nil:
		old = backupProblems(archives, maxAge)
	case cli.IsAnyError(err, client.ErrUnavailable, context.DeadlineExceeded):
		old = []string{"cannot determine backup age: " + err.Error()}
	default:
		return health, err
	}

	health.Problems = append(health.Problems, old...)
	health.Healthy = health.Healthy && len(old) == 0
	return health, nil
}

func printHealth(a *cli.App, health client.Health, d diagnostics.Diagnosis) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(newHealthJSON(health, d))
	}

	if health.Healthy {
		a.PrintState(cli.State(fmt.Sprintf("healthy: %s ready, %s available",
			cli.CountText(len(health.Status.Nodes), "node"), cli.CountText(len(health.Status.Shards), "shard"))))
	}
	for _, p := range health.Problems {
		fmt.Fprintln(a.Stdout, cli.OneLine(p))
	}
	if health.Serving && !health.Healthy {
		fmt.Fprintln(a.Stdout, "all shards have a reachable leader")
	}

	for _, text := range d.Notices {
		a.PrintState(cli.State(warningLine(text)))
	}
	for _, f := range d.Findings {
		for _, text := range f.Affected {
			a.PrintState(cli.State(warningLine(text)))
		}
		severity := "alert"
		if f.Critical {
			severity = "critical alert"
		}
		fmt.Fprintf(a.Stdout, "  %s %s: %s\n", severity, f.Alert, f.Runbook)
	}
	return nil
}

func newHealthJSON(health client.Health, d diagnostics.Diagnosis) HealthJSON {
	out := HealthJSON{
		Healthy:  health.Healthy,
		Serving:  health.Serving,
		Problems: append([]string{}, health.Problems...),
		Warnings: []string{},
		Findings: d.Findings,
	}
	for _, text := range d.Notices {
		out.Warnings = append(out.Warnings, warningLine(text))
	}
	for _, f := range d.Findings {
		for _, text := range f.Affected {
			out.Warnings = append(out.Warnings, warningLine(text))
		}
	}
	return out
}

func checkDisk(ctx context.Context, a *cli.App, c *client.Client) error {
	checks, err := c.Admin().CheckDisk(ctx)
	if err != nil {
		return err
	}
	out := newDiskJSON(checks)
	if err := printDisk(a, out); err != nil {
		return err
	}
	if !out.Healthy {
		return fmt.Errorf("%w: data is corrupt or a node is unreachable", errUnhealthy)
	}
	return nil
}

func newDiskJSON(checks []client.DiskCheck) DiskJSON {
	out := DiskJSON{Healthy: true, Nodes: make([]diskNodeJSON, 0, len(checks))}
	for _, check := range checks {
		out.Healthy = out.Healthy && check.OK()
		node := diskNodeJSON{
			Node:      check.Node,
			Path:      check.Path,
			SyncP50US: check.SyncP50.Microseconds(),
			SyncP99US: check.SyncP99.Microseconds(),
			Replicas:  make([]diskReplicaJSON, 0, len(check.Replicas)),
		}
		if check.Err != nil {
			node.Error = cli.OneLine(check.Err.Error())
		}

		for _, r := range check.Replicas {
			node.Replicas = append(node.Replicas, diskReplicaJSON{
				Shard:   r.Shard,
				Records: r.Records,
				Faults:  append([]string{}, r.Faults...),
				Path:    r.Path,
			})
		}
		out.Nodes = append(out.Nodes, node)
	}
	return out
}

func printDisk(a *cli.App, disks DiskJSON) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(disks)
	}

	t := a.NewTable("NODE", "SHARD", "RECORDS", "SYNC P50", "SYNC P99", "RESULT")
	for _, n := range disks.Nodes {
		sync50 := fmt.Sprintf("%d us", n.SyncP50US)
		sync99 := fmt.Sprintf("%d us", n.SyncP99US)
		if n.Error != "" {
			t.AddRow(n.Node, "-", "-", "-", "-", n.Error)
		}
		for _, r := range n.Replicas {
			result := "ok"
			if len(r.Faults) > 0 {
				result = fmt.Sprintf("corrupt: %s in %s", cli.CountText(len(r.Faults), "error"), r.Path)
			}
			t.AddRow(n.Node, r.Shard, r.Records, sync50, sync99, cli.State(result))
		}
	}
	if err := t.Flush(); err != nil {
		return err
	}

	for _, n := range disks.Nodes {
		for _, r := range n.Replicas {
			for _, f := range r.Faults {
				fmt.Fprintf(a.Stdout, "%s shard %d: %s\n", n.Node, r.Shard, cli.OneLine(f))
			}
		}
	}
	return nil
}

// backupProblems describes the backups that are older than maxAge, or says that there are none at all.
func backupProblems(reports []client.ArchiveReport, maxAge time.Duration) (problems []string) {
	isRestorable := func(r client.ArchiveReport) bool { return r.Revision != 0 && r.OfBackups() }
	if !slices.ContainsFunc(reports, isRestorable) {
		return []string{"this cluster has no backup: see 'kvctl backup'"}
	}

	for _, report := range diagnostics.OldBackups(reports, maxAge, maxAge) {
		problems = append(problems, fmt.Sprintf("the latest backup in %s is %s old (as of %s)",
			report.Archive, report.Age().Round(time.Second), client.TimeOf(report.Revision).UTC().Format(cli.TimeFormat)))
	}
	return problems
}
