package web

import (
	"bytes"
	"cmp"
	"context"
	"strings"
	"unicode/utf8"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

const (
	// listedMessageBytes is the memory for each message of a page, without its value, name and reason.
	listedMessageBytes = 256
	// searchedMessages is how many messages one request with a filter examines, unless their size ends the page first.
	searchedMessages = defaultPageSize
)

// listedMessage is a message whose value may be truncated.
type listedMessage struct {
	jsonapi.ListedMessage
	Size *int `json:"size,omitempty"` // of the whole value; only with ?preview=
}

// messageSummary follows the messages of a page.
type messageSummary struct {
	jsonapi.Messages
	Looked      int `json:"looked,omitempty"`
	LookedBytes int `json:"looked_bytes,omitempty"`
}

// foundMessage is the response for one message.
type foundMessage struct {
	listedMessage
	State        concurrency.MessageState `json:"state"`
	NextRevision uint64                   `json:"next_revision,omitempty"`
}

// messageConverter returns the conversion that ?preview= selects.
func (c *call) messageConverter() (func(concurrency.ListedMessage) listedMessage, error) {
	maxBytes, err := c.uintParam("preview", client.MaxValueSize)
	form := c.messageForm()
	if !c.hasParam("preview") {
		return func(m concurrency.ListedMessage) listedMessage {
			return listedMessage{ListedMessage: jsonapi.NewListedMessage(m, form)}
		}, nil
	}
	return func(m concurrency.ListedMessage) listedMessage { return previewOf(m, int(maxBytes), form) }, err
}

// previewOf truncates the value of a message. The result has a text exactly if the whole value is one.
func previewOf(m concurrency.ListedMessage, maxBytes int, form jsonapi.ValueForm) listedMessage {
	size, isText := len(m.Value), utf8.Valid(m.Value)
	end := min(size, maxBytes)
	for isText && end < size && !utf8.RuneStart(m.Value[end]) {
		end--
	}
	m.Value = m.Value[:end]

	form.Once = false
	out := listedMessage{ListedMessage: jsonapi.NewListedMessage(m, form), Size: &size}
	if !isText {
		out.Text = nil
	}
	return out
}

// listMessages returns the handler that responds with a page of the messages in a state.
func listMessages(state concurrency.MessageState) queueHandler {
	return func(ctx context.Context, c *call, q *concurrency.Queue, _ string) error {
		limit, err := c.uintParam("limit", maxPageSize)
		if err != nil {
			return err
		}
		convert, err := c.messageConverter()
		if err != nil {
			return err
		}
		wanted := cmp.Or(int(limit), defaultPageSize)
		count, text := wanted, c.textParam("contains")
		if text != "" {
			count = searchedMessages
		}

		page, err := q.List(ctx, state, count, c.textParam("token"))
		if err != nil {
			return err
		}

		var summary messageSummary
		size := 0
		for _, m := range page.Messages {
			size += listedMessageBytes + len(m.Value) + len(m.Name) + len(m.Reason) + len(m.Worker) + len(m.FailedBy)
		}
		if text != "" {
			summary.Looked = len(page.Messages)
			summary.LookedBytes = size
			page = filterMessages(page, text, wanted)
		}
		summary.Messages = jsonapi.Messages{More: page.NextToken != "", NextToken: page.NextToken, Revision: page.Revision}
		return streamList(c, "messages", page.Messages, size, convert, summary)
	}
}

// filterMessages returns the first messages of a page that contain a text, in any case.
func filterMessages(page concurrency.MessagePage, text string, limit int) concurrency.MessagePage {
	out := concurrency.MessagePage{NextToken: page.NextToken, Revision: page.Revision}
	lower := []byte(strings.ToLower(text))
	for _, m := range page.Messages {
		details := strings.Join([]string{m.ID, m.PushID(), m.Name, m.Reason, m.Worker, m.FailedBy}, "\x00")
		if !bytes.Contains([]byte(strings.ToLower(details)), lower) && !bytes.Contains(bytes.ToLower(m.Value), lower) {
			continue
		}
		if len(out.Messages) == limit {
			out.NextToken = out.Messages[limit-1].ID // as in List
			break
		}
		out.Messages = append(out.Messages, m)
	}
	return out
}

func showMessage(ctx context.Context, c *call, q *concurrency.Queue, id string) error {
	convert, err := c.messageConverter()
	if err != nil {
		return err
	}
	m, err := q.Find(ctx, id)
	if err != nil {
		return err
	}
	return c.respond(foundMessage{listedMessage: convert(m.ListedMessage), State: m.State, NextRevision: m.NextRevision})
}
