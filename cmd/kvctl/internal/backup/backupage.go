package backup

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive"
)

// reportTimeout bounds how long a finished command waits for the cluster to accept its report.
const reportTimeout = 5 * time.Second

// reportArchive reports a finished backup to the cluster, whose nodes export its age as a metric. If that fails, the backup
// can still be restored, so kvctl only prints a message.
func reportArchive(ctx context.Context, a *cli.App, c *client.Client, report client.ArchiveReport) {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	if err := c.Admin().ReportArchive(ctx, report); err != nil {
		a.PrintNotice("the command succeeded, but reporting it to the cluster failed: " + err.Error())
	}
}

// reportDrill reports a successful drill to the cluster that the backup was taken from, if it is still running.
func reportDrill(a *cli.App, cmd *cobra.Command, m *archive.Manifest, location string) {
	_ = a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
		ctx, cancel := context.WithTimeout(ctx, reportTimeout)
		defer cancel()
		clusterMap, err := c.Admin().ClusterMap(ctx)
		if err != nil || !strings.HasPrefix(m.Cluster, clusterMap.ClusterID) {
			return nil // the old cluster may be gone, or the endpoints may belong to another cluster
		}
		reportArchive(ctx, a, c, client.ArchiveReport{Archive: location, Drilled: time.Now()})
		return nil
	})
}

func newBackupForget(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "forget DIR",
		Short: "Stop monitoring the age of a backup",
		Long: "Stop monitoring a backup that is no longer updated. Nodes stop exporting its age, so it no longer triggers alerts.\n" +
			"The history retained for it is released, and the backup files are left untouched. For a directory on another host,\n" +
			"use HOST:/DIR as shown in the metric.",
		Example: "  kvctl backup forget /backups/old\n  kvctl backup forget web1:/backups/kvd",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				name, err := findMonitored(ctx, c, backupName, args[0], archive.GlobalName(args[0]))
				if err != nil {
					return err
				}

				if err := archive.Forget(ctx, c, name); err != nil {
					return err
				}
				return printForgotten(a, name)
			})
		},
	}
}

func printForgotten(a *cli.App, name string) error {
	result := struct {
		Forgotten string `json:"forgotten"`
	}{name}
	cell := cli.FormatCell(name)
	return a.PrintRow(result, []string{"UNMONITORED"}, []any{cell}, "stopped monitoring "+cell)
}

// backupName returns the name of a monitored backup, or false if the report is not about a backup.
func backupName(report *client.ArchiveReport) (string, bool) {
	return report.Archive, report.OfBackups()
}

// findMonitored returns the first of names that the cluster monitors, or a notMonitoredError. nameOf selects backups or
// mirrors. Without the view permission it cannot check, and returns the last name.
func findMonitored(
	ctx context.Context, c *client.Client, nameOf func(*client.ArchiveReport) (string, bool), names ...string,
) (string, error) {
	reports, err := c.Admin().Archives(ctx)
	if errors.Is(err, client.ErrDenied) {
		return names[len(names)-1], nil
	}
	if err != nil {
		return "", err
	}

	var monitored []string
	for i := range reports {
		if name, ok := nameOf(&reports[i]); ok {
			monitored = append(monitored, name)
		}
	}

	for _, name := range names {
		if slices.Contains(monitored, name) {
			return name, nil
		}
	}
	return "", &notMonitoredError{names[0], monitored}
}

// notMonitoredError is returned if the cluster does not monitor a backup or mirror.
type notMonitoredError struct {
	name      string
	monitored []string // the names that are monitored
}

func (e *notMonitoredError) Error() string { return "the cluster is not monitoring " + e.name }

func monitoredNames(err error) any {
	e, _ := errors.AsType[*notMonitoredError](err)
	return cmp.Or(strings.Join(e.monitored, ", "), "none")
}
