package coordination

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

const statusHelp = "The status of a queue is ok, or says why it is late:\n\n" +
	"  paused     it delivers nothing until 'kvctl queue resume'\n" +
	"  no_worker  a message has been available for a minute, during which none was in flight\n" +
	"  failing    its last three attempts have failed\n" +
	"  behind     a message has been available for a minute, although its workers are running"

func newQueueDepth(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "depth NAME",
		Short: "Count the messages in a queue, and say why it is late",
		Long: "Count the messages in a queue by state:\n\n" +
			"  waiting  ready for delivery\n" +
			"  taken    delivered but not acknowledged; the visibility timeout may already have expired\n" +
			"  delayed  hidden by --delay or --backoff, or due but not yet seen by a consumer (omitted if 0)\n" +
			"  dead     dead-lettered after --max-attempts deliveries\n\n" + statusHelp,
		Args: cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return withQueue(a, cmd, args[0], nil /* opts */, func(ctx context.Context, q *concurrency.Queue) error {
				depth, err := q.Stats(ctx)
				if err != nil {
					return err
				}

				headers := []string{"WAITING", "TAKEN", "DEAD"}
				cells := []any{depth.Waiting, depth.Taken, depth.Dead}
				text := fmt.Sprintf("%d waiting, %d taken, %d dead", cells...)
				if depth.Delayed > 0 {
					headers = append(headers, "DELAYED")
					cells = append(cells, depth.Delayed)
					text += fmt.Sprintf(", %d delayed", depth.Delayed)
				}
				headers = append(headers, "STATUS")
				cells = append(cells, string(depth.Status))
				if depth.LastError != "" {
					headers = append(headers, "LAST ERROR")
					cells = append(cells, reasonCell(depth.LastError))
				}
				text += lateText(&depth.QueueHealth)
				return a.PrintRow(jsonapi.NewDepth(depth), headers, cells, text)
			})
		},
	}
}

func reasonCell(reason string) string { return cli.FormatCell(jsonapi.SummarizeReason(reason)) }

// lateText returns what the plain output adds to the counts of a queue that is late.
func lateText(h *concurrency.QueueHealth) string {
	switch {
	case h.Status == "" || h.Status == concurrency.QueueOK:
		return ""
	case h.Status == concurrency.QueueFailing && h.LastError != "":
		return fmt.Sprintf(" (%s: %s)", h.Status, reasonCell(h.LastError))
	}
	return fmt.Sprintf(" (%s)", h.Status)
}

// defaultMessages is the default --limit of the list commands.
const defaultMessages = 100

// messageListing selects a page of messages.
type messageListing struct {
	state concurrency.MessageState
	limit int
	token string
}

func (l *messageListing) addPageFlags(cmd *cobra.Command, items string) {
	cmd.Flags().IntVar(&l.limit, "limit", defaultMessages, "list at most `N` "+items)
	cmd.Flags().StringVar(&l.token, "token", "", "continuation `token` from the previous page")
}

func newQueueList(a *cli.App) *cobra.Command {
	dead := false
	var prefix string
	var l messageListing
	cmd := &cobra.Command{
		Use:   "list [NAME]",
		Short: "List queues, or a queue's messages without consuming them",
		Long: "List the non-empty queues, with the age of the oldest available message, the status (see 'kvctl queue depth') and the\n" +
			"last error. With NAME, list the queue's messages in one state without consuming them, with their names, workers and\n" +
			"last errors if they have any. A taken message whose visibility timeout has expired is marked as timed out.",
		Example: "  kvctl queue list\n  kvctl queue list jobs --state delayed",
		Args:    cli.UsageArgs(cobra.MaximumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			hasState := cmd.Flags().Changed("state")
			switch {
			case l.limit < 1:
				return cli.Usagef("invalid --limit %d: must be positive", l.limit)
			case !l.state.Valid():
				return cli.Usagef("invalid --state %q: must be waiting, delayed, taken or dead", l.state)
			case dead && hasState:
				return cli.Usagef("specify either --dead or --state")
			case len(args) == 0 && (dead || hasState):
				return cli.Usagef("--dead and --state require a queue name")
			case len(args) == 0:
				return listQueueNames(a, cmd, prefix, l.limit, l.token)
			case cmd.Flags().Changed("prefix"):
				return cli.Usagef("specify either a queue name or --prefix")
			case dead:
				l.state = concurrency.StateDead
			}

			return l.run(a, cmd, args[0])
		},
	}

	cmd.Flags().BoolVar(&dead, "dead", false, "list dead letters instead (same as 'kvctl queue dead list')")
	cmd.Flags().StringVar((*string)(&l.state), "state", "waiting", "list the messages in this `state`: waiting, delayed, taken or dead")
	cmd.Flags().StringVar(&prefix, "prefix", "", "list only the queues whose names begin with this `prefix`")
	l.addPageFlags(cmd, "queues or messages")
	return cmd
}

