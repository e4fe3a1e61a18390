package cluster

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestAdmission(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newAdmission(2, 100)
		enter := func(size int) error { return p.enter(t.Context(), size, time.Now().Add(time.Second)) }
		if err := enter(1000); err != nil { // one alone, however large
			t.Fatal(err)
		}

		start := time.Now()
		if err := enter(1); !errors.Is(err, ErrOverloaded) || !errors.Is(err, context.DeadlineExceeded) || time.Since(start) != time.Second {
			t.Fatalf("beyond the bytes: %v after %s", err, time.Since(start))
		}
		p.leave(1000)

		if err := errors.Join(enter(1), enter(1)); err != nil {
			t.Fatal(err)
		}

		ctx, cancel := context.WithCancel(t.Context())
		turns := make(chan error, 3)
		go func() { turns <- p.enter(ctx, 1, time.Now().Add(time.Hour)) }()
		synctest.Wait()
		for range 2 {
			go func() { turns <- p.enter(t.Context(), 1, time.Now().Add(time.Hour)) }()
		}
		synctest.Wait()
		cancel()
		if err := <-turns; !errors.Is(err, context.Canceled) || !errors.Is(err, ErrOverloaded) {
			t.Fatalf("beyond the number: %v", err)
		}

		for range 2 { // each that leaves lets one in
			p.leave(1)
			if err := <-turns; err != nil {
				t.Fatal(err)
			}
		}

		p.leave(1)
		p.leave(1)
		if !p.idle() || p.bytes.Load() != 0 || p.waiterCount.Load() != 0 || len(p.waiters) != 0 {
			t.Errorf("left behind: %d operations, %d bytes, %d waiting", p.ops.Load(), p.bytes.Load(), p.waiterCount.Load())
		}
	})
}
