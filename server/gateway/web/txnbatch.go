package web

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"runtime"
	"strings"

	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/stack"
	"github.com/kvd-io/kvd/internal/textfile"
	"github.com/kvd-io/kvd/server/gateway"
)

// A batch only carries requests for POST /v1/txn. The server handles each as if it had arrived by itself, with its own permissions,
// fences, limits and idempotency key, so a caller can retry it alone, on a node of any release. They run concurrently, and each
// response is sent when it is ready, so a transaction that waits for its keys delays no other.

const (
	txnBatchPath    = "txn-batch"
	maxBatchedTxns  = 128
	maxTxnBatchBody = 256 << 10
)

// batchedTxn is a request in a batch. Its body is a string, because a retry has to send the same bytes.
type batchedTxn struct {
	Body           string   `json:"body"`
	IdempotencyKey *string  `json:"idempotency_key"`
	Fence          []string `json:"fence"`
}

// batchedResponse is a line of the response to a batch, and the http.ResponseWriter that fills it.
type batchedResponse struct {
	Index   int    `json:"index"`
	Status  int    `json:"status"`
	Body    string `json:"body"`
	NextKey string `json:"next_idempotency_key,omitempty"`

	header   http.Header
	exchange *gateway.Exchange
}

func (r *batchedResponse) Header() http.Header { return r.header }

func (r *batchedResponse) WriteHeader(status int) {
	r.Status = status
	r.NextKey = r.header.Get(nextKeyHeader)
}

func (r *batchedResponse) Write(data []byte) (int, error) {
	r.Body += string(data)
	return len(data), nil
}

// errBatchFailed keeps a login that no node may have accepted out of the client pool. The caller never sees it.
var errBatchFailed = badRequest("all transactions of the batch have failed")

// executeTxnBatch responds with a line for each transaction, in the order in which they finish.
func executeTxnBatch(ctx context.Context, c *call) error {
	if _, err := c.ReserveJSON(ctx, c.body); err != nil {
		return err
	}
	txns, err := parseTxnBatch(c.body)
	if err != nil {
		return badRequest("invalid batch: %v", err)
	}

	bodies := make([]string, len(txns))
	for i, txn := range txns {
		bodies[i] = txn.Body
	}
	c.body = nil
	if err := c.ReserveBatch(ctx, bodies); err != nil {
		return err
	}

	finished := make(chan *batchedResponse, len(txns))
	go c.startTxns(ctx, txns, finished)
	if !c.streamResponses(finished, len(txns)) {
		return errBatchFailed
	}
	return nil
}

// startTxns starts each transaction once it has a slot, and sends all responses to finished.
func (c *call) startTxns(ctx context.Context, txns []batchedTxn, finished chan<- *batchedResponse) {
	for i, txn := range txns {
		request := c.newTxnRequest(txn)
		response := &batchedResponse{Index: i, header: make(http.Header)}
		response.exchange = c.memory.NewInBatch(c.Exchange, response, request)
		if err := response.exchange.AcquireSlot(ctx); err != nil {
			writeError(response, request, err)
			finished <- response
			continue
		}

		go func() {
			stack.Grow()
			c.server.ServeHTTP(response, request)
			finished <- response
		}()
	}
}

func parseTxnBatch(body []byte) ([]batchedTxn, error) {
	var batch struct {
		Txns []batchedTxn `json:"txns"`
	}
	if len(body) > 0 {
		if err := textfile.DecodeJSON(body, &batch); err != nil {
			return nil, err
		}
		if err := textfile.RejectJSONNulls(body); err != nil {
			return nil, err
		}
	}
	switch n := len(batch.Txns); {
	case n == 0:
		return nil, errors.New(`no transactions: send {"txns": [{"body": TEXT}]}`)
	case n > maxBatchedTxns:
		return nil, fmt.Errorf("%d transactions, the limit is %d", n, maxBatchedTxns)
	}
	return batch.Txns, nil
}

// newTxnRequest returns the request that a transaction of the batch stands for. It has the credentials and the timeout of the batch.
func (c *call) newTxnRequest(txn batchedTxn) *http.Request {
	r := c.request.WithContext(c.request.Context())
	r.URL = &url.URL{Path: "/v1/txn", RawQuery: url.Values{"fence": txn.Fence, "timeout": c.params["timeout"]}.Encode()}
	r.Header = http.Header{"Authorization": c.request.Header["Authorization"]}
	if txn.IdempotencyKey != nil {
		r.Header.Set(idempotencyHeader, *txn.IdempotencyKey)
	}
	r.Body = io.NopCloser(strings.NewReader(txn.Body))
	r.ContentLength = int64(len(txn.Body))
	return r
}

// streamResponses waits for count responses, even if the client has disconnected, and reports whether any is a success.
func (c *call) streamResponses(finished <-chan *batchedResponse, count int) (anySucceeded bool) {
	c.statusSent = true
	c.Header().Set("Content-Type", "application/x-ndjson")
	c.BeginStream()

	var lines bytes.Buffer
	for left := count - 1; left >= 0; left-- {
		response := <-finished
		anySucceeded = anySucceeded || response.Status == http.StatusOK
		lines.Write(encodeJSON(response))
		if left > 0 && len(finished) == 0 {
			runtime.Gosched() // the other transactions of a log entry are about to finish, and can share the write
		}
		if left > 0 && len(finished) == 0 {
			_ = c.WriteChunk(lines.Bytes()) // a disconnect cancels the transactions
			lines.Reset()
		}
	}
	_, _ = c.Write(lines.Bytes()) // the client may have disconnected
	return anySucceeded
}

// checkBatchable rejects a transaction in a batch that returns keys, because a batch holds each response until it is sent.
func (c *call) checkBatchable(txn *jsonapi.Txn) error {
	if _, isBatched := c.ResponseWriter.(*batchedResponse); !isBatched {
		return nil
	}
	if txn.ReturnsKeys() {
		return badRequest("a transaction in a batch cannot have get, range or prev: send it to /v1/txn")
	}
	return nil
}
