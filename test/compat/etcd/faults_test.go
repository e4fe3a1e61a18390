package etcd

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// TestKilledNodes kills the nodes one after another and starts them again, while applications use etcd's client. They
// must see the same as with etcd: reads never fail, writes may have an unknown outcome, no acknowledged write is lost,
// a watch returns each write once and in order, and an election has at most one leader.
func TestKilledNodes(t *testing.T) {
	t.Parallel()
	c := start(t)
	ctx, cancel := context.WithTimeout(t.Context(), 2*testTimeout)
	defer cancel()
	watcher := dial(t, c.EtcdEndpoints()...)
	begin, err := watcher.Put(ctx, "faults/begin", "x")
	if err != nil {
		t.Fatal(err)
	}

	var stop atomic.Bool
	var work sync.WaitGroup
	const writers = 4
	var acknowledged [writers]map[int]int64 // revisions, by number of the write
	for w := range writers {
		acknowledged[w] = map[int]int64{}
		client := dial(t, c.EtcdEndpoints()...)
		work.Go(func() { writeAndRead(ctx, t, client, fmt.Sprintf("faults/%d", w), acknowledged[w], &stop) })
	}
	elections := runElection(ctx, t, c.EtcdEndpoints(), &stop)

	for round := range 3 {
		c.Kill(round)
		time.Sleep(2 * time.Second) // until new leaders are elected, and clients use the other nodes
		c.StartNode(round)
		c.WaitHealthy(testTimeout)
	}
	stop.Store(true)
	work.Wait()
	if n := elections(); n < 2 {
		t.Errorf("there were only %d leaders, want several", n)
	}

	last, err := watcher.Put(ctx, "faults/end", "x")
	if err != nil {
		t.Fatal(err)
	}

	seen := map[string]int64{}
	previous := begin.Header.Revision
	for resp := range watcher.Watch(ctx, "faults/", clientv3.WithPrefix(), clientv3.WithRev(previous+1)) {
		if resp.Err() != nil {
			t.Fatal(resp.Err())
		}
		for _, e := range resp.Events {
			if e.Kv.ModRevision <= previous {
				t.Errorf("revision %d came after %d", e.Kv.ModRevision, previous)
			}
			previous = e.Kv.ModRevision
			seen[string(e.Kv.Key)+"="+string(e.Kv.Value)] = previous
		}
		if previous >= last.Header.Revision {
			break
		}
	}

	for w, writes := range acknowledged {
		if len(writes) == 0 {
			t.Errorf("writer %d has written nothing", w)
		}
		for i, revision := range writes {
			if got := seen[fmt.Sprintf("faults/%d=%d", w, i)]; got != revision {
				t.Errorf("write %d of writer %d has revision %d, but %d in the watch", i, w, revision, got)
			}
		}
	}
}

// writeAndRead writes rising numbers to a key, and reads each of them.
func writeAndRead(ctx context.Context, t *testing.T, client *clientv3.Client, key string, acknowledged map[int]int64, stop *atomic.Bool) {
	for i := 0; !stop.Load(); i++ {
		put, err := client.Put(ctx, key, strconv.Itoa(i))
		switch {
		case err == nil:
			acknowledged[i] = put.Header.Revision
		case !isUnknownOutcome(err):
			t.Errorf("put: %v", err)
			return
		}

		get, err := client.Get(ctx, key)
		if err != nil {
			t.Errorf("get: %v", err)
			return
		}
		if _, ok := acknowledged[i]; ok && (len(get.Kvs) != 1 || string(get.Kvs[0].Value) != strconv.Itoa(i)) {
			t.Errorf("after write %d of %s, a read returned %v", i, key, get.Kvs)
		}
		time.Sleep(time.Millisecond) // this test needs order, not load
	}
}

// isUnknownOutcome reports whether a write has an unknown outcome. etcd's client does not repeat writes whose node
// fails.
func isUnknownOutcome(err error) bool { return status.Code(err) == codes.Unavailable }

// runElection starts three candidates that lead in turn. The returned function waits for their end, and returns the
// number of terms.
func runElection(ctx context.Context, t *testing.T, endpoints []string, stop *atomic.Bool) func() int {
	var leading, terms atomic.Int32
	var candidates sync.WaitGroup
	for i := range 3 {
		client := dial(t, endpoints...)
		candidates.Go(func() {
			for !stop.Load() {
				if err := leadOnce(ctx, t, client, strconv.Itoa(i), &leading); err == nil {
					terms.Add(1)
				} else if !isUnknownOutcome(err) && !errors.Is(err, concurrency.ErrElectionNotLeader) {
					t.Errorf("election: %v", err)
					return
				}
			}
		})
	}
	return func() int { candidates.Wait(); return int(terms.Load()) }
}

// leadOnce campaigns, leads briefly and resigns.
func leadOnce(ctx context.Context, t *testing.T, client *clientv3.Client, name string, leading *atomic.Int32) error {
	const ttl = 60 // longer than the test, so that no lease expires
	s, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	if err != nil {
		return err
	}
	defer s.Close()
	e := concurrency.NewElection(s, "faults-election")
	if err := e.Campaign(ctx, name); err != nil {
		return err
	}
	if n := leading.Add(1); n != 1 {
		t.Errorf("there are %d leaders at the same time", n)
	}
	time.Sleep(50 * time.Millisecond)
	leading.Add(-1)
	return e.Resign(ctx)
}
