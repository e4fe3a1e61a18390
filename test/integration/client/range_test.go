package client_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestRangeInterrupted: a range whose context ends before all keys were read ends with an error, no matter whether the
// client waits for a shard or for its caller. Without an error, the caller would take the keys for all that exist.
func TestRangeInterrupted(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		const keys = 3
		big := make([]byte, 1<<20)
		for i := range keys {
			if _, err := cl.Put(timeoutContext(t, time.Minute), fmt.Sprintf("{tag}%d", i), big); err != nil {
				t.Fatal(err)
			}
		}

		shortContext := func() (context.Context, context.CancelFunc) {
			return context.WithTimeout(t.Context(), 2*time.Second)
		}
		read := func(ctx context.Context, pause time.Duration) (n int, err error) {
			for _, e := range cl.Range(ctx, client.Prefix("{tag}")) {
				err = e
				if err == nil {
					n++
				}
				time.Sleep(pause)
			}
			return n, err
		}

		for range 20 {
			ctx, cancel := shortContext()
			if n, err := read(ctx, 3*time.Second); err == nil || n == keys {
				t.Errorf("a caller that was slower than its context got %d of %d keys, %v", n, keys, err)
			}
			cancel()
		}

		for _, name := range c.Names() {
			c.Net.Partition([]string{name}, []string{clientHost})
		}
		for range 20 {
			ctx, cancel := shortContext()
			if n, err := read(ctx, 0); err == nil || (!errors.Is(err, client.ErrUnavailable) && !errors.Is(err, context.DeadlineExceeded)) {
				t.Errorf("with all nodes partitioned: %d keys, %v", n, err)
			}
			cancel()
		}
	})
}

// countedConn counts the bytes that are read from a connection.
type countedConn struct {
	net.Conn
	readBytes *atomic.Int64
}

func (c countedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.readBytes.Add(int64(n))
	return n, err
}

// connectCounted returns a client, and a counter of the bytes that it receives.
func connectCounted(t *testing.T, c *sim.Cluster) (cl *client.Client, read *atomic.Int64, done func()) {
	t.Helper()
	read = new(atomic.Int64)
	host := c.Net.Host("counted")
	cl, done = connect(t, c, client.Config{Dial: func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := host.Dial(ctx, addr)
		return countedConn{conn, read}, err
	}})
	return cl, read, done
}

// TestLimitedRangeFetchesLittle: a range with a limit fetches little more than this number of keys in total, and not
// this number from each shard.
func TestLimitedRangeFetchesLittle(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 8}, func(t *testing.T, c *sim.Cluster) {
		const keys, valueSize = 2000, 1000
		writer, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Minute)

		var wg sync.WaitGroup
		for i := range keys {
			wg.Go(func() {
				if _, err := writer.Put(ctx, fmt.Sprintf("key%04d", i), make([]byte, valueSize)); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()

		cl, read, done := connectCounted(t, c)
		defer done()
		if _, err := cl.Get(ctx, "key0000"); err != nil { // the client has the cluster map now
			t.Fatal(err)
		}

		for _, limit := range []int{1, 10, 100, 1000} {
			for _, reverse := range []bool{false, true} {
				opts := []client.RangeOption{client.Limit(limit)}
				if reverse {
					opts = append(opts, client.Reverse())
				}

				var info client.RangeInfo
				before, n := read.Load(), 0
				for kv, err := range cl.Range(ctx, append(opts, client.Info(&info))...) {
					want := n
					if reverse {
						want = keys - 1 - n
					}
					if err != nil || kv.Key != fmt.Sprintf("key%04d", want) {
						t.Fatalf("limit %d: key %d is %q, %v", limit, n, kv.Key, err)
					}
					n++
				}

				fetched := int(read.Load()-before) / valueSize
				if most := max(8*16, 2*limit) + limit/5 + 10; n != limit || !info.More || fetched > most {
					t.Errorf("limit %d, reverse %v: %d keys, more %v, fetched about %d keys, want at most %d", limit, reverse, n, info.More, fetched, most)
				}
			}
		}
	})
}

// TestRangeFetchesOnDemand: a range without a limit fetches only what its caller is about to read, however many keys
// there are.
func TestRangeFetchesOnDemand(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		const keys, valueSize = 500, 100 << 10
		writer, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, 2*time.Minute)
		for i := range keys {
			if _, err := writer.Put(ctx, fmt.Sprintf("key%04d", i), make([]byte, valueSize)); err != nil {
				t.Fatal(err)
			}
		}

		cl, read, done := connectCounted(t, c)
		defer done()
		time.Sleep(30 * time.Second)                      // until the leaders have settled, because a new one would send some keys again
		if _, err := cl.Get(ctx, "key0000"); err != nil { // now the client has seen the revisions of all writes. Otherwise the range might start twice.
			t.Fatal(err)
		}

		n := 0
		for _, err := range cl.Range(ctx) {
			if err != nil {
				t.Fatal(err)
			}
			n++
			if n == 1 {
				time.Sleep(10 * time.Second)
				if fetched := read.Load(); fetched > keys*valueSize/4 {
					t.Errorf("fetched %d MiB for a caller that has read one key", fetched>>20)
				}
			}
		}
		if n != keys {
			t.Errorf("read %d keys of %d", n, keys)
		}
	})
}
