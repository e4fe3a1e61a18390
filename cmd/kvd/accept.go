package main

import (
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
)

func newAcceptDataFile() *cobra.Command {
	var dir string
	var id uint32
	cmd := &cobra.Command{
		Use:   "accept-data-file --shard ID",
		Short: "Put a stopped node's corrupt data file back in use",
		Long: "Check every record of a data file that the node has found corrupt, and put the file back in use if all are valid. " +
			"The node must be stopped. Use this only if no other replica of the shard is intact: if the disk has lost a write, " +
			"some keys may return to older values, which no check can detect.",
		Example: "  kvd accept-data-file --data-dir /var/lib/kvd --shard 3",
		Args:    usageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !cmd.Flags().Changed("shard") {
				return &usageError{errors.New("--shard is required: 'kvctl check health' names the corrupt shard")}
			}

			path, err := shard.AcceptDataFile(cmd.Context(), dir, id)
			if err != nil {
				return err
			}
			fmt.Fprintf(cmd.OutOrStdout(), "all records are valid, and the file is back at %s: start the node\n", path)
			return nil
		},
	}

	cmd.Flags().StringVar(&dir, "data-dir", server.DefaultDataDir, "the node's data directory")
	cmd.Flags().Uint32Var(&id, "shard", 0, "the shard's `ID`; 0 is the meta shard")
	return cmd
}
