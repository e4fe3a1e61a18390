package client_test

import (
	"slices"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestQueuePagesWithNestedQueues: pages of any size list each queue once, also one whose keys lie among those of another.
func TestQueuePagesWithNestedQueues(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := t.Context()
		session := must(concurrency.NewSession(cl))
		defer session.Close(ctx)

		// The waiting messages and the timers of shop enclose {shop}/sales.
		want := []string{"mail", "shop", "{shop}/audit", "{shop}/sales", "{shop}/sales/eu", "{shop}/zeta", "zoo"}
		for _, name := range want {
			for range map[bool]int{true: 80, false: 1}[name == "shop"] {
				if err := session.Queue(name).Push(ctx, nil); err != nil {
					t.Fatal(err)
				}
			}
		}
		must(session.Queue("shop").Pop(ctx))

		for _, limit := range []int{1, 2, 100} {
			var got []string
			for token, isFirst := "", true; isFirst || token != ""; isFirst = false {
				names, next, err := concurrency.QueuePage(ctx, cl, limit, token)
				if err != nil || len(names) > limit {
					t.Fatalf("got %q and %v, want up to %d names", names, err, limit)
				}
				got = append(got, names...)
				token = next
			}
			slices.Sort(got)
			if !slices.Equal(got, slices.Sorted(slices.Values(want))) {
				t.Errorf("pages of %d: got %q, want %q", limit, got, want)
			}
		}
	})
}
