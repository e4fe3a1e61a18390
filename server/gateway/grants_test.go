package gateway

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/internal/memory"
)

// TestResponseIsChargedOnce: a grant is charged before its response arrives, and neither the arrival nor the handler adds to it.
func TestResponseIsChargedOnce(t *testing.T) {
	m := newTestMemory()
	r := m.NewResponse("host")
	defer r.Close()
	wantUsed := func(when string, want int) {
		t.Helper()
		if got := m.Responses.Used(); got != want {
			t.Errorf("%s: %d bytes are charged, want %d", when, got, want)
		}
	}

	ctx, scope := grant.NewScope(r.Bind(t.Context()))
	g := grant.New(ctx)
	read := grant.Read{MaxBytes: 8 * mib}
	first, _ := g.TryBegin(read)
	wantUsed("at first", memory.SmallBytes)
	if first != memory.SmallBytes {
		t.Errorf("the first grant has %d bytes, want %d", first, memory.SmallBytes)
	}

	g.Need(mib)
	second, _ := g.TryBegin(read)
	wantUsed("before the response", second)
	g.Receive(mib)
	g.End()
	wantUsed("after the response", mib)
	if err := r.Add(mib); err != nil {
		t.Fatal(err)
	}
	wantUsed("once the handler has declared it", mib)

	r.Restart()
	scope.DropAll()
	wantUsed("after it was dropped", 0)
}

// TestGrantsUnderPressure: without memory for large responses, a read still starts, unless its node would ignore the grant.
func TestGrantsUnderPressure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestMemory()
		fillShare(m, "host")
		r := m.NewResponse("host")
		defer r.Close()
		ctx, cancel := context.WithTimeout(r.Bind(t.Context()), time.Minute)
		defer cancel()

		g := grant.New(ctx)
		if bytes, ok := g.TryBegin(grant.Read{MaxBytes: 2 * mib, WantsMax: true}); !ok || bytes != memory.SmallBytes {
			t.Errorf("got a grant of %d bytes (%v), want %d", bytes, ok, memory.SmallBytes)
		}
		if _, ok := g.TryBegin(grant.Read{MaxBytes: 2 * mib, IsUnlimited: true}); ok {
			t.Fatal("a read from a node that ignores grants starts without the memory for its largest response")
		}
		if err := g.Wait(ctx); !errors.Is(err, memory.ErrOverloaded) {
			t.Errorf("got %v, want ErrOverloaded", err)
		}
	})
}
