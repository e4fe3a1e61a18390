package cluster

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// zipTimeout is the default time limit for collecting data. When it expires, a partial archive is written.
const zipTimeout = 2 * time.Minute

func newDebug(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "debug zip",
		Short: "Collect diagnostic data for a bug report",
	}
	cli.AddCommands(cmd, newDebugZip(a))
	return cmd
}

func newDebugZip(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "zip [FILE]",
		Short: "Create a diagnostic archive (excludes keys and values)",
		Long: "Create a zip archive to attach to a bug report. It contains version information, the cluster map, cluster status and\n" +
			"pending operations, along with each node's settings, metrics, recent logs, goroutine dump and heap profile. It\n" +
			"includes node names, addresses, user names and backup locations, but no keys, values or lock names.\n\n" +
			"A node's files come from its advertised HTTP address, which must lead to that node. Anything that could not be\n" +
			"collected is listed in the archive's README.txt, with the reason. If FILE is -, write to stdout.",
		Example: "  kvctl debug zip\n  kvctl debug zip - | ssh desk 'cat > kvd.zip'",
		Args:    cli.UsageArgs(cobra.MaximumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			name := "kvd-debug-" + time.Now().Format("20060102-150405") + ".zip"
			if len(args) == 1 {
				name = args[0]
			}
			if name == "-" && a.Terminal {
				return cli.Usagef("refusing to write an archive to a terminal: specify a FILE")
			}

			return a.WithClient(cmd, zipTimeout, func(ctx context.Context, c *client.Client) error {
				m, err := c.Admin().ClusterMap(ctx)
				if err != nil {
					return err
				}
				if name == "-" {
					_, err := writeDebugZip(ctx, a, a.Stdout, m)
					return err
				}
				return debugZip(ctx, a, name, m)
			})
		},
	}
}

// debugZip writes the archive to a new file, which is deleted if that fails.
func debugZip(ctx context.Context, a *cli.App, name string, m *client.Map) error {
	var unreachable []string
	size, err := cli.WriteNewFile(name, func(f *os.File) (err error) {
		unreachable, err = writeDebugZip(ctx, a, f, m)
		return err
	})
	if err != nil {
		return err
	}

	nodes := fmt.Sprintf("%d of %d", len(m.Nodes)-len(unreachable), len(m.Nodes))
	text := fmt.Sprintf("wrote %s: %d KiB, %s nodes", name, (size+1023)>>10, nodes)
	if len(unreachable) > 0 {
		text += "; unreachable: " + strings.Join(unreachable, " ") + " (see README.txt in the archive)"
	}

	result := struct {
		File   string   `json:"file"`
		Bytes  int64    `json:"bytes"`
		Silent []string `json:"silent_nodes"`
	}{name, size, unreachable}
	return a.PrintRow(result, []string{"FILE", "BYTES", "NODES"}, []any{name, size, nodes}, text)
}
