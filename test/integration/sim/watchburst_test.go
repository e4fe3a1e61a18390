package sim

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// slowReadConn receives a megabyte a second.
type slowReadConn struct{ net.Conn }

func (c slowReadConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	time.Sleep(time.Duration(n) * time.Microsecond)
	return n, err
}

// TestManyInitialWatches: 1,000 watches that begin together all get their initial keys, although these keep the
// connection busy for much longer than AttemptTimeout. The client must not take the busy node for dead and start over.
func TestManyInitialWatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl, err := client.New(client.Config{Endpoints: []string{"n1:" + ClientPort}, Dial: func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := c.Net.Host("app").Dial(ctx, addr)
			if err != nil {
				return nil, err
			}
			return slowReadConn{conn}, nil
		}})
		if err != nil {
			t.Fatal(err)
		}
		defer cl.Close()

		const keys, watches = 6, 1000
		for i := range keys {
			if _, err := cl.Put(t.Context(), fmt.Sprint("k/", i), make([]byte, 1000)); err != nil {
				t.Fatal(err)
			}
		}

		var watchers sync.WaitGroup
		var loaded atomic.Int64
		for range watches {
			watchers.Go(func() {
				for u, err := range cl.Watch(timeoutContext(t, 10*time.Second), client.Prefix("k/"), client.Initial()) {
					if err == nil && len(u.Events) == keys {
						loaded.Add(1)
					}
					break
				}
			})
		}
		watchers.Wait()
		if got := loaded.Load(); got != watches {
			t.Errorf("%d watches got their initial keys, want %d", got, watches)
		}
	})
}
