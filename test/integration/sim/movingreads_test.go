package sim

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/check"
)

// readDuringMoves writes keys round-robin, and lists, counts, gets and watches them in loops, until stop is called. Each read
// has to return a snapshot, and the watch each write once and in order, all within maxTime.
func readDuringMoves(t *testing.T, writer, reader *client.Client, maxTime time.Duration) (stop func()) {
	t.Helper()
	keys := make([]string, 60)
	var first uint64
	for i := range keys {
		keys[i] = fmt.Sprintf("ring/%02d", i)
		first = put(t, writer, keys[i], strconv.Itoa(i)) + 1
	}

	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	var written, watched atomic.Int64 // the numbers of the latest writes
	written.Store(int64(len(keys) - 1))
	watched.Store(written.Load())
	repeat := func(label string, request func() error) {
		wg.Go(func() {
			for ; ctx.Err() == nil && !t.Failed(); time.Sleep(maxTime / 20) {
				checkInTime(ctx, t, label, maxTime, request)
			}
		})
	}

	wg.Go(func() {
		for n := len(keys); ctx.Err() == nil; n++ {
			checkInTime(ctx, t, "a put", maxTime, func() error {
				_, err := writer.Put(ctx, keys[n%len(keys)], []byte(strconv.Itoa(n)))
				return err
			})
			written.Store(int64(n))
			time.Sleep(20 * time.Millisecond)
		}
	})

	repeat("a range", func() error {
		acknowledged := written.Load()
		var numbers []int64
		for kv, err := range reader.Range(ctx, client.Prefix("ring/")) {
			if err != nil {
				return err
			}
			n, _ := strconv.ParseInt(string(kv.Value), 10, 64)
			numbers = append(numbers, n)
		}
		if len(numbers) != len(keys) || slices.Max(numbers)-slices.Min(numbers) != int64(len(keys)-1) || slices.Max(numbers) < acknowledged {
			return fmt.Errorf("got the writes %d, want %d consecutive ones up to %d or later", numbers, len(keys), acknowledged)
		}
		return nil
	})
	repeat("a reverse range with a limit", func() error {
		got, err := listKeys(ctx, reader, "ring/", client.Limit(40), client.Reverse())
		slices.Reverse(got)
		if err == nil && !slices.Equal(got, keys[20:]) {
			return fmt.Errorf("got %q, want the last 40 keys", got)
		}
		return err
	})
	repeat("a count", func() error {
		res, err := reader.Count(ctx, client.Prefix("ring/"))
		if err == nil && res.Count != uint64(len(keys)) {
			return fmt.Errorf("got %d keys, want %d", res.Count, len(keys))
		}
		return err
	})
	repeat("GetMany", func() error { _, err := reader.GetMany(ctx, keys); return err })

	repeat("the watch", func() error {
		for want := written.Load(); watched.Load() < want && ctx.Err() == nil; {
			time.Sleep(maxTime / 20)
		}
		return nil
	})
	wg.Go(func() {
		for u, err := range reader.Watch(ctx, client.Prefix("ring/"), client.FromRevision(first)) {
			if err != nil && ctx.Err() == nil {
				t.Errorf("watch: %v", err)
			}
			for _, e := range u.Events {
				if want := strconv.FormatInt(watched.Add(1), 10); string(e.KV.Value) != want {
					t.Errorf("the watch returned write %s, want %s", e.KV.Value, want)
					return
				}
			}
		}
	})

	return func() { cancel(); wg.Wait() }
}

// TestReadsWhileMapIsBehind: slots are handed over, but the meta leader does not learn of it, so no cluster map shows their
// new owner. Ranges and watches continue, as puts do.
func TestReadsWhileMapIsBehind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var metaLeader atomic.Value
		var firstMove sync.Once
		copying, resume := make(chan struct{}), make(chan struct{})
		c := Start(t, Config{
			Shards:  4,
			Latency: time.Millisecond,
			OnTxnStep: func(node string, step shard.TxnStep) {
				if step == replica.StepCopied && node != metaLeader.Load() {
					firstMove.Do(func() { close(copying) })
					<-resume
				}
			},
		})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		time.Sleep(10 * time.Second) // leaderships move to the preferred nodes

		meta, removed := c.leaderOfShard(0), 1
		metaLeader.Store(meta)
		for c.leaderOfShard(removed) == meta {
			removed++
		}
		source := c.leaderOfShard(removed)
		writer := c.Connect("writer", client.Config{})
		const staticKeys = 60
		for i := range staticKeys {
			put(t, writer, fmt.Sprint("static/", i), "x")
		}

		defer readDuringMoves(t, writer, c.Connect("reader", client.Config{}), time.Second)()
		if _, _, err := writer.Admin().Reshard(t.Context(), client.ShardChange{Remove: []uint32{uint32(removed)}}, false); err != nil {
			t.Fatal(err)
		}
		select {
		case <-copying:
		case <-time.After(20 * time.Second):
			t.Error("no slots moved to a shard that another node than the meta leader leads")
		}

		c.Net.Partition([]string{meta}, []string{source})
		close(resume)
		time.Sleep(4 * time.Second)
		if err := rangeByMap(t, c, meta, source, uint32(removed)); status.Code(err) != codes.FailedPrecondition {
			t.Errorf("a range by the newest map returned %v, want a rejection because the map is behind", err)
		}

		// The meta leader's replica of the removed shard lags, and still has the keys that have moved.
		stale := c.Connect("stale", client.Config{ReadFrom: client.RandomReplica})
		for range 30 {
			if got, err := stale.Count(t.Context(), client.Prefix("static/"), client.Stale()); err != nil || got.Count != staticKeys {
				t.Errorf("a stale count returned %d, %v, want %d", got.Count, err, staticKeys)
			}
		}

		c.Net.Heal()
		time.Sleep(2 * time.Second)
	})
}

