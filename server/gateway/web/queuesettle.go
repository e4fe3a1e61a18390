package web

import (
	"context"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// maxSettleBody has space for the longest reason of each job, even if all its bytes are escaped.
const maxSettleBody = 8 << 20

// settleMessages applies the outcomes in the body.
func settleMessages(ctx context.Context, c *call, q *concurrency.Queue, _ string) error {
	if _, err := c.ReserveJSON(ctx, c.body); err != nil {
		return err
	}
	outcomes, err := jsonapi.ParseOutcomes(c.body)
	if err != nil {
		return badRequest("%v", err)
	}

	if err := c.AcquireSlot(ctx); err != nil {
		return err
	}

	c.Response.SetCopies(rewriteCopies)
	missing, err := q.Settle(c.once(ctx), outcomes...)
	if err != nil {
		return err
	}
	return c.respond(jsonapi.Settled{Missing: append([]string{}, missing...)})
}
