package cluster

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// Row limits for the load tables and the table of in-flight requests.
const (
	maxLoadRows = 10
	maxCallRows = 10
)

func newTop(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "top",
		Short: "Show hot keys, load by prefix and user, and in-flight requests",
		Long: "Show the keys, prefixes and users that generated the most load in the last 10 seconds, based on sampling, followed by\n" +
			"the longest-running requests. Low-traffic prefixes are rolled up into their parent prefix or \"(others)\". Keys that\n" +
			"you do not have permission to read are hidden, and also count toward \"(others)\".\n\n" +
			"  HOT KEY         a key with at least 5% of all requests; a request for several keys counts toward a random one\n" +
			"  SCATTER-GATHER  prefixes without a {tag}, whose range reads, deletes and watches fan out to every shard\n" +
			"  WAITING FOR     what is blocking a request: a limit of the node (admission), a conflicting transaction (turn),\n" +
			"                  earlier writes (queue), the leader's disk (log), or the named follower's disk or network\n" +
			"  USER            for unauthenticated clients, the client's address (including the port for in-flight requests)",
		Args: cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
				nodes, err := c.Admin().Top(ctx)
				if err != nil {
					return err
				}
				return printTop(a, jsonapi.NewTop(nodes))
			})
		},
	}
}

func printTop(a *cli.App, top jsonapi.Top) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(top)
	}

	fmt.Fprintf(a.Stdout, "%.0f requests/s on %d of %d nodes\n", top.CallsPerSecond, top.Nodes, top.Nodes+len(top.Problems))
	for _, p := range top.Problems {
		fmt.Fprintf(a.Stdout, "%s is unreachable: %s\n", p.Node, p.Problem)
	}

	printLoads := func(title string, entries []jsonapi.LoadEntry, name func(jsonapi.LoadEntry) string, extraHeaders ...string) error {
		if len(entries) == 0 {
			return nil
		}

		fmt.Fprintln(a.Stdout)
		t := a.NewTable(append([]string{title, "REQUESTS/S", "SHARE", "BYTES/S"}, extraHeaders...)...)
		for _, entry := range entries[:min(len(entries), maxLoadRows)] {
			cells := []any{
				name(entry),
				fmt.Sprintf("%.0f", entry.CallsPerSecond),
				fmt.Sprintf("%.0f%%", 100*entry.Share),
				cli.BytesText(uint64(entry.BytesPerSecond)),
			}
			if len(extraHeaders) > 0 {
				cells = append(cells, cli.OrDash(entry.User))
			}
			t.AddRow(cells...)
		}
		return t.Flush()
	}

	var keys []jsonapi.LoadEntry
	for _, k := range top.Keys {
		keys = append(keys, jsonapi.LoadEntry{Prefix: k.RawKey, User: k.User, CallsPerSecond: k.CallsPerSecond, BytesPerSecond: k.BytesPerSecond, Share: k.Share})
	}
	prefixOf := func(e jsonapi.LoadEntry) string { return cmp.Or(cli.FormatCell(e.Prefix), "(others)") }
	if err := printLoads("HOT KEY", keys, prefixOf, "USER"); err != nil {
		return err
	}
	if err := printLoads("PREFIX", top.Prefixes, prefixOf, "USER"); err != nil {
		return err
	}
	userOf := func(e jsonapi.LoadEntry) string { return cli.OrDash(e.User) }
	if err := printLoads("USER", top.Users, userOf); err != nil {
		return err
	}
	if err := printAllShardLoads(a, top.AllShards); err != nil {
		return err
	}

	if len(top.UnderWay) == 0 {
		return nil
	}
	fmt.Fprintln(a.Stdout)
	t := a.NewTable("ELAPSED", "OP", "KEY", "REQUESTS", "USER", "NODE", "WAITING FOR")
	for _, req := range top.UnderWay[:min(len(top.UnderWay), maxCallRows)] {
		age := time.Duration(req.Milliseconds * float64(time.Millisecond)).Round(100 * time.Microsecond)
		t.AddRow(age, req.Op, cli.OrDash(cli.FormatCell(req.Key)), req.Calls, cli.OrDash(req.User), req.Node, req.WaitsFor())
	}
	return t.Flush()
}

func printAllShardLoads(a *cli.App, loads []jsonapi.AllShardLoad) error {
	if len(loads) == 0 {
		return nil
	}

	fmt.Fprintln(a.Stdout)
	t := a.NewTable("SCATTER-GATHER", "REQUESTS/S", "WATCHES")
	for _, l := range loads[:min(len(loads), maxLoadRows)] {
		name := cli.FormatCell(l.Prefix + "*")
		if l.Others {
			name = "(others)"
		}
		t.AddRow(name, fmt.Sprintf("%.1f", l.RequestsPerSecond), l.Watches)
	}
	return t.Flush()
}
