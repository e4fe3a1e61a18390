package coordination

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// listQueueNames prints the name and depth of each non-empty queue.
func listQueueNames(a *cli.App, cmd *cobra.Command, prefix string, limit int, token string) error {
	return a.WithClient(cmd, cli.LongTimeout, func(ctx context.Context, c *client.Client) error {
		// Unrelated keys can end a page before the limit does.
		var names []string
		for {
			page, next, err := concurrency.QueuePage(ctx, c, limit-len(names), token, concurrency.NamePrefix(prefix))
			if err != nil {
				return err
			}
			names = append(names, page...)
			token = next
			if token == "" || len(names) == limit {
				break
			}
		}

		stats, err := concurrency.StatsOfQueues(ctx, c, names)
		if err != nil {
			return err
		}
		return printQueues(a, jsonapi.NewQueues(names, stats, token))
	})
}

func printQueues(a *cli.App, list jsonapi.Queues) error {
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(list)
	}

	t := a.NewTable("QUEUE", "WAITING", "DELAYED", "TAKEN", "DEAD", "OLDEST", "STATUS", "LAST ERROR")
	for _, q := range list.Queues {
		age := time.Duration(q.OldestAge) * time.Second
		t.AddRow(cli.KeyField(q.Queue), q.Waiting, q.Delayed, q.Taken, q.Dead, age.String(), string(q.Status), reasonCell(q.LastError))
	}
	err := errors.Join(t.Flush(), a.Stdout.Flush())
	if list.More {
		fmt.Fprintf(a.Stderr, "kvctl: output truncated to %d queues: increase --limit, or continue with --token %s\n", len(list.Queues), list.NextToken)
	}
	return err
}
