package client

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/test/harness/badnet"
)

// TestDeadlinesWithoutReachableNodes: if no node can be reached, operations end exactly at their deadlines, and the
// client does not connect too often meanwhile.
func TestDeadlinesWithoutReachableNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var dials atomic.Int64
		c, err := New(Config{Endpoints: []string{"a:1", "b:1"}, Dial: badnet.UnreachableDialer(&dials), Timeout: 7 * time.Second})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()

		ops := map[string]func(context.Context) error{
			"put":    func(ctx context.Context) error { _, err := c.Put(ctx, "k", nil); return err },
			"get":    func(ctx context.Context) error { _, err := c.Get(ctx, "k"); return err },
			"delete": func(ctx context.Context) error { _, err := c.Delete(ctx, "k"); return err },
			"prefix": func(ctx context.Context) error { _, err := c.DeletePrefix(ctx, "k"); return err },
			"count":  func(ctx context.Context) error { _, err := c.Count(ctx); return err },
			"page":   func(ctx context.Context) error { _, err := c.RangePage(ctx); return err },
			"map":    func(ctx context.Context) error { _, err := c.Admin().ClusterMap(ctx); return err },
			"range": func(ctx context.Context) error {
				for _, err := range c.Range(ctx) {
					return err
				}
				return nil
			},
		}

		check := func(name string, ctx context.Context, want time.Duration) {
			t.Helper()
			start := time.Now()
			err := ops[name](ctx)
			if got := time.Since(start); got < want || got > want+time.Millisecond {
				t.Errorf("%s ended after %s, want %s", name, got, want)
			}
			if !errors.Is(err, context.DeadlineExceeded) || !errors.Is(err, ErrUnavailable) || errors.Is(err, ErrOutcomeUnknown) {
				t.Errorf("%s: %v", name, err)
			}
		}

		for name := range ops {
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			check(name, ctx, 3*time.Second)
			cancel()
			check(name, t.Context(), 7*time.Second)
		}
		// The operations take 80 seconds in total.
		if n := dials.Load(); n < 10 || n > 1000 {
			t.Errorf("%d dials", n)
		}

		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if err := ops["put"](ctx); !errors.Is(err, context.Canceled) {
			t.Errorf("put with an ended context: %v", err)
		}
	})
}

func TestOperationsAfterClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var dials atomic.Int64
		c, err := New(Config{Endpoints: []string{"a:1"}, Dial: badnet.UnreachableDialer(&dials), CloseTimeout: time.Second})
		if err != nil {
			t.Fatal(err)
		}

		running := make(chan error, 1)
		go func() {
			_, err := c.Put(context.Background(), "k", nil)
			running <- err
		}()
		synctest.Wait()

		for range 2 {
			if err := c.Close(); err != nil {
				t.Error(err)
			}
		}
		if err := <-running; !errors.Is(err, ErrClosed) {
			t.Errorf("put while it was closed: %v", err)
		}

		if _, err := c.Get(t.Context(), "k"); !errors.Is(err, ErrClosed) {
			t.Errorf("get: %v", err)
		}
		if _, err := c.RangePage(t.Context()); !errors.Is(err, ErrClosed) {
			t.Errorf("range: %v", err)
		}
		if _, err := c.Admin().Status(t.Context()); !errors.Is(err, ErrClosed) {
			t.Errorf("status: %v", err)
		}
		if _, err := c.DeletePrefix(t.Context(), "k"); !errors.Is(err, ErrClosed) {
			t.Errorf("delete prefix: %v", err)
		}
	})
}

// TestDeadlineInQueue: an operation that waits because of MaxPending ends at the deadline of its context, or after
// Config.Timeout if there is none.
func TestDeadlineInQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, err := New(Config{
			Endpoints:  []string{"n1:1"},
			Timeout:    time.Second,
			MaxPending: 1,
			Dial:       func(context.Context, string) (net.Conn, error) { return nil, errors.New("unreachable") },
		})
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = c.Close() }()

		if err := c.cluster.BeginOperation(t.Context()); err != nil {
			t.Fatal(err)
		}
		defer c.cluster.EndOperation()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		start := time.Now()
		if _, err := c.Get(t.Context(), "k"); !errors.Is(err, ErrOverloaded) || time.Since(start) != time.Second {
			t.Errorf("without a deadline: %v after %s", err, time.Since(start))
		}

		start = time.Now()
		if _, err := c.Get(ctx, "k"); !errors.Is(err, ErrOverloaded) || time.Since(start) != time.Minute-time.Second {
			t.Errorf("with a deadline: %v after %s", err, time.Since(start))
		}
	})
}
