package cluster

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/test/harness/badnet"
)

// mapLogHandler is a log handler that calls f when the client gets a new cluster map.
type mapLogHandler struct {
	slog.Handler
	f func()
}

func (h mapLogHandler) Enabled(context.Context, slog.Level) bool { return true }

func (h mapLogHandler) Handle(_ context.Context, r slog.Record) error {
	if r.Message == "cluster map" {
		h.f()
	}
	return nil
}

// TestOldNodesAreClosedFirst: when the client has the map of a cluster that replaced its own, all old nodes are closed.
// Otherwise they would connect to the new processes at their addresses, and send them requests for the old cluster.
func TestOldNodesAreClosedFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var (
			old    *Node
			gotMap bool
			dials  atomic.Int64
			logged = slog.New(mapLogHandler{slog.DiscardHandler, func() {
				if old == nil {
					return
				}
				gotMap = true
				if _, err := old.currentOrNewLink(); err == nil {
					t.Error("the old node still connects")
				}
			}})
		)

		cfg := newTestConfig("seed:1", badnet.UnreachableDialer(&dials))
		cfg.Logger = logged
		cfg.Endpoints = append(cfg.Endpoints, "seed:2")
		c := newCluster(t, cfg)
		defer c.Close()
		if err := c.applyMap("seed:1", badnet.ClusterMap(1, "seed:1", "seed:2")); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()

		old = c.table.Load().Nodes["n1"]
		other := badnet.ClusterMap(1, "seed:1", "seed:2")
		other.Map.ClusterId = "other"
		c.mu.Lock()
		c.foreignMaps["seed:1"] = other
		c.foreignMaps["seed:2"] = other
		c.mu.Unlock()

		c.switchCluster(false)
		if !gotMap {
			t.Error("the client does not use the new map")
		}
	})
}
