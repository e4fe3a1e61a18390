package security

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/secure/ca"
)

// clusterKeyJSON is a new cluster key in JSON output.
type clusterKeyJSON struct {
	File string `json:"file"`
	CA   string `json:"ca"` // file with the CA certificate for clients
	// AdminToken is the file with the administrator's token, if there are users.
	AdminToken string `json:"admin_token,omitempty"`
}

func (c *certCommand) newCreateKey() *cobra.Command {
	var keep, withUsers bool
	cmd := &cobra.Command{
		Use:   "create-key FILE",
		Short: "Create a cluster key that nodes use to generate certificates",
		Long: "Create a cluster key, a shared secret that nodes use to generate their own certificates. Copy FILE to every node and\n" +
			"start the nodes with --cluster-key-file FILE. Anyone who can read the key can impersonate any node or user. The CA\n" +
			"certificate for clients is written next to FILE with a .crt extension; pass it to kvctl with --ca.\n\n" +
			"A new cluster that other hosts can reach also needs users. --users writes them next to FILE, where nodes find them:\n" +
			"cluster.users.yaml for cluster.key, with admin.token, operator.token, backup.token and metrics.token. Copy these\n" +
			"files to every node, too.\n\n" +
			"To rotate the key, see docs/operations/security.md#rotate-the-cluster-key.",
		Example: "  kvctl cert create-key --users secrets/cluster.key\n  kvctl --ca secrets/cluster.crt --token-file secrets/admin.token status\n" +
			"  kvctl cert create-client alice --cluster-key-file secrets/cluster.key",
		Args: cli.UsageArgs(cobra.ExactArgs(1)),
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

			files, err := cli.NewCredentials(name, withUsers)
			if err != nil {
				return err
			}
			if err := c.write(filepath.Clean(dir), files...); err != nil {
				return err
			}

			if !withUsers {
				return report(fmt.Sprintf("wrote %s: copy it to all nodes and keep it secret; distribute %s to clients",
					result.File, result.CA))
			}
			result.AdminToken = dir + "admin.token"
			return report(fmt.Sprintf("wrote %s, %s and the users' tokens: copy them to all nodes and keep them secret; "+
				"connect with --ca %s --token-file %s", result.File, ca.UsersFile(result.File), result.CA, result.AdminToken))
		},
	}

	cmd.Flags().BoolVar(&withUsers, "users", false, "also create the users and tokens of a new cluster")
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
