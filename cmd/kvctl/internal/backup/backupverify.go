package backup

import (
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

func newBackupVerify(a *cli.App, f *backupFlags) *cobra.Command {
	return f.addClusterFlag(&cobra.Command{
		Use:   "verify DIR",
		Short: "Check backup files for corruption",
		Long: "Verify each backup against the hashes recorded by the cluster's replicas, and against the previous backup with its\n" +
			"incremental changes applied. Replaying the changes requires space in the temporary directory. The output lists every\n" +
			"file that is corrupt, or unusable because an earlier file is missing.",
		Args: cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			source, backups, verifyErr := f.listBackups(cmd.Context(), args[0])
			verified := 0
			var keys uint64
			for _, m := range backups {
				bar := cli.NewProgressBar(a.Stderr, "reading "+newBackupJSON(m).Time)
				err := source.VerifyBase(cmd.Context(), m, func(keys uint64) {
					fraction := float64(keys) / max(float64(m.KeyCount), 1)
					bar.Show(fraction, cli.CountText(keys, "key"))
				})
				bar.Clear()
				if err != nil {
					verifyErr = errors.Join(verifyErr, err)
					continue
				}
				verified++
				keys += m.KeyCount
			}

			// Verify each cluster's segments and records once. listBackups groups the backups by cluster.
			for i, m := range backups {
				if i == 0 || backups[i-1].Cluster != m.Cluster {
					segmentsErr := source.VerifySegments(cmd.Context(), m.Cluster)
					recordsErr := source.VerifyRecords(cmd.Context(), m.Cluster)
					verifyErr = errors.Join(verifyErr, segmentsErr, recordsErr)
				}
			}
			if verifyErr != nil {
				return verifyErr
			}

			result := map[string]any{"backups": verified, "keys": keys}
			summary := fmt.Sprintf("verified %s with %s: no corruption found",
				cli.CountText(verified, "backup"), cli.CountText(keys, "key"))
			return a.PrintRow(result, []string{"BACKUPS", "KEYS"}, []any{verified, keys}, summary)
		},
	})
}
