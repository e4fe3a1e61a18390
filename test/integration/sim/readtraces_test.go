package sim

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestEveryReadHasTrace: each kind of read reports one trace, whose parts add up and attribute a slow link to the network.
func TestEveryReadHasTrace(t *testing.T) {
	const latency = 50 * time.Millisecond
	for _, unary := range []bool{false, true} {
		withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
			ctx := t.Context()
			for i := range 10 {
				put(t, cl, fmt.Sprint("list/", i), "")
				put(t, cl, fmt.Sprint("{tag}/", i), "")
			}
			lease, err := cl.Grant(ctx, time.Hour)
			noError(t, err)
			var log traceLog
			app := log.connect(t, c, "traced", client.Config{Unary: unary})
			c.Net.SetLatency("traced", "n1", latency)
			c.Net.SetLatency("n1", "traced", latency)

			errorOf := func(_ any, err error) error { return err }
			for i, read := range []struct {
				op  string
				run func() error
			}{
				{"range", func() error { return errorOf(listKeys(ctx, app, "list/")) }},
				{"range", func() error { return errorOf(listKeys(ctx, app, "{tag}/", client.Stale())) }},
				{"range", func() error { return errorOf(app.RangePage(ctx, client.Prefix("list/"), client.Limit(3))) }},
				{"count", func() error { return errorOf(app.Count(ctx, client.Prefix("list/"))) }},
				{"count", func() error { return errorOf(app.Count(ctx, client.Prefix("{tag}/"))) }},
				{"txn", func() error { return errorOf(listKeysInTxn(ctx, app, "{tag}/")) }},
				{"range", func() error {
					return errorOf(app.Transact(ctx, func(tx *client.Tx) (err error) {
						for _, rangeErr := range tx.Range(client.Prefix("{tag}/")) {
							err = rangeErr
						}
						return err
					}))
				}},
				{"history", func() (err error) {
					for _, versionErr := range app.History(ctx, "list/1") {
						err = versionErr
					}
					return err
				}},
				{"get-lease", func() error { return errorOf(app.LeaseState(ctx, lease)) }},
				{"list-leases", func() error { return errorOf(app.Leases(ctx)) }},
				{"get-lock", func() error { return errorOf(app.LockState(ctx, "lock")) }},
				{"list-locks", func() error { return errorOf(app.Locks(ctx)) }},
				{"queue-depth", func() error { return errorOf(app.Internal().QueueDepth(ctx, "jobs")) }},
			} {
				noError(t, read.run())
				traces := log.take()
				if len(traces) != 1 || traces[0].Op != read.op || traces[0].Err != nil {
					t.Errorf("read %d: got %+v, want one trace of a %s", i, traces, read.op)
					continue
				}
				trace := traces[0]
				if network := timeIn(trace, "network", ""); network < max(2*latency, trace.Took*9/10) {
					t.Errorf("read %d: got %v in the network, want nearly all of %+v", i, network, trace)
				}
				if last := trace.Parts[len(trace.Parts)-1]; last.After+last.Took != trace.Took {
					t.Errorf("read %d: the parts do not add up: %+v", i, trace)
				}
			}

			c.Net.Block("traced", "n1")
			defer c.Net.Heal()
			_, err = app.Count(timeoutContext(t, time.Second), client.Prefix("{tag}/"))
			traces := log.take()
			if len(traces) != 1 || traces[0].Err == nil || !errors.Is(err, traces[0].Err) || timeIn(traces[0], "unanswered", "") == 0 {
				t.Errorf("got %+v, want one trace with an unanswered attempt and the error %v", traces, err)
			}
		})
	}
}