func (l *messageListing) run(a *cli.App, cmd *cobra.Command, name string) error {
	if l.limit < 1 {
		return cli.Usagef("invalid --limit %d: must be positive", l.limit)
	}
	return withQueue(a, cmd, name, nil /* opts */, func(ctx context.Context, q *concurrency.Queue) error {
		// Large messages fill a page before the limit does.
		all := concurrency.MessagePage{NextToken: l.token}
		for {
			page, err := q.List(ctx, l.state, l.limit-len(all.Messages), all.NextToken)
			if err != nil {
				return err
			}
			all.Messages = append(all.Messages, page.Messages...)
			all.NextToken = page.NextToken
			all.Revision = cmp.Or(all.Revision, page.Revision)
			if all.NextToken == "" || len(all.Messages) == l.limit {
				return l.print(a, all)
			}
		}
	})
}

func (l *messageListing) print(a *cli.App, page concurrency.MessagePage) error {
	out := jsonapi.NewMessages(page, jsonapi.AllFields)
	if a.Output == cli.OutputJSON {
		return a.PrintJSON(out)
	}
	if len(out.Messages) == 0 {
		_, err := fmt.Fprintln(a.Stdout, "there are none")
		return err
	}

	columns := slices.DeleteFunc(slices.Clone(optionalColumns), func(c optionalColumn) bool {
		return !slices.ContainsFunc(out.Messages, func(m jsonapi.ListedMessage) bool { return c.text(&m) != "" })
	})
	isDelayed := l.state == concurrency.StateDelayed
	headers := []string{"ID", "SINCE", "ATTEMPTS", "PRIORITY", "VALUE"}
	if isDelayed {
		headers = slices.Insert(headers, 2, "DUE")
	}
	for _, c := range columns {
		headers = append(headers, c.header)
	}

	t := a.NewTable(headers...)
	for i, m := range out.Messages {
		cells := []any{m.ID, m.Since, m.Attempts, m.Priority, cli.FormatCell(string(page.Messages[i].Value))}
		if isDelayed {
			cells = slices.Insert(cells, 2, any(m.Due))
		}
		for _, c := range columns {
			cells = append(cells, cli.FormatCell(c.text(&m)))
		}
		t.AddRow(cells...)
	}
	err := errors.Join(t.Flush(), a.Stdout.Flush())
	if out.More {
		fmt.Fprintf(a.Stderr, "kvctl: output truncated: increase --limit, or continue with --token %s\n", out.NextToken)
	}
	return err
}

// optionalColumn is shown if any message has a text for it.
type optionalColumn struct {
	header string
	text   func(*jsonapi.ListedMessage) string
}

var optionalColumns = []optionalColumn{
	{"NAME", func(m *jsonapi.ListedMessage) string { return m.Name }},
	{"WORKER", func(m *jsonapi.ListedMessage) string { return m.Worker }},
	{"DELIVERY", func(m *jsonapi.ListedMessage) string {
		if m.Expired {
			return "timed out"
		}
		return ""
	}},
	{"FAILED BY", func(m *jsonapi.ListedMessage) string { return m.FailedBy }},
	{"REASON", func(m *jsonapi.ListedMessage) string { return jsonapi.SummarizeReason(m.Reason) }},
}
