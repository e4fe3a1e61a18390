package web

import (
	"context"
	"slices"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// maxSettleBody has space for the longest reason of each job, even if all its bytes are escaped.
const maxSettleBody = 8 << 20

// readOutcomes parses the body of a settle request, and prepares the request for moving messages.
func (c *call) readOutcomes(ctx context.Context) ([]concurrency.Outcome, error) {
	if _, err := c.ReserveJSON(ctx, c.body); err != nil {
		return nil, err
	}
	outcomes, err := jsonapi.ParseOutcomes(c.body)
	if err != nil {
		return nil, badRequest("%v", err)
	}

	if err := c.AcquireSlot(ctx); err != nil {
		return nil, err
	}
	c.Response.SetCopies(rewriteCopies)
	return outcomes, nil
}

// settleMessages applies the outcomes in the body.
func settleMessages(ctx context.Context, c *call, q *concurrency.Queue, _ string) error {
	outcomes, err := c.readOutcomes(ctx)
	if err != nil {
		return err
	}
	if i := slices.IndexFunc(outcomes, func(o concurrency.Outcome) bool { return o.Queue != "" }); i >= 0 {
		return badRequest("job %d has the field queue: omit it, or use /v1/%s/PREFIX/settle", i+1, queueSetsPath)
	}

	missing, err := q.Settle(c.once(ctx), outcomes...)
	if err != nil {
		return err
	}
	return c.respond(jsonapi.Settled{Missing: append([]string{}, missing...)})
}
