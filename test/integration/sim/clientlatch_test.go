package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestReadersCannotBlockWriters lets a read-only user latch all keys as often and as long as possible. (A latch briefly
// delays writes to some keys, so that a read that has lost to writes succeeds.) Writers must still succeed in time. So
// must another user's reads, which need latches, too, because the keys are written continuously.
func TestReadersCannotBlockWriters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 2, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, "n1")

		admin := c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		tokens := make(map[string]string)
		for name, kinds := range map[string][]string{"mallory": {"read"}, "reader": {"read"}, "writer": {"write"}} {
			role := client.RoleChange{Name: name, RawPrefixes: true}
			for _, kind := range kinds {
				role.Grant = append(role.Grant, client.Permission{Kind: kind, Prefix: "shop/"})
			}
			if _, err := admin.Admin().UpdateRole(timeoutContext(t, recoverTimeout), role); err != nil {
				t.Fatal(err)
			}
			made, err := admin.Admin().UpdateUser(timeoutContext(t, recoverTimeout),
				client.UserChange{Name: name, Create: true, AddRoles: []string{name}, Token: new(client.NewToken)})
			if err != nil {
				t.Fatal(err)
			}
			tokens[name] = made.Token
		}

		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		var wg sync.WaitGroup
		keys := make([]string, 8) // spread over both shards
		var writes, latches, reads atomic.Int64
		var slowest [8]time.Duration
		for i := range keys {
			keys[i] = fmt.Sprintf("shop/%d", i)
			writer := c.Connect(fmt.Sprint("writer", i), client.Config{Token: tokens["writer"]})
			wg.Go(func() {
				for ctx.Err() == nil {
					began := time.Now()
					if _, err := writer.Put(timeoutContext(t, recoverTimeout), keys[i], nil); err != nil {
						t.Error(err)
					}
					writes.Add(1)
					slowest[i] = max(slowest[i], time.Since(began))
				}
			})
		}

		for i := range 10 {
			wg.Go(func() {
				as := metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+tokens["mallory"])
				for ctx.Err() == nil {
					if _, err := c.KV("n1").Hold(as, &kvdpb.HoldRequest{
						Header:  &kvdpb.Header{Shard: uint32(1 + i%2)},
						Hold:    rand.Uint64() | 1,
						Patient: true,
						ForMs:   2000,
						Ranges:  []*kvdpb.KeyRange{{Start: []byte("shop/"), End: []byte("shop0")}},
					}); err == nil {
						latches.Add(1)
					}
				}
			})
		}

		reader := c.Connect("reader", client.Config{Token: tokens["reader"]})
		for range 3 {
			wg.Go(func() {
				for ctx.Err() == nil {
					if _, err := reader.GetMany(timeoutContext(t, recoverTimeout), keys); err != nil {
						t.Error(err)
					}
					reads.Add(1)
				}
			})
		}

		wg.Wait()
		t.Logf("%d writes, the slowest took %v; %d latches, %d reads", writes.Load(), slowest, latches.Load(), reads.Load())
		for i, took := range slowest {
			if took > time.Second {
				t.Errorf("a write of %s took %v", keys[i], took)
			}
		}
		if latches.Load() == 0 || reads.Load() < 10 {
			t.Errorf("there were only %d latches and %d reads", latches.Load(), reads.Load())
		}
	})
}

// TestLatchDelaysOnlyItsKey lets 300 puts of a client wait for a latch on their key. The client's puts of another key
// must not wait.
func TestLatchDelaysOnlyItsKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 1, Latency: 100 * time.Microsecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, "n1")
		app := c.Connect("app", client.Config{})
		put(t, app, "free", "")
		if _, err := c.KV("n1").Hold(timeoutContext(t, recoverTimeout), &kvdpb.HoldRequest{
			Header:  &kvdpb.Header{Shard: 1},
			Hold:    7,
			Keys:    [][]byte{[]byte("held")},
			ForMs:   2000,
			Patient: true,
		}); err != nil {
			t.Fatal(err)
		}

		var puts sync.WaitGroup
		for range 300 {
			puts.Go(func() {
				if _, err := app.Put(timeoutContext(t, recoverTimeout), "held", nil); err != nil {
					t.Error(err)
				}
			})
		}
		time.Sleep(1200 * time.Millisecond)

		began := time.Now()
		if _, err := app.Put(timeoutContext(t, recoverTimeout), "free", nil); err != nil {
			t.Error(err)
		}
		if took := time.Since(began); took > 100*time.Millisecond {
			t.Errorf("a put of a free key took %v", took)
		}
		puts.Wait()
	})
}

// TestLatchRequestedAgain: a latch lasts its whole time although its client has released an earlier one with the same ID, as it
// does to wait for a lower shard.
func TestLatchRequestedAgain(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		hold := func(keys ...[]byte) {
			req := &kvdpb.HoldRequest{Header: &kvdpb.Header{Shard: 1}, Hold: 7, Keys: keys, Exclusive: true, ForMs: 2000}
			_, err := c.KV("n1").Hold(t.Context(), req)
			noError(t, err)
		}
		hold([]byte("key"))
		hold() // releases the latch
		time.Sleep(time.Second)

		began := time.Now()
		hold([]byte("key"))
		put(t, cl, "key", "")
		if took := time.Since(began).Round(100 * time.Millisecond); took != 2*time.Second {
			t.Errorf("the latch delayed a put for %v, want 2s", took)
		}
	})
}
