package sim

import (
	"fmt"
	"net/http"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestKeyedWritesShareMessages: concurrent writes with idempotency keys take effect once, although they share messages with their own
// duplicates and with writes that have no key.
func TestKeyedWritesShareMessages(t *testing.T) {
	withEachKindOfKey(t, func(t *testing.T, useKeys func(*Cluster)) {
		withSettledCluster(t, Config{Nodes: 2, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
			useKeys(c)
			checkKeyedBursts(t, c, cl, m)

			if unary := unaryPuts(c, "n1") + unaryPuts(c, "n2"); unary != 0 {
				t.Errorf("got %d unary puts, want none", unary)
			}
		})
	})
}

func checkKeyedBursts(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
	const requests = 20
	const txn = `POST txn {"then":[{"increment":{"key":%q,"add":1}},{"put":{"key":"%s/%d","text":"x"}}]}`
	home, other := tagOnShard(m, 1), tagOnShard(m, 2)
	for counter, lineOf := range map[string]func(counter string, i int) string{
		home + "put":         func(counter string, _ int) string { return "POST keys?add=1&key=" + counter },
		home + "one-shard":   func(counter string, i int) string { return fmt.Sprintf(txn, counter, counter, i) },
		home + "cross-shard": func(counter string, i int) string { return fmt.Sprintf(txn, counter, other, i) },
	} {
		keyed := func(i int) keyedRequest { return keyedRequest{key: fmt.Sprint(counter, i), line: lineOf(counter, i)} }
		var responses [requests][2]keyedResponse
		var burst sync.WaitGroup
		for i := range requests {
			burst.Go(func() { responses[i][0] = keyed(i).want(t, c, "n1", http.StatusOK) })
			burst.Go(func() { responses[i][1] = keyed(i).want(t, c, "n1", http.StatusOK) })
			burst.Go(func() { keyedRequest{line: lineOf(counter, requests+i)}.want(t, c, "n1", http.StatusOK) })
		}
		burst.Wait()

		for i, runs := range responses {
			retry := keyed(i).want(t, c, "n2", http.StatusOK)
			if runs[0] != retry || runs[1] != retry {
				t.Errorf("%s: got the responses %v and then %v, want equal ones", keyed(i).line, runs, retry)
			}
		}
		if kv, err := cl.Get(t.Context(), counter); err != nil || string(kv.Value) != fmt.Sprint(2*requests) {
			t.Errorf("%s: got the sum %q and error %v, want %d", counter, kv.Value, err, 2*requests)
		}
	}
}

// unaryPuts returns the number of Put RPCs that a node has served.
func unaryPuts(c *Cluster, node string) (count uint64) {
	for _, family := range c.gather(node) {
		for _, m := range family.GetMetric() {
			for _, label := range m.GetLabel() {
				if family.GetName() == "kvd_request_duration_seconds" && label.GetValue() == "Put" {
					count += m.GetHistogram().GetSampleCount()
				}
			}
		}
	}
	return count
}
