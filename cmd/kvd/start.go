package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/helptext"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
)

var errNotConfigured = errors.New("this node has not been configured, and would bootstrap a cluster of its own: set its name, " +
	"addresses and initial-cluster in the configuration file, or only its name for a single local node")

// isConfigured reports whether the node exists already, or has more settings than a package ships with.
func (o *options) isConfigured() bool {
	for name := range o.Settings {
		if name != "data-dir" {
			return true
		}
	}
	return hasNode(cmp.Or(o.DataDir, server.DefaultDataDir))
}

func hasNode(dataDir string) bool {
	_, err := os.Stat(filepath.Join(dataDir, "node.json"))
	return err == nil
}

func newStart(logs *logWriter) *cobra.Command {
	requireSettings := false
	cmd := &cobra.Command{
		Use:   "start",
		Short: "Run a cluster node",
		Long: "Run a node, either as a member of a cluster or on its own.\n\nEvery flag can also be set through an environment " +
			"variable (KVD_DATA_DIR for --data-dir) or in the YAML file passed to --config (data-dir: DIR). Flags take precedence over " +
			"the environment, and the environment over the file.\n\nA node that other hosts can reach needs TLS and users at every start, " +
			"unless you pass --insecure. 'kvctl cert create-key --users' creates both.",
		Example: "  kvd start --name n1 --data-dir /var/lib/kvd \\\n    --cluster-key-file secrets/cluster.key \\\n" +
			"    --listen-client 10.0.0.1:7400 --listen-peer 10.0.0.1:7401 \\\n" +
			"    --initial-cluster n1=10.0.0.1:7401,n2=10.0.0.2:7401,n3=10.0.0.3:7401",
		Args: usageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			opts, err := resolveSettings(cmd.Flags(), os.Environ())
			if err != nil {
				return &usageError{err}
			}
			if requireSettings && !opts.isConfigured() {
				return &usageError{errNotConfigured}
			}

			opts.Logger = logs.newLogger(opts.LogFormat, opts.LogLevel)
			for _, name := range opts.ignoredEnv {
				opts.Logger.Warn("ignoring unknown environment variable: see 'kvd start --help'", "variable", name)
			}

			opts.Registry = logs.registry()
			opts.Version = server.Version
			err = serve(cmd.Context(), []server.Config{opts.Config}, nil /* onReady */)

			// 'kvd dev' keeps each node in a subdirectory. Point to it if --data-dir names its parent.
			devDir := filepath.Join(opts.DataDir, server.DefaultName)
			if errors.Is(err, shard.ErrForeignDir) && hasNode(devDir) {
				err = fmt.Errorf("%w: the data is in %s", err, devDir)
			}
			return err
		},
	}

	addSettings(cmd.Flags())
	cmd.Flags().BoolVar(&requireSettings, "require-settings", false,
		"exit instead of creating a node if nothing but its data directory is configured; for service units")
	group := ""
	for _, s := range settings {
		group = cmp.Or(settingGroups[s.name], group)
		helptext.GroupFlags(cmd, group+" Flags", s.name)
	}
	return cmd
}
