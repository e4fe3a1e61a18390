package security

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/fsync"
	"github.com/kvd-io/kvd/proto/secure/ca"
)

// clusterKeyJSON is a new cluster key in JSON output.
type clusterKeyJSON struct {
	File string `json:"file"`
	CA   string `json:"ca"` // file with the CA certificate for clients
}

func (c *certCommand) newCreateKey() *cobra.Command {
	keep := false
	cmd := &cobra.Command{
		Use:   "create-key FILE",
		Short: "Create a cluster key that nodes use to generate certificates",
		Long: "Create a cluster key, a shared secret that nodes use to generate their own certificates. Copy FILE to every node and\n" +
			"start the nodes with --cluster-key-file FILE. Anyone who can read the key can impersonate any node or user. The CA\n" +
			"certificate for clients is written next to FILE with a .crt extension; pass it to kvctl with --ca.\n\n" +
			"To rotate the key, see docs/operations/security.md#rotate-the-cluster-key.",
		Example: "  kvctl cert create-key cluster.key\n  kvctl --ca cluster.crt status\n  kvctl cert create-client alice --cluster-key-file cluster.key",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			dir, name := filepath.Split(args[0])
			if name == "" {
				return cli.Usagef("%q is a directory: specify a file", args[0])
			}

			certName := strings.TrimSuffix(name, ".key") + ".crt"
			result := clusterKeyJSON{File: args[0], CA: dir + certName}
			report := func(text string) error {
				return c.app.PrintRow(result, []string{"FILE", "CA"}, []any{result.File, result.CA}, text)
			}
			if _, err := os.Stat(args[0]); keep && err == nil {
				return report("kept " + args[0])
			}

			key, certificate, err := ca.NewClusterKey()
			if err != nil {
				return err
			}

			// Write the certificate first: if the second write fails, there is no key without its certificate.
			err = c.write(filepath.Clean(dir),
				fsync.File{Name: certName, Data: certificate, Mode: 0o644},
				fsync.File{Name: name, Data: key, Mode: 0o600})
			if err != nil {
				return err
			}
			return report(fmt.Sprintf("wrote %s: copy it to all nodes and keep it secret; distribute %s to clients",
				result.File, result.CA))
		},
	}

	cmd.Flags().BoolVar(&keep, "keep", false, "do nothing if FILE already exists (for idempotent scripts)")
	cmd.Flags().BoolVar(&c.replace, "replace", false, "overwrite existing files")
	return cmd
}

// addClusterKeyFlag adds --cluster-key-file, for clusters that derive their CA from a cluster key.
func (c *certCommand) addClusterKeyFlag(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().StringVar(&c.keyFile, "cluster-key-file", "",
		"sign with the cluster key in this `file` instead of the CA in --certs")
	return cmd
}

// loadClusterKey returns the CA that is derived from the cluster key.
func (c *certCommand) loadClusterKey() (*ca.Authority, error) {
	authority, err := ca.LoadClusterKey(c.keyFile)
	if err == nil && authority.Hint != "" {
		fmt.Fprintf(c.app.Stderr, "kvctl: %s: %s\n", c.keyFile, authority.Hint)
	}
	return authority, err
}
