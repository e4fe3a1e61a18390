package web

import (
	"bytes"
	"context"
	"errors"
	"math"
	"net/http"
	"strconv"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/server/gateway"
)

// maxTxnBody bounds a transaction in JSON: its values are a third longer in base64.
const maxTxnBody = 2 * client.MaxTxnBytes

// parseTxn parses the body, which has the format of 'kvctl txn -f'.
func (c *call) parseTxn(ctx context.Context) (parsed *jsonapi.Txn, txn concurrency.JobTxn, err error) {
	// ParseTxn also accepts YAML, which needs a hundred times its length in memory.
	if text := bytes.TrimSpace(c.body); len(text) > 0 && text[0] != '{' {
		return nil, txn, badRequest("the transaction is not a JSON object: see /v1/openapi.yaml")
	}
	if _, err := c.ReserveJSON(ctx, c.body); err != nil {
		return nil, txn, err
	}
	if err := c.AcquireSlot(ctx); err != nil {
		return nil, txn, err
	}

	parsed, err = jsonapi.ParseTxn(c.body)
	if err != nil {
		return nil, txn, badRequest("%v", err)
	}
	txn.Txn, err = parsed.ToClient()
	if err != nil {
		return nil, txn, badRequest("%v", err)
	}
	txn, err = parsed.ResolveQueueOps(ctx, c.client, txn.Txn, c.queueClock())
	if err != nil {
		return nil, txn, txn.ConfirmUnsent(c.once(ctx), c.client, err)
	}
	return parsed, txn, nil
}

func executeTxn(ctx context.Context, c *call) error {
	parsed, txn, err := c.parseTxn(ctx)
	if err != nil {
		return err
	}
	if err := c.checkBatchable(parsed); err != nil {
		return err
	}

	txn.Latch = client.LatchHandle(c.textParam("latch"))
	if c.hasParam("latch") && txn.Latch == "" {
		return badRequest("malformed latch: pass the value that was returned when it was acquired")
	}

	res, err := txn.Commit(c.once(ctx), c.client)
	if err != nil {
		return err
	}

	var form jsonapi.ValueForm
	size := gateway.SizeOfResults(res.Results)
	if size > 0 {
		form = c.keyForm()
	}
	if size <= memory.SmallBytes {
		return c.respond(jsonapi.NewTxnResult(res.TxnResult, parsed.Executed(res), form))
	}
	if err := c.Charge(size); err != nil {
		return err
	}
	c.streamTxnResult(res.TxnResult, parsed.Executed(res), form)
	return nil
}

type conflictResponse struct {
	Key       *string `json:"key,omitempty"`
	KeyBase64 string  `json:"key_base64,omitempty"`
	Job       string  `json:"job,omitempty"`
}

// findConflict names a key that fails a comparison of the transaction in the body.
func findConflict(ctx context.Context, c *call) error {
	_, txn, err := c.parseTxn(ctx)
	if err != nil {
		return err
	}
	key, job, err := txn.FindConflict(ctx, c.client)
	if err != nil {
		return err
	}
	if key == "" {
		return c.respond(conflictResponse{})
	}
	name := jsonapi.NewKeyValue(client.KeyValue{Key: key}, false /* withValue */, jsonapi.ValueForm{})
	return c.respond(conflictResponse{Key: name.Key, KeyBase64: name.KeyBase64, Job: job})
}

type latchResponse struct {
	Latch client.LatchHandle `json:"latch"`
}

// acquireLatch waits for a turn on the keys of the transaction in the body. The gateway keeps no state, so the caller can
// commit through any node.
func acquireLatch(ctx context.Context, c *call) error {
	expected, err := c.durationParam("expected")
	if err != nil {
		return err
	}
	since, err := c.uintParam("since", math.MaxInt64)
	if err != nil {
		return err
	}
	_, withJobs, err := c.parseTxn(ctx)
	if err != nil {
		return err
	}
	txn, err := withJobs.Plan(ctx, c.client)
	if err != nil {
		return err
	}

	// The current holder needs a concurrency slot to read and commit, so waiters must not use them up.
	ctx, endWait, err := c.beginWait(ctx, c.timeout, lockWaitBytes+latchBodyCopies*len(c.body))
	if err != nil {
		return err
	}
	defer endWait()
	handle, err := c.client.Internal().LatchTxnSince(ctx, txn, expected, since)
	if dismissed, ok := errors.AsType[*client.DismissedError](err); ok {
		return c.redirectWaiter(dismissed)
	}
	if err != nil {
		return err
	}
	return c.respond(latchResponse{handle})
}

// redirectWaiter tells the caller to repeat its request with its age. Only a caller that is still there follows the redirect.
func (c *call) redirectWaiter(dismissed *client.DismissedError) error {
	c.params.Set("since", strconv.FormatUint(dismissed.Since, 10))
	c.Header().Set("Location", "latches?"+c.params.Encode())
	// A returned error would count as a rejection of the caller, and discard its client with the remembered ages.
	body := errorResponse{&apiError{Reason: "dismissed", Message: dismissed.Error(), Revision: dismissed.Since}}
	return c.respondWithStatus(http.StatusTemporaryRedirect, body)
}

// latchBodyCopies estimates the memory of a parsed transaction, in multiples of its JSON.
const latchBodyCopies = 8

func releaseLatch(ctx context.Context, c *call) error {
	handle := client.LatchHandle(c.resourceName)
	if err := c.client.Internal().ReleaseLatch(ctx, handle); err != nil {
		return err
	}
	return c.respond(latchResponse{handle})
}
