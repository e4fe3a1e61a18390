package main

import (
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/raftlog"
)

func newMigrateLog() *cobra.Command {
	var dir, to string
	cmd := &cobra.Command{
		Use:   "migrate-log --to KIND",
		Short: "Convert a stopped node's Raft logs to a different log store",
		Long: "Copy the Raft logs in a data directory to a different log store, then delete the originals. The node must be stopped. " +
			"The command is safe to interrupt: the logs remain complete in one of the two stores, so you can start the node or " +
			"run the command again.",
		Example: "  kvd migrate-log --data-dir /var/lib/kvd --to node",
		Args:    usageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if to == "" {
				return &usageError{errors.New("--to is required: use node or boltdb")}
			}
			kind := raftlog.Kind(to)
			if !slices.Contains(raftlog.Kinds, kind) {
				return &usageError{fmt.Errorf("--to: unknown log store %q: use one of %q", to, raftlog.Kinds)}
			}

			copied, err := shard.MigrateLog(dir, kind)
			if err != nil {
				return err
			}

			if copied == 0 {
				fmt.Fprintf(cmd.OutOrStdout(), "the logs in %s already use the %s store\n", dir, kind)
			} else {
				fmt.Fprintf(cmd.OutOrStdout(), "migrated the logs of %d shards in %s to the %s store\n", copied, dir, kind)
			}
			return nil
		},
	}

	cmd.Flags().StringVar(&dir, "data-dir", server.DefaultDataDir, "the node's data directory")
	cmd.Flags().StringVar(&to, "to", "", "target log store: node or boltdb")
	return cmd
}
