package coordination

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newLeaseList(a *cli.App) *cobra.Command {
	limit := 0
	token := ""
	cmd := &cobra.Command{
		Use:     "list",
		Short:   "List leases",
		Example: "  kvctl lease list\n  kvctl lease list --limit 100",
		Args:    cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if limit < 0 {
				return cli.Usagef("invalid --limit %d: must not be negative", limit)
			}
			after, err := jsonapi.ParseLeasePageToken(token)
			if err != nil {
				return cli.Usagef("%v", err)
			}
			return a.WithClient(cmd, cli.LongTimeout, func(ctx context.Context, c *client.Client) error {
				return listLeases(ctx, c, &leaseWriter{App: a}, after, limit)
			})
		},
	}
	cmd.Flags().IntVar(&limit, "limit", 0, "list at most `N` leases (0 for no limit)")
	cmd.Flags().StringVar(&token, "token", "", "continuation `token` from the previous page")
	return cmd
}

// listLeases prints the leases one page at a time. A limit of 0 selects all.
func listLeases(ctx context.Context, c *client.Client, out *leaseWriter, after uint64, limit int) error {
	for {
		pageSize := client.DefaultPageSize
		if limit > 0 {
			pageSize = min(pageSize, limit-out.count)
		}
		page, err := c.LeasePage(ctx, after, pageSize)
		if err != nil {
			return err
		}
		if err := out.add(page.Leases); err != nil {
			return err
		}

		if page.Next == 0 || out.count == limit {
			return out.end(jsonapi.LeasePageToken(page))
		}
		after = page.Next
	}
}

// leaseWriter prints pages of leases as one table, or as one jsonapi.Leases.
type leaseWriter struct {
	*cli.App
	table *cli.Table
	count int
}

const leasesJSONStart = `{"leases":[`

func (w *leaseWriter) add(leases []client.LeaseInfo) error {
	if w.Output == cli.OutputJSON {
		return w.addJSON(leases)
	}
	if len(leases) == 0 {
		return nil
	}

	if w.table == nil {
		w.table = w.NewTable("LEASE", "TTL", "LEFT")
	}
	for _, l := range leases {
		w.table.AddRow(jsonapi.LeaseID(l.ID), l.TTL, l.Left)
	}
	w.count += len(leases)
	return w.table.Flush()
}

func (w *leaseWriter) addJSON(leases []client.LeaseInfo) error {
	for i := range leases {
		encoded, err := json.Marshal(jsonapi.NewLeaseState(&leases[i]))
		if err != nil {
			return err
		}

		separator := ","
		if w.count == 0 {
			separator = leasesJSONStart
		}
		w.count++
		if _, err := fmt.Fprintf(w.Stdout, "%s%s", separator, encoded); err != nil {
			return err
		}
	}
	return nil
}

// end completes the output. nextToken is empty if no leases follow.
func (w *leaseWriter) end(nextToken string) (err error) {
	isJSON := w.Output == cli.OutputJSON
	switch {
	case isJSON && w.count == 0:
		err = w.PrintJSON(jsonapi.NewLeases(nil))
	case isJSON && nextToken == "":
		_, err = fmt.Fprintln(w.Stdout, "]}")
	case isJSON:
		_, err = fmt.Fprintf(w.Stdout, "],\"next_token\":%q}\n", nextToken)
	case w.count == 0:
		_, err = fmt.Fprintln(w.Stdout, "there are no leases")
	case nextToken != "":
		err = w.Stdout.Flush()
		fmt.Fprintf(w.Stderr, "kvctl: more leases available: continue with --token %s\n", nextToken)
	}
	return err
}
