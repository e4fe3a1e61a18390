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
			verified, keys := 0, uint64(0)
			for _, m := range backups {
				bar := cli.NewProgressBar(a.Stderr, "reading "+newBackupJSON(m).Time)
				err := source.VerifyBase(cmd.Context(), m, func(keys uint64) {
					bar.Show(float64(keys)/max(float64(m.KeyCount), 1), cli.CountText(keys, "key"))
				})
				bar.Clear()
				if err != nil {
					verifyErr = errors.Join(verifyErr, err)
					continue
				}
				verified++
				keys += m.KeyCount
			}

			for i, m := range backups { // listBackups groups them by cluster
				if i == 0 || backups[i-1].Cluster != m.Cluster {
					verifyErr = errors.Join(verifyErr, source.VerifySegments(cmd.Context(), m.Cluster), source.VerifyRecords(cmd.Context(), m.Cluster))
				}
			}
			if verifyErr != nil {
				return verifyErr
			}

			return a.PrintRow(map[string]any{"backups": verified, "keys": keys}, []string{"BACKUPS", "KEYS"}, []any{verified, keys},
				fmt.Sprintf("verified %s with %s: no corruption found", cli.CountText(verified, "backup"), cli.CountText(keys, "key")))
		},
	})
}
