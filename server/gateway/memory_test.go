package gateway

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
)

const mib = 1 << 20

func newTestMemory() *Memory { return NewMemory(memory.NewBudget(160*mib), "test") }

// collectList reads a list of values of 1 MiB, one per millisecond.
func collectList(ctx context.Context, r *Response, values int) error {
	return r.Collect(ctx, func() error {
		for range values {
			if err := r.Add(mib); err != nil {
				return err
			}
			time.Sleep(time.Millisecond)
		}
		return nil
	})
}

// fillShare takes all the memory for large responses that a host can get.
func fillShare(m *Memory, host string) {
	for {
		r := m.NewResponse(host)
		if r.Add(mib) != nil {
			return
		}
	}
}

// TestLongLists: lists that fit only one at a time all complete, and one that can never fit is rejected.
func TestLongLists(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestMemory()
		most := m.Responses.Max() / mib
		var lists sync.WaitGroup
		for values, want := range map[int]error{most / 2: nil, most - 1: nil, most: nil, most + 1: memory.ErrTooLarge} {
			lists.Go(func() {
				r := m.NewResponse("host")
				defer r.Release()
				if err := collectList(t.Context(), &r, values); !errors.Is(err, want) {
					t.Errorf("a list of %d MiB: got %v, want %v", values, err, want)
				}
			})
		}
		lists.Wait()
		if used := m.Budget.Used(); used != 0 {
			t.Errorf("%d bytes are charged after all requests, want 0", used)
		}
	})
}

// TestMemoryIsSharedBetweenHosts: a host with many large responses fails as overloaded at its deadline, while its small
// requests and other hosts are still served.
func TestMemoryIsSharedBetweenHosts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestMemory()
		fillShare(m, "greedy")
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		greedy, other := m.NewResponse("greedy"), m.NewResponse("other")
		if err := collectList(ctx, &greedy, 1); !errors.Is(err, memory.ErrOverloaded) {
			t.Errorf("a large response: got %v, want ErrOverloaded", err)
		}
		if err := greedy.Set(memory.SmallBytes); err != nil {
			t.Errorf("a small response: %v", err)
		}
		if err := other.Add(mib); err != nil {
			t.Errorf("another host: %v", err)
		}
	})
}

// TestOverdraftIsBounded: responses to executed writes may exceed the budget, but only by half.
func TestOverdraftIsBounded(t *testing.T) {
	m := newTestMemory()
	var err error
	for i := 0; i < 1000 && err == nil; i++ {
		r := m.NewResponse("host")
		err = r.Overdraw(mib)
	}
	if !errors.Is(err, client.ErrAnswerLost) {
		t.Errorf("got %v, want ErrAnswerLost", err)
	}
	if got, want := m.Responses.Used(), m.Responses.Max()*3/2; got < want || got > want+mib {
		t.Errorf("%d bytes are charged, want about %d", got, want)
	}
}
