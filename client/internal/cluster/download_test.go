package cluster

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/test/harness/badnet"
)

// mapNodes is a cluster of five nodes that serve only GetMap and health checks, and count what they return.
type mapNodes struct {
	*nameTest
	addrs []string

	stateMu      sync.Mutex // guards the fields below
	epoch        uint64
	firstOwner   uint32 // owner of slot 0; it also serves as the hash of all owners
	released     bool   // the nodes ignore only_leaders and owners_hash
	maps, owners int    // number of responses with a map, and with slot owners
}

// withMapNodes runs a test with a client that has the map of epoch 1.
func withMapNodes(t *testing.T, test func(*mapNodes, *Cluster)) {
	withName(t, func(t *nameTest) {
		m := &mapNodes{nameTest: t, epoch: 1, firstOwner: 1}
		for i := range refreshFanout {
			m.addrs = append(m.addrs, fmt.Sprintf("10.0.0.%d:7400", i+1))
		}
		for i := range m.addrs {
			s := grpc.NewServer(grpc.ForceServerCodecV2(wire.Codec{}))
			kvdpb.RegisterClusterServer(s, mapNode{nodes: m})
			healthpb.RegisterHealthServer(s, health.NewServer())
			l := t.listen(fmt.Sprintf("10.0.0.%d", i+1))
			go func() { _ = s.Serve(l) }()
			t.Cleanup(s.Stop)
		}

		t.net.SetDefaultLatency(time.Millisecond)
		t.resolveTo(0, "10.0.0.1")
		c := t.connect(nil)
		if _, err := c.WaitForTable(t.Context(), time.Second); err != nil {
			t.Fatal(err)
		}
		test(m, c)
	})
}

type mapNode struct {
	kvdpb.UnimplementedClusterServer
	nodes *mapNodes
}

func (n mapNode) GetMap(_ context.Context, req *kvdpb.GetMapRequest) (*kvdpb.GetMapResponse, error) {
	m := n.nodes
	m.stateMu.Lock()
	defer m.stateMu.Unlock()
	resp := badnet.ClusterMap(m.epoch, m.addrs...)
	resp.SlotOwners[0] = m.firstOwner
	if req.Header.GetEpoch() == m.epoch || (req.OnlyLeaders && !m.released) {
		return &kvdpb.GetMapResponse{Map: &kvdpb.ClusterMap{Epoch: m.epoch, ClusterId: resp.Map.ClusterId}}, nil
	}
	m.maps++
	if !m.released {
		resp.OwnersHash = uint64(m.firstOwner)
		if req.OwnersHash == resp.OwnersHash {
			resp.SlotOwners = nil
			return resp, nil
		}
	}
	m.owners++
	return resp, nil
}

// publish gives all nodes a new map, and resets the counters.
func (m *mapNodes) publish(firstOwner uint32, released bool) (epoch uint64) {
	m.stateMu.Lock()
	defer m.stateMu.Unlock()
	m.epoch++
	m.firstOwner = firstOwner
	m.released = released
	m.maps = 0
	m.owners = 0
	return m.epoch
}

func (m *mapNodes) counts() (maps, owners int) {
	m.stateMu.Lock()
	defer m.stateMu.Unlock()
	return m.maps, m.owners
}

// checkTable checks that the client has the map of an epoch, with the right owner for each slot.
func (m *mapNodes) checkTable(c *Cluster, epoch uint64, firstOwner uint32) {
	m.Helper()
	if got := c.epoch(); got != epoch {
		m.Fatalf("got epoch %d, want %d", got, epoch)
	}
	want := badnet.ClusterMap(epoch).SlotOwners
	want[0] = firstOwner
	if got := c.table.Load().ownerIDs(); !slices.Equal(got, want) {
		m.Fatalf("epoch %d: got slot owners that begin with %v, want %v", epoch, got[:4], want[:4])
	}
}

// TestMapIsDownloadedOnce: however a client learns of a new map, it downloads the map once, and the slot owners only if
// they have changed.
func TestMapIsDownloadedOnce(t *testing.T) {
	for name, announce := range map[string]func(c *Cluster, epoch uint64){
		"refresh": func(c *Cluster, _ uint64) { c.requestRefresh() },
		"poll":    func(*Cluster, uint64) { time.Sleep(pollInterval) },
		"responses of all nodes": func(c *Cluster, epoch uint64) {
			for _, n := range c.table.Load().Nodes {
				n.ObserveHeader(&kvdpb.ResponseHeader{Epoch: epoch})
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withMapNodes(t, func(m *mapNodes, c *Cluster) {
				for _, step := range []struct {
					firstOwner uint32
					wantOwners int
				}{{1, 0}, {2, 1}, {2, 0}, {1, 1}} {
					epoch := m.publish(step.firstOwner, false)
					announce(c, epoch)
					time.Sleep(time.Second)

					m.checkTable(c, epoch, step.firstOwner)
					maps, owners := m.counts()
					if maps != 1 {
						m.Errorf("epoch %d: got %d downloads of the map, want 1", epoch, maps)
					}
					if owners != step.wantOwners {
						m.Errorf("epoch %d: got %d downloads of the slot owners, want %d", epoch, owners, step.wantOwners)
					}
				}
			})
		})
	}
}

// TestMapsOfReleasedNodes: a client follows the map while nodes alternate between a release that ignores only_leaders and
// owners_hash and one that does not. It never keeps outdated slot owners.
func TestMapsOfReleasedNodes(t *testing.T) {
	withMapNodes(t, func(m *mapNodes, c *Cluster) {
		for _, step := range []struct {
			firstOwner uint32
			released   bool
		}{{2, true}, {1, false}, {1, true}, {2, true}, {2, false}} {
			epoch := m.publish(step.firstOwner, step.released)
			c.requestRefresh()
			time.Sleep(time.Second)
			m.checkTable(c, epoch, step.firstOwner)
		}
	})
}

// TestDownloadFromHungNode: if a node hangs after it has announced a map, the client gets the map from the next node that
// announces it, long before the first download times out.
func TestDownloadFromHungNode(t *testing.T) {
	withMapNodes(t, func(m *mapNodes, c *Cluster) {
		nodes := c.table.Load().Nodes
		header := &kvdpb.ResponseHeader{Epoch: m.publish(2, false)}
		m.net.SetPaused("10.0.0.1", true)
		defer m.net.SetPaused("10.0.0.1", false)
		nodes["n1"].ObserveHeader(header)
		time.Sleep(c.cfg.AttemptTimeout / 2)
		nodes["n2"].ObserveHeader(header)
		time.Sleep(100 * time.Millisecond)
		m.checkTable(c, header.Epoch, 2)
	})
}
