package web

import (
	"bytes"
	"context"
	"fmt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// maxBulkBody leaves 200 bytes for each ID, with its quotes and indentation.
const maxBulkBody = 200 * jsonapi.MaxBulkIDs

// cancelOptions returns the options in the parameters of a cancel.
func (c *call) cancelOptions() ([]concurrency.CancelOption, error) {
	running, err := c.boolParam("running")
	if !running {
		return nil, err
	}
	return []concurrency.CancelOption{concurrency.CancelRunning()}, nil
}

// cancelJobOrMessages cancels a named job, or the messages with the IDs in the body.
func cancelJobOrMessages(ctx context.Context, c *call, q *concurrency.Queue, id string) error {
	if isEmptyBody(c.body) {
		return cancelJob(ctx, c, q, id)
	}
	if c.hasParam(jobParamAlias) {
		return badRequest("job and a body are mutually exclusive: cancel a named job, or messages by their IDs")
	}

	req, err := jsonapi.ParseBulkRequest(c.body)
	if err != nil {
		return badRequest(`invalid body: %v: send {"ids": [ID, ...]}`, err)
	}
	if req.All {
		return badRequest("all is only for dead letters: delete all messages with POST /v1/queues/NAME/purge")
	}
	opts, err := c.cancelOptions()
	if err != nil {
		return err
	}
	if req.UpToRevision != nil {
		opts = append(opts, concurrency.CancelUpTo(*req.UpToRevision))
	}

	res, err := q.CancelMany(c.once(ctx), req.IDs, opts...)
	if err != nil {
		return partialError(err, res.Canceled, "canceled")
	}
	return c.respond(jsonapi.NewCanceledMessages(res))
}

func retryDeadLetters(ctx context.Context, c *call, q *concurrency.Queue, _ string) error {
	return c.endDeadLetters(ctx, q.RetryDeadLetters, "retried")
}

func dropDeadLetters(ctx context.Context, c *call, q *concurrency.Queue, _ string) error {
	return c.endDeadLetters(ctx, q.DropDeadLetters, "deleted")
}

func (c *call) endDeadLetters(
	ctx context.Context, end func(context.Context, concurrency.DeadSet) (concurrency.DeadResult, error), verb string,
) error {
	req, err := jsonapi.ParseBulkRequest(c.body)
	if err != nil {
		return badRequest(`invalid body: %v: send {"ids": [ID, ...]} or {"all": true}`, err)
	}

	c.Response.SetCopies(rewriteCopies)
	res, err := end(c.once(ctx), concurrency.DeadSet(req))
	if err != nil {
		return partialError(err, res.Count, verb)
	}
	return c.respond(jsonapi.NewEndedDeadLetters(res))
}

// partialError keeps the error of a request that has changed some messages from promising that nothing was written.
func partialError(err error, count int, verb string) error {
	if count == 0 {
		return err
	}
	return fmt.Errorf("%w: at least %d messages were %s: %w", client.ErrOutcomeUnknown, count, verb, err)
}

// isEmptyBody reports whether a body is one of those that HTTP libraries send in place of none.
func isEmptyBody(body []byte) bool {
	text := string(bytes.TrimSpace(body))
	return text == "" || text == "{}" || text == "null"
}
