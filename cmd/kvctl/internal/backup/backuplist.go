package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive"
)

// ListJSON is the JSON output of 'kvctl backup list'.
type ListJSON struct {
	Backups []backupJSON `json:"backups"`
	Gaps    []gapJSON    `json:"gaps"`
}

// gapJSON is a period that cannot be restored, in JSON output.
type gapJSON struct {
	Cluster string  `json:"cluster"`
	After   string  `json:"after"`
	Before  string  `json:"before"`
	Seconds float64 `json:"seconds"`
	Cause   string  `json:"cause"`
}

func newGapJSON(cluster string, g archive.Gap) gapJSON {
	after, before := client.TimeOf(g.AfterRevision), client.TimeOf(g.BeforeRevision)
	return gapJSON{
		Cluster: cluster,
		After:   after.UTC().Format(cli.TimeFormat),
		Before:  before.UTC().Format(cli.TimeFormat),
		Seconds: before.Sub(after).Seconds(),
		Cause:   g.Cause,
	}
}

// text returns the length and cause of the gap, for the table row of the last backup before it.
func (g *gapJSON) text() string {
	length := time.Duration(g.Seconds * float64(time.Second))
	return fmt.Sprintf("%s: %s", length.Round(time.Second), cli.OneLine(g.Cause))
}

func newBackupList(a *cli.App, f *backupFlags) *cobra.Command {
	return f.addClusterFlag(&cobra.Command{
		Use:   "list DIR",
		Short: "List the backups in a directory or bucket, oldest first",
		Long: "List each backup and the latest time it can be restored to, using the changes saved by 'kvctl backup follow'. If\n" +
			"there is an unrecoverable period before the next backup, the GAP column shows its length and cause.",
		Args: cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			source, backups, listErr := f.listBackups(cmd.Context(), args[0])
			if len(backups) == 0 {
				return listErr
			}

			rows := []backupJSON{}
			gaps := []gapJSON{}
			table := a.NewTable(append(slices.Clip(backupHeaders), "GAP")...)
			for len(backups) > 0 {
				// Each iteration consumes the backups of one cluster.
				n := 1
				for n < len(backups) && backups[n].Cluster == backups[0].Cluster {
					n++
				}
				clusterRows, gapAfter, err := listCluster(cmd.Context(), source, backups[:n])
				if err != nil {
					return err
				}

				// No later backup ends such a gap, so no row shows it.
				_, _, err = source.PlanLatestRestore(cmd.Context(), backups[n-1])
				listErr = errors.Join(listErr, err)

				for i, row := range clusterRows {
					gap := "-"
					if g := gapAfter[i]; g != nil {
						gap = g.text()
						gaps = append(gaps, *g)
					}
					table.AddRow(append(row.cells(), gap)...)
				}
				rows = append(rows, clusterRows...)
				backups = backups[n:]
			}

			if a.Output == cli.OutputJSON {
				return errors.Join(a.PrintJSON(ListJSON{rows, gaps}), listErr)
			}
			return errors.Join(table.Flush(), listErr)
		},
	})
}

// listCluster returns a row for each of a cluster's backups, and a parallel slice with the gap that follows each backup,
// or nil.
func listCluster(ctx context.Context, source *archive.Archive, bases []*archive.Manifest) ([]backupJSON, []*gapJSON, error) {
	cluster := bases[0].Cluster
	segments, err := source.Segments(ctx, cluster)
	if err != nil {
		return nil, nil, err
	}
	gaps, err := source.Gaps(ctx, cluster, bases, segments)
	if err != nil {
		return nil, nil, err
	}

	rows := make([]backupJSON, len(bases))
	gapAfter := make([]*gapJSON, len(bases))
	for i, m := range bases {
		rows[i] = newBackupJSON(m)
		_, to := archive.ContiguousSegments(segments, m.Revision)
		rows[i].RestorableTo = client.TimeOf(to).UTC().Format(cli.TimeFormat)
		for _, g := range gaps {
			if i+1 < len(bases) && g.BeforeRevision == bases[i+1].Revision {
				gap := newGapJSON(cluster, g)
				gapAfter[i] = &gap
			}
		}
	}
	return rows, gapAfter, nil
}
