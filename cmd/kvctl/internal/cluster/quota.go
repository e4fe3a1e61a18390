package cluster

import (
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newQuota(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "quota",
		Short: "Manage per-prefix storage quotas",
		Long: "A quota limits the number and total size of the keys under a prefix, so that one misbehaving application cannot fill\n" +
			"the cluster's disks. Once a quota is reached, writes that add data are rejected, but you can still delete keys or\n" +
			"overwrite them with values that are no larger. Usage is updated every few seconds, so it can slightly exceed the limit.\n\n" +
			"If authentication is enabled, changing quotas requires the operate role.",
	}
	cli.AddCommands(cmd, newQuotaSet(a), newQuotaList(a), newQuotaRemove(a))
	return cmd
}

func newQuotaSet(a *cli.App) *cobra.Command {
	var keys uint64
	var size cli.SizeFlag
	var rawPrefix bool
	cmd := &cobra.Command{
		Use:   "set PREFIX",
		Short: "Set the quota for a prefix",
		Long: "Set the quota for a prefix. Limits you omit are left unchanged, and a value of 0 removes a limit. The byte limit\n" +
			"applies to keys and values, excluding replication and history. A key that matches multiple prefixes counts toward\n" +
			"each quota.",
		Example: "  kvctl quota set shop/ --bytes 10GiB --keys 5000000",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			change := client.QuotaChange{Prefix: args[0], RawPrefix: rawPrefix}
			if cmd.Flags().Changed("keys") {
				change.Keys = &keys
			}
			if cmd.Flags().Changed("bytes") {
				change.Bytes = new(uint64(size))
			}

			switch {
			case change.Keys == nil && change.Bytes == nil:
				return cli.Usagef("a limit is required: specify --keys, --bytes or both")
			case size < 0:
				return cli.Usagef("--bytes must not be negative")
			}

			return a.ChangeAccess(cmd, cli.AccessChange{Quota: jsonapi.PrintableName(args[0])},
				"quota for "+cli.FormatCell(args[0])+" set",
				func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
					return c.Admin().SetQuota(ctx, change)
				})
		},
	}

	cmd.Flags().Uint64Var(&keys, "keys", 0, "maximum number of keys")
	cmd.Flags().Var(&size, "bytes", "maximum total `size` of keys and values, such as 10GiB")
	cmd.Flags().BoolVar(&rawPrefix, "raw-prefix", false, "allow a prefix that ends in a letter, a digit or *")
	return cmd
}

func newQuotaRemove(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "remove PREFIX",
		Short: "Remove the quota for a prefix",
		Args:  cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.ChangeAccess(cmd, cli.AccessChange{Quota: jsonapi.PrintableName(args[0])},
				"quota for "+cli.FormatCell(args[0])+" removed",
				func(ctx context.Context, c *client.Client) (client.AccessChanged, error) {
					return c.Admin().RemoveQuota(ctx, args[0])
				})
		},
	}
}

func newQuotaList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List quotas and their usage",
		Args:  cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				quotas, err := c.Admin().Quotas(ctx)
				if err != nil {
					return err
				}
				return printQuotas(a, quotas)
			})
		},
	}
}

func printQuotas(a *cli.App, quotas []client.Quota) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(struct {
			Quotas []jsonapi.Quota `json:"quotas"`
		}{jsonapi.NewQuotas(quotas)})
	}

	t := a.NewTable("PREFIX", "KEYS", "KEY LIMIT", "BYTES", "BYTE LIMIT", "USAGE")
	for _, q := range quotas {
		keyLimit := limitText(q.Keys, strconv.FormatUint(q.Keys, 10))
		byteLimit := limitText(q.Bytes, cli.BytesText(q.Bytes))
		t.AddRow(cli.FormatCell(q.Prefix), q.UsedKeys, keyLimit, cli.BytesText(q.UsedBytes), byteLimit, quotaUsageText(q))
	}
	return t.Flush()
}

// limitText returns text, or "-" if limit is 0 (unlimited).
func limitText(limit uint64, text string) string {
	if limit == 0 {
		return "-"
	}
	return text
}

// quotaUsageText formats a quota's usage as a percentage, followed by its state.
func quotaUsageText(q client.Quota) string {
	percent := func(used, limit uint64) float64 {
		if limit == 0 {
			return 0
		}
		return 100 * float64(used) / float64(limit)
	}
	usage := max(percent(q.UsedKeys, q.Keys), percent(q.UsedBytes, q.Bytes))

	text := fmt.Sprintf("%.0f%%", usage)
	if q.Full {
		text += ", rejecting puts"
	}
	if q.Counting {
		text += ", still counting"
	}
	return text
}