// rangeByMap reads a shard at its leader, with the layout that the map of another node has.
func rangeByMap(t *testing.T, c *Cluster, mapNode, leader string, id uint32) error {
	t.Helper()
	resp, err := kvdpb.NewClusterClient(c.Conn(mapNode)).GetMap(t.Context(), new(kvdpb.GetMapRequest))
	if err != nil {
		t.Fatal(err)
	}
	i := slices.IndexFunc(resp.Map.Shards, func(s *kvdpb.Shard) bool { return s.Id == id })
	header := &kvdpb.Header{Shard: id, Layout: resp.Map.Shards[i].Layout, Cluster: kvdpb.ClusterHash(resp.Map.ClusterId)}
	stream, err := c.KV(leader).Range(timeoutContext(t, time.Second), &kvdpb.RangeRequest{Header: header})
	if err != nil {
		return err
	}
	_, err = stream.Recv()
	return err
}

// TestReadsWhileLayoutsKeepChanging: slots move several times during each attempt of a distant client, for longer than a read
// may take. Afterwards the watch returns to one part for each shard.
func TestReadsWhileLayoutsKeepChanging(t *testing.T) {
	withShards(t, 3, time.Millisecond, func(t *testing.T, c *Cluster) {
		const latency = 50 * time.Millisecond
		writer, reader := c.Connect("writer", client.Config{}), c.Connect("reader", client.Config{})
		for _, name := range c.Names() {
			c.Net.SetLatency("reader", name, latency)
			c.Net.SetLatency(name, "reader", latency)
		}

		defer readDuringMoves(t, writer, reader, 5*time.Second)()
		added := unlessShort(20, 6)
		for range added {
			if _, _, err := writer.Admin().Reshard(t.Context(), client.ShardChange{Add: 1}, false); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)
		}
		if err := check.AwaitNoMoves(timeoutContext(t, moveTimeout), writer); err != nil {
			t.Fatal(err)
		}

		if testing.Short() {
			return
		}
		time.Sleep(65 * time.Second)
		watches := 0.0
		for _, name := range c.Names() {
			watches += c.Metric(name, "kvd_watches", "")
		}
		if int(watches) != 3+added {
			t.Errorf("the nodes have %v watches, want one for each of %d shards", watches, 3+added)
		}
	})
}

// TestStaleRangeFollowsSlotsOfIdleShard: a stale range reads an idle shard at an old revision. It continues when the slots move
// to a busy shard, which has compacted that revision.
func TestStaleRangeFollowsSlotsOfIdleShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const history = 20 * time.Second
		retention := shortRetention
		retention.History = history
		c := Start(t, Config{Shards: 2, Latency: time.Millisecond, Retention: retention})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		resp, err := kvdpb.NewClusterClient(c.Conn(c.Names()[0])).GetMap(t.Context(), new(kvdpb.GetMapRequest))
		if err != nil {
			t.Fatal(err)
		}

		const idle, busy = 1, 2
		keys := make(map[uint32][]string) // by shard
		for i := 0; len(keys[idle]) < 40; i++ {
			key := fmt.Sprintf("list/%03d", i)
			owner := resp.SlotOwners[slot.Of([]byte(key))]
			keys[owner] = append(keys[owner], key)
		}

		for _, key := range keys[idle] {
			put(t, cl, key, "x")
		}
		for range 10 {
			time.Sleep(history / 4)
			put(t, cl, keys[busy][0], "x")
		}
		time.Sleep(time.Second) // all replicas apply the writes

		want := slices.Sorted(slices.Values(append(keys[idle], keys[busy][0])))
		var got []string
		for kv, err := range cl.Range(t.Context(), client.Prefix("list/"), client.Stale(), client.Limit(len(want))) {
			if err != nil {
				t.Fatalf("after %d keys: %v", len(got), err)
			}
			got = append(got, kv.Key)
			if len(got) > 1 {
				continue
			}
			if _, _, err := cl.Admin().Reshard(t.Context(), client.ShardChange{Remove: []uint32{idle}}, false); err != nil {
				t.Fatal(err)
			}
			time.Sleep(history / 4) // the slots move
		}
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}
