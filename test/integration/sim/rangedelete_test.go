package sim

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
)

// TestRangeDeleteIsAtomic: a delete of up to 10,000 keys has one revision, on one shard and across shards.
func TestRangeDeleteIsAtomic(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		for prefix, keys := range map[string]int{"few/": 20, "{one}/": client.MaxTxnKeys} {
			putNumberedKeys(t, cl, prefix, keys, 1)
			res, err := cl.DeletePrefix(t.Context(), prefix)
			noError(t, err)
			before, err := cl.Count(t.Context(), client.Prefix(prefix), client.AtRevision(res.Revision-1))
			noError(t, err)
			if int(before.Count) != keys || int(res.Deleted) != keys {
				t.Errorf("the delete of %s was split: it reports %d keys, and its last revision deleted %d of %d", prefix, res.Deleted, before.Count, keys)
			}
		}
	})
}

const (
	largeRange     = "{large}/"
	largeRangeKeys = client.MaxTxnKeys + 1000
)

// writeDuringDelete waits for the first batch of the delete of largeRange, interrupts it, and writes keys at both ends of the range.
func writeDuringDelete(t *testing.T, cl *client.Client, interrupt func()) (newer []string) {
	t.Helper()
	for ctx := timeoutContext(t, time.Minute); ; time.Sleep(time.Millisecond) {
		_, err := cl.Get(ctx, largeRange+"000000")
		if err != nil {
			noError(t, ctx.Err())
			break
		}
	}
	interrupt()

	newer = []string{largeRange + "000000", largeRange + "010999", largeRange + "new"}
	puts := client.Txn{}
	for _, key := range newer {
		puts.Then = append(puts.Then, client.OpPut(key, nil))
	}
	_, err := cl.Txn(timeoutContext(t, time.Minute), puts)
	noError(t, err)
	return newer
}

// TestLargeDeleteSparesNewerKeys: the batches of a large delete spare keys that are written after the first one, also when the
// slot moves meanwhile.
func TestLargeDeleteSparesNewerKeys(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		putNumberedKeys(t, cl, largeRange, largeRangeKeys, 1)
		deleter := c.Connect("deleter", client.Config{})
		deleted := make(chan error)
		go func() {
			_, err := deleter.DeletePrefix(timeoutContext(t, 5*time.Minute), largeRange)
			deleted <- err
		}()

		newer := writeDuringDelete(t, cl, func() { c.Net.Partition([]string{"deleter"}, c.Names()) })
		var moved slot.Set
		moved.Add(slot.Of([]byte(largeRange)))
		c.MoveSlots(&moved, 3-m.Owners[slot.Of([]byte(largeRange))])
		c.Net.Heal()
		noError(t, <-deleted)
		wantKeysInCluster(t, cl, newer)
	})
}

// TestRetriedLargeDeleteSparesNewerKeys: a gateway crashes during a large delete, which leaves few enough keys for a transaction.
// The retry at another gateway deletes only the keys from before the first attempt.
func TestRetriedLargeDeleteSparesNewerKeys(t *testing.T) {
	withEachKindOfKey(t, func(t *testing.T, use func(*Cluster)) {
		withSettledCluster(t, Config{Nodes: 3, Shards: 2, Latency: 5 * time.Millisecond}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
			use(c)
			putNumberedKeys(t, cl, largeRange, largeRangeKeys, 1)
			request := keyedRequest{key: "delete", line: "DELETE keys?prefix=%7Blarge%7D/"}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			go func() { _, _ = request.send(ctx, c, "n1") }()

			newer := writeDuringDelete(t, cl, func() { c.Crash("n1") })
			left, err := cl.Count(t.Context(), client.Prefix(largeRange))
			if err != nil || left.Count < 1000 {
				t.Fatalf("the first attempt has left only %d keys: %v", left.Count, err)
			}

			first := request.want(t, c, "n2", http.StatusOK)
			wantKeysInCluster(t, cl, newer)
			if again := request.want(t, c, "n3", http.StatusOK); again != first {
				t.Errorf("the next retry got %v, want %v", again, first)
			}
			wantKeysInCluster(t, cl, newer)
		})
	})
}
