package consul

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestCreateHasOneWinner: of two cas operations with index 0, exactly one succeeds, even within one transaction.
func TestCreateHasOneWinner(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		c.leader.put("catalog/register", `{"Node":"ext","Address":"192.0.2.1","Service":{"Service":"db"}}`)
		execute := func(g *simGateway, ops ...string) int {
			return g.request(t.Context(), http.MethodPut, "txn", "["+strings.Join(ops, ",")+"]").Code
		}

		for _, format := range []string{
			`{"Service":{"Verb":"cas","Node":"ext","Service":{"Service":"s%d","Port":%d}}}`,
			`{"Check":{"Verb":"cas","Check":{"Node":"ext","CheckID":"c%d","Notes":"%d"}}}`,
			`{"Check":{"Verb":"cas","Check":{"Node":"ext","ServiceID":"db","CheckID":"d%d","Notes":"%d"}}}`,
			`{"KV":{"Verb":"cas","Key":"k%d","Flags":%d}}`,
		} {
			interleave(func(round int) (first, second, check func()) {
				var a, b int
				first = func() { a = execute(c.follower, fmt.Sprintf(format, round, 1)) }
				second = func() { b = execute(c.leader, fmt.Sprintf(format, round, 2)) }
				return first, second, func() {
					if a+b != http.StatusOK+http.StatusConflict {
						t.Errorf("%s: got %d and %d, want 200 and 409", format, a, b)
					}
				}
			})

			if got := execute(c.follower, fmt.Sprintf(format, 100, 1), fmt.Sprintf(format, 100, 2)); got != http.StatusConflict {
				t.Errorf("%s twice in a transaction: got %d, want 409", format, got)
			}
		}
	})
}

// TestReadOnlyTxnUnderContention: a slow read-only transaction returns a consistent snapshot of keys that keep changing.
func TestReadOnlyTxnUnderContention(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		var writer sync.WaitGroup
		defer writer.Wait()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		writer.Go(func() {
			for i := 1; ctx.Err() == nil; i++ {
				c.leader.put(fmt.Sprint("kv/hot?flags=", i), "")
				time.Sleep(50 * time.Millisecond)
			}
		})
		time.Sleep(time.Second)

		c.follower.sendDelay.Store(int64(10 * time.Millisecond))
		defer c.follower.sendDelay.Store(0)
		body := c.follower.put("txn", "["+strings.Repeat(`,{"KV":{"Verb":"get","Key":"hot"}}`, maxOperations)[1:]+"]")
		_, results, _ := strings.Cut(body, "[")
		first, _, _ := strings.Cut(results, "}")
		if got := strings.Count(results, first); got != maxOperations {
			t.Errorf("got %d results equal to the first, want %d", got, maxOperations)
		}
	})
}
