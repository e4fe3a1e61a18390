package shard

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

func TestReplicaSet(t *testing.T) {
	var s replicas
	changed := s.changed()
	for _, id := range []uint32{3, 1, 2, 1} {
		r := new(Replica)
		*unexportedField[uint32](r, "id") = id
		s.add(r)
	}
	select {
	case <-changed:
	default:
		t.Error("no waiter is notified of a change")
	}

	before := s.all()
	s.remove(2)
	s.remove(4)
	ids := func(list []*Replica) (ids []uint32) {
		for _, r := range list {
			ids = append(ids, r.ID())
		}
		return ids
	}

	if got := fmt.Sprint(ids(before), ids(s.all())); got != "[1 2 3] [1 3]" {
		t.Errorf("before and after the removal: %s", got)
	}
	if _, ok := s.get(2); ok {
		t.Error("a removed replica is still there")
	}
	if r, ok := s.get(3); !ok || r.ID() != 3 {
		t.Errorf("shard 3: %v, %v", r, ok)
	}
}

// TestReplicasComeAndGo closes and opens a shard's replicas in turn, while the nodes exchange requests to the shard's
// leader, candidacies, and transfers by the balancer.
func TestReplicasComeAndGo(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		const shard = 1
		key := c.keyInShard(shard, 0)

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var wg sync.WaitGroup
		for _, name := range c.names {
			n, next := c.nodes[name], c.otherNodes(name)[0]
			repeat := func(do func()) {
				wg.Go(func() {
					for ctx.Err() == nil {
						do()
						time.Sleep(20 * time.Millisecond)
					}
				})
			}

			repeat(func() {
				req := &peerpb.ShardRequest{Op: &peerpb.ShardRequest_Inquire{Inquire: &peerpb.InquireRequest{}}}
				if _, err := n.peerClient.callLeader(ctx, shard, req); err != nil && ctx.Err() == nil {
					t.Errorf("call the leader from %s: %v", name, err)
				}
			})
			repeat(func() {
				// A node without a replica rejects these requests.
				_, _ = n.transport.Call(ctx, next, methodLogEnd, binary.BigEndian.AppendUint32(nil, shard))
				_, _ = n.transport.Call(ctx, next, methodEndorse, consensus.Candidacy{Shard: shard}.Append(nil))
			})
			repeat(func() {
				n.Status()
				n.Leaders()
				_ = n.Ready()
			})
		}

		preferred := c.nodes["n1"].Map().Replicas(shard)[0]
		for i, name := range c.names {
			n, value := c.nodes[name], strconv.Itoa(i)
			c.waitUntil(time.Minute, func() error {
				if leader := c.leader(shard).Member().Node; leader != preferred {
					return fmt.Errorf("%s leads, not %s", leader, preferred)
				}
				return nil
			})

			c.put(shard, key, []byte(value))
			r, _ := n.Replica(shard)
			if err := n.closeReplica(ctx, r, true); err != nil {
				t.Fatal(err)
			}
			if _, ok := n.Replica(shard); ok {
				t.Errorf("%s has a replica that is closed", name)
			}
			if got := c.get(shard, key); got != value {
				t.Errorf("without %s: read %q, want %q", name, got, value)
			}

			if err := n.openReplica(replica.Assignment{Shard: shard, Founders: c.names}); err != nil {
				c.waitUntil(time.Minute, func() error { // the node may be opening it by itself, after a change of the map
					if _, ok := n.Replica(shard); !ok {
						return err
					}
					return nil
				})
			}
			c.awaitReady()
			r, _ = n.Replica(shard)
			if v, _, err := r.Store().Get(t.Context(), key, 0); err != nil || string(v.Value) != value {
				t.Errorf("%s has %q after its return, %v", name, v.Value, err)
			}
		}

		cancel()
		wg.Wait()
	})
}

// TestReplicaTooLate: a replica that is opened while its node fails or closes does not join its group, and is closed.
func TestReplicaTooLate(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		const shard = 1
		n := c.nodes["n1"]
		reopen := func() error {
			r, _ := n.Replica(shard)
			if err := n.closeReplica(t.Context(), r, true); err != nil {
				t.Fatal(err)
			}
			return n.openReplica(replica.Assignment{Shard: shard, Founders: c.names})
		}

		n.fail(errors.New("a disk is broken"))
		time.Sleep(time.Second) // watchFailure has ended
		if err := reopen(); err != nil {
			t.Fatal(err)
		}
		if r, _ := n.Replica(shard); r.Group().Status().Role != consensus.RoleStopped {
			t.Errorf("a replica of a failed node is a %s", r.Group().Status().Role)
		}

		n.replicas.close()
		if err := reopen(); !errors.Is(err, ErrStopping) {
			t.Errorf("opened on a node that closes: %v", err)
		}
		if _, ok := n.Replica(shard); ok {
			t.Error("a replica was added to a node that closes")
		}
	})
}

// TestClosedNodeIsNotReady: a node without replicas is not ready, so that load balancers send it no clients.
func TestClosedNodeIsNotReady(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		n := c.nodes["n1"]
		c.close("n1")
		if err := n.Ready(); !errors.Is(err, ErrStopping) {
			t.Errorf("a closed node is ready: %v", err)
		}
	})
}
