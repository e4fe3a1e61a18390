package zookeeper

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// restart replaces the gateway of a node.
func (g *simGateways) restart(name string, cfg Config) *Server {
	g.servers[name].Close()
	g.start(name, cfg)
	return g.servers[name]
}

// TestTreeAndBudget: the tree grows to half of the budget. A larger tree still loads if the heap can hold it. Otherwise only the
// port closes, and the tree is intact when the node has more memory.
func TestTreeAndBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Nodes: 1, Shards: 1, Latency: time.Millisecond})
		defer g.close()
		s := g.restart("n1", Config{Budget: memory.NewBudget(4 << 20)})
		c, data := g.dial("n1", nil), strings.Repeat("x", 512<<10)
		for i, want := range []int32{0, 0, 0, 0, codeQuotaExceeded} {
			if code, _ := c.execute(newCreateWrite(fmt.Sprint("/", i), data, 0)); code != want {
				t.Fatalf("create %d: got code %d, want %d", i, code, want)
			}
		}
		if got := s.memory.tree.Used(); got < 2<<20 {
			t.Errorf("the tree is charged %d bytes, want at least 2 MiB", got)
		}

		var log strings.Builder
		cfg := Config{HeapLimit: 2 << 20}
		cfg.Client.Logger = slog.New(slog.NewTextHandler(&log, nil))
		s = g.restart("n1", cfg)
		<-g.ports["n1"].closed
		synctest.Wait()
		if !strings.Contains(log.String(), "raise --max-memory") {
			t.Errorf("the log does not name the setting: %s", &log)
		}
		if err := errors.Join(s.Ready(), g.cluster.Node("n1").Ready()); err != nil {
			t.Errorf("the node is not ready: %v", err)
		}
		if got := s.cfg.Budget.Used(); got != 0 {
			t.Errorf("a closed port is charged %d bytes", got)
		}

		g.restart("n1", Config{Budget: memory.NewBudget(2 << 20), HeapLimit: 3 << 20})
		c = g.dial("n1", nil)
		if got := c.get("/3"); got != data {
			t.Errorf("got %d bytes, want %d", len(got), len(data))
		}
		c.mustExecute(newDeleteWrite("/3"))
	})
}

// TestReadyAfterLoad: a server is not ready before it has the tree.
func TestReadyAfterLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		s := g.restart("n1", Config{})
		if err := s.Ready(); !errors.Is(err, ErrTreeLoading) {
			t.Errorf("before the load: got %v, want %v", err, ErrTreeLoading)
		}
		time.Sleep(time.Second)
		if err := s.Ready(); err != nil {
			t.Errorf("after the load: %v", err)
		}
	})
}

// TestRepliesWaitForMemory: unread replies stay within the budget while small requests are served. All replies arrive once the
// clients read, and nothing stays charged afterwards.
func TestRepliesWaitForMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Nodes: 1, Shards: 1, Latency: time.Millisecond})
		defer g.close()
		budget := memory.NewBudget(8 << 20)
		s := g.restart("n1", Config{Budget: budget})
		other, data := g.dial("n1", nil), strings.Repeat("x", 512<<10)
		other.mustExecute(newCreateWrite("/big", data, 0))

		var clients []*testClient
		for range 20 {
			c := g.dial("n1", nil)
			c.send(opGetData, encodePath("/big", true))
			c.send(opGetData, encodePath("/big", true))
			clients = append(clients, c)
		}
		synctest.Wait()
		if got := s.memory.responses.Used(); got < len(data) || got > budget.Limit()/2 {
			t.Errorf("replies are charged %d bytes, want %d to %d", got, len(data), budget.Limit()/2)
		}
		other.pipeline(slices.Repeat(append(asRequests(newSetWrite("/", "")), testRequest{opGetData, encodePath("/", true)}), 50))

		var reading sync.WaitGroup
		for _, c := range clients {
			reading.Go(func() {
				for range 2 {
					if _, code, body := c.receive(); string(body.buffer()) != data {
						t.Errorf("got code %d, want the data", code)
					}
				}
			})
		}
		reading.Wait()

		s.Close()
		if budget.Used() != 0 {
			t.Errorf("still charged after Close: %+v", budget.Usage())
		}
	})
}
