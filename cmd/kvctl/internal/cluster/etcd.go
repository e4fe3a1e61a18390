package cluster

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newEtcd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "etcd",
		Short: "Manage keyspaces for etcd clients",
		Long: "Manage keyspaces for etcd clients. Nodes serve the etcd API when started with 'kvd start --listen-etcd HOST:PORT'.\n" +
			"Every cluster has a keyspace named \"default\". Additional keyspaces use separate ports and can be placed on different\n" +
			"shards.",
	}
	cli.AddCommands(cmd, newEtcdCreate(a), newEtcdList(a))
	return cmd
}

func newEtcdCreate(a *cli.App) *cobra.Command {
	var shard uint32
	cmd := &cobra.Command{
		Use:   "create NAME",
		Short: "Create an etcd keyspace",
		Long: "Create an etcd keyspace. All of its keys are stored on a single shard. To serve it, start nodes with 'kvd start\n" +
			"--listen-etcd HOST:PORT=NAME'. This is a no-op if the keyspace already exists.",
		Example: "  kvctl etcd create events\n  kvctl etcd create events --shard 2",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				created, err := c.Admin().CreateKeyspace(ctx, args[0], shard)
				if err != nil {
					return err
				}
				m, err := c.Admin().LatestClusterMap(ctx)
				if err != nil {
					return err
				}

				s := jsonapi.NewSpace(created, m)
				text := fmt.Sprintf("keyspace %s is on shard %d", s.Name, s.Shard)
				if len(s.Endpoints) == 0 {
					text += fmt.Sprintf("; to serve it, start nodes with --listen-etcd HOST:PORT=%s", s.Name)
				}
				return a.PrintRow(s, spaceHeaders, spaceCells(s), text)
			})
		},
	}

	cmd.Flags().Uint32Var(&shard, "shard", 0, "shard to place the keyspace on (0 for any)")
	return cmd
}

func newEtcdList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List etcd keyspaces",
		Long: "List each etcd keyspace, its shard, and the nodes that serve it. To give a role access to a keyspace, grant\n" +
			"permissions on its prefix with 'kvctl role grant NAME read,write PREFIX'.",
		Args: cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				m, err := c.Admin().LatestClusterMap(ctx)
				if err != nil {
					return err
				}

				spaces := make([]jsonapi.Space, len(m.Spaces))
				for i, s := range m.Spaces {
					spaces[i] = jsonapi.NewSpace(s, m)
				}
				if a.Output == cli.OutputJSON {
					return a.PrintJSON(struct {
						Spaces []jsonapi.Space `json:"keyspaces"`
					}{spaces})
				}

				t := a.NewTable(spaceHeaders...)
				for _, s := range spaces {
					t.AddRow(spaceCells(s)...)
				}
				return t.Flush()
			})
		},
	}
}

var spaceHeaders = []string{"KEYSPACE", "SHARD", "PREFIX", "ENDPOINTS"}

func spaceCells(s jsonapi.Space) []any {
	return []any{s.Name, s.Shard, s.Prefix, cli.OrDash(strings.Join(s.Endpoints, ","))}
}
