package transport

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// startTwins starts two processes of node a, on machines of their own, the second one a minute after
// the first. Both call node b. It returns the error and the duration of the second call.
func startTwins(t *testing.T, between func(m memoryNetwork, first *Transport)) (first *Transport, took time.Duration, err error) {
	m := memoryNetwork{memnet.New()}
	c := stubCluster(t, m, "a", "b")
	b := c.open("b", nil, nil)
	t.Cleanup(func() { b.Close() })
	open := func(host string) *Transport {
		tr := c.open("a", nil, func(cfg *Config) {
			cfg.Listener.Close()
			l, addr, err := m.Listen(host)
			if err != nil {
				t.Fatal(err)
			}
			c.mu.Lock()
			defer c.mu.Unlock()
			c.addrs["a"] = addr
			cfg.Listener = l
			cfg.Dial = m.Dial(host)
		})
		t.Cleanup(func() { tr.Close() })
		return tr
	}

	first = open("machine1")
	if err := callOnce(t, first, "b"); !errors.Is(err, ErrUnknownMethod) {
		t.Fatal(err)
	}

	time.Sleep(time.Minute)
	between(m, first)
	second := open("machine2")
	began := time.Now()
	err = callOnce(t, second, "b")
	return first, time.Since(began), err
}

// TestTwinIsRejected: of two processes of a node, the first one stays and the second one is rejected.
func TestTwinIsRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first, _, err := startTwins(t, func(memoryNetwork, *Transport) {})
		var rejection *RejectedError
		if !errors.As(err, &rejection) || rejection.Reason != peerpb.Refusal_REFUSAL_TWIN {
			t.Errorf("the second process is told: %v", err)
		}
		if err := callOnce(t, first, "b"); !errors.Is(err, ErrUnknownMethod) {
			t.Errorf("the first process is told: %v", err)
		}
	})
}

// TestNodeReturnsImmediately: a restarted node is accepted immediately, although the connections
// of its old process may look open.
func TestNodeReturnsImmediately(t *testing.T) {
	for _, tc := range []struct {
		name   string
		end    func(m memoryNetwork, first *Transport)
		atMost time.Duration
	}{
		{name: "killed", end: func(_ memoryNetwork, first *Transport) { first.Close() }, atMost: 50 * time.Millisecond},
		{name: "without power", end: func(m memoryNetwork, _ *Transport) { m.Partition([]string{"machine1"}, []string{"b"}) }, atMost: 2 * time.Second},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				if _, took, err := startTwins(t, tc.end); !errors.Is(err, ErrUnknownMethod) || took > tc.atMost {
					t.Errorf("after %v: %v", took, err)
				}
			})
		})
	}
}

// TestCallJoinReplacesNoProcess lets the earlier of two processes of a node send a CallJoin after the later one has replaced it.
// The connections of the later one stay open.
func TestCallJoinReplacesNoProcess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := memoryNetwork{memnet.New()}
		c := stubCluster(t, m, "a", "b")
		b := c.open("b", nil, nil)
		defer b.Close()
		b.HandleJoin(func(context.Context, string, []byte) ([]byte, error) { return nil, nil })
		open := func() *Transport {
			return c.open("a", nil, func(cfg *Config) {
				cfg.Listener.Close()
				l, _, err := m.Listen("machine")
				if err != nil {
					t.Fatal(err)
				}
				cfg.Listener, cfg.Dial = l, m.Dial("machine")
			})
		}

		earlier := open()
		defer earlier.Close()
		time.Sleep(time.Minute)
		later := open()
		defer later.Close()
		if err := callOnce(t, later, "b"); !errors.Is(err, ErrUnknownMethod) {
			t.Fatal(err)
		}

		_, _, err := earlier.CallJoin(t.Context(), "b", nil)
		var rejection *RejectedError
		if !errors.As(err, &rejection) || rejection.Reason != peerpb.Refusal_REFUSAL_TWIN {
			t.Errorf("the earlier process is told: %v", err)
		}
		if conns := b.peer("a").otherProcesses(0); len(conns) == 0 {
			t.Error("the connections of the later process are closed")
		}
	})
}
