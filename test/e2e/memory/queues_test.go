//go:build memory && linux

package memory

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
)

const (
	// A list of these jobs needs more than the smallest node's limit for a response, unless it is streamed.
	listedJobs     = 30
	listedJobBytes = 400_000
	largeJobBytes  = 1_000_000
	// concurrentJobs is close to the limit of concurrent requests.
	concurrentJobs = 200
	// txnValues is the number of largest values that fit into the response to a transaction.
	txnValues = 7
)

var queueCases = []loadCase{
	{name: "http-queue-list", short: true, fill: fillQueue(listedJobs, listedJobBytes), load: httpQueueList, probe: probeHTTP},
	{name: "http-queue-nack", fill: fillQueue(concurrentJobs, largeJobBytes), load: httpPopAndNack, probe: probeHTTP},
	{name: "http-keyed-pops", fill: fillQueue(concurrentJobs, largeJobBytes), load: httpKeyedPops, probe: probeHTTP},
	{name: "http-txn-jobs", fill: fillQueue(8, largeJobBytes), load: httpTxnJobs, probe: probeHTTP},
	{name: "http-txn-reads", fill: fillNative(4, mib), load: httpTxnReads, probe: probeHTTP},
	{name: "http-txn-write-reads", fill: fillNative(txnValues, mib), load: httpTxnWriteReads, probe: probeHTTP},
}

// post retries while the node is overloaded.
func (c httpClient) post(ctx context.Context, path string, body []byte) (data []byte, err error) {
	err = retry(ctx, func() error {
		data, _, err = c.do(ctx, http.MethodPost, path, body)
		return err
	})
	return data, err
}

func fillQueue(jobs, size int) step {
	return func(ctx context.Context, n *node) error {
		c := n.dialHTTP(n.HTTPAddr, loadHost)
		value := bytes.Repeat([]byte("x"), size)
		return inParallel(jobs, fillers(size), func(i int) error {
			_, err := c.post(ctx, fmt.Sprint("/v1/queues/q?job=", i), value)
			return err
		})
	}
}

// httpQueueList reads the first page on many connections, and all pages on one of them, which must succeed.
func httpQueueList(ctx context.Context, n *node) error {
	c := n.dialHTTP(n.HTTPAddr, loadHost)
	return burst(concurrentJobs, func(i int) error {
		if i > 0 {
			if _, _, err := c.do(ctx, http.MethodGet, "/v1/queues/q/waiting?limit=50&timeout=3s", nil); !isOverloaded(err) {
				return err
			}
			return nil
		}
		for jobs, token := 0, ""; ; {
			page, err := c.get(ctx, "/v1/queues/q/waiting?limit=50&token="+token)
			jobs += bytes.Count(page, []byte(`"push_id":`))
			next := nextTokenRE.FindSubmatch(page)
			if next == nil || err != nil {
				return wantCount("jobs", jobs, listedJobs, err)
			}
			token = string(next[1])
		}
	})
}

// httpPopAndNack takes all jobs, and then returns them concurrently.
func httpPopAndNack(ctx context.Context, n *node) error {
	c := n.dialHTTP(n.HTTPAddr, loadHost)
	messages := make([]struct{ ID string }, concurrentJobs)
	err := burst(concurrentJobs, func(i int) error {
		data, err := c.post(ctx, "/v1/queues/q/pop?visibility=1h&timeout=1m", nil)
		if err != nil {
			return err
		}
		return json.Unmarshal(data, &messages[i])
	})
	if err != nil {
		return err
	}
	return burst(concurrentJobs, func(i int) error {
		_, err := c.post(ctx, "/v1/queues/q/"+messages[i].ID+"/nack?timeout=1m", nil)
		return err
	})
}

func httpTxnJobs(ctx context.Context, n *node) error {
	return n.burstOfTxns(ctx, "if", 8, func(i int) string { return fmt.Sprintf(`{"job":{"queue":"q","name":"%d","state":"pending"}}`, i) })
}

func httpTxnReads(ctx context.Context, n *node) error {
	return n.burstOfTxns(ctx, "then", 4, func(i int) string { return fmt.Sprintf(`{"get":{"key":%q}}`, key(i)) })
}

// httpTxnWriteReads sends transactions that write and have the largest results, from several hosts. The node may reject them or
// lose their responses, but has to answer some.
func httpTxnWriteReads(ctx context.Context, n *node) error {
	ops := []string{`{"put":{"key":"written","text":"1"}}`}
	for i := range txnValues {
		ops = append(ops, fmt.Sprintf(`{"get":{"key":%q}}`, key(i)))
	}
	txn := fmt.Appendf(nil, `{"then":[%s]}`, strings.Join(ops, ","))
	return n.burstFromHosts(ctx, http.MethodPost, "/v1/txn?timeout=10s", txn, `"mod_revision":`, txnValues)
}

// burstOfTxns sends a transaction with one list of items on many connections.
func (n *node) burstOfTxns(ctx context.Context, list string, count int, item func(i int) string) error {
	var items []string
	for i := range count {
		items = append(items, item(i))
	}
	txn := fmt.Appendf(nil, "{%q:[%s]}", list, strings.Join(items, ","))
	c := n.dialHTTP(n.HTTPAddr, loadHost)
	return burst(concurrentJobs, func(int) error {
		_, err := c.post(ctx, "/v1/txn?timeout=2m", txn)
		return err
	})
}

// httpKeyedPops pops as the Python and TypeScript clients do. Every pop must get a message, so none may be lost in a response.
func httpKeyedPops(ctx context.Context, n *node) error {
	shared := n.dialHTTP(n.HTTPAddr, loadHost)
	return burst(concurrentJobs, func(int) error {
		data, err := shared.post(ctx, "/v1/idempotency-keys", nil)
		if err != nil {
			return err
		}
		var issued struct{ Key string }
		if err := json.Unmarshal(data, &issued); err != nil {
			return err
		}

		c := shared
		c.key = issued.Key
		return retry(ctx, func() error {
			_, _, err := c.do(ctx, http.MethodPost, "/v1/queues/q/pop?visibility=1h&timeout=1m", nil)
			if errors.Is(err, errOutcomeUnknown) && strings.Contains(err.Error(), "outcome_unknown") {
				return fmt.Errorf("%w: %w", errOverloaded, err)
			}
			return err
		})
	})
}
