package client_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestOlderMap: a client takes an older or diverged map as a rollback only if it cannot come from a node that lags
// behind, or that a recovery has given up.
func TestOlderMap(t *testing.T) {
	for name, test := range map[string]struct {
		change    func(*kvdpb.GetMapResponse) // edits the map that n1 returns afterwards
		otherDown bool                        // otherwise n2 keeps the client's map
		want      int64
	}{
		"rolled back":  {func(m *kvdpb.GetMapResponse) { m.Map.Epoch-- }, true, 1},
		"same epoch":   {func(m *kvdpb.GetMapResponse) { m.Map.Shards[0].Layout, m.Layouts = 9, 9 }, true, 1},
		"lagging node": {func(m *kvdpb.GetMapResponse) { m.Map.Epoch-- }, false, 0},
		"not migrated": {func(m *kvdpb.GetMapResponse) { m.Map.Epoch, m.Map.FeatureLevel = 4, 0 }, true, 0},
		"given up":     {func(m *kvdpb.GetMapResponse) { m.Map.Epoch, m.Map.Generation = 4, 0 }, true, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
				newMap := func() *kvdpb.GetMapResponse {
					m := newClusterMap("c", 5, 2, "n1", "n2")
					m.Map.Generation = 1
					return m
				}
				n1 := &fakeNode{clusterMap: newMap()}
				defer f.startNode("n1", n1)()
				stop := f.startNode("n2", &fakeNode{clusterMap: newMap()})
				defer stop()

				cl, done := f.connect(client.Config{}, "n1")
				defer done()
				var replaced atomic.Int64
				cl.Internal().OnReplaced(func() { replaced.Add(1) })
				time.Sleep(time.Second)

				if test.otherDown {
					stop()
				}
				changed := newMap()
				test.change(changed)
				n1.withLock(func() { n1.clusterMap = changed })

				time.Sleep(5 * time.Minute)
				if got := replaced.Load(); got != test.want {
					t.Errorf("OnReplaced was called %d times, want %d", got, test.want)
				}
			})
		})
	}
}
