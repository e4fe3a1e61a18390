package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
)

const (
	monitorInterval = 100 * time.Millisecond
	// releaseTimeout is how long leases and memory reservations may outlive the clients. It is longer than any lease's TTL.
	releaseTimeout = 3 * time.Minute
	// holdTimeout is longer than the TTL of any history hold.
	holdTimeout = 65 * time.Minute
	// moveHoldPrefix is the top 16 bits of the IDs of the history holds that slot moves leave to expire.
	moveHoldPrefix = 0xc0b1
)

// runningNodes lets any goroutine inspect the nodes.
type runningNodes struct {
	mu     sync.Mutex
	byName map[string]*server.Node
}

func (r *runningNodes) add(n *server.Node) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.byName == nil {
		r.byName = make(map[string]*server.Node)
	}
	r.byName[n.Name()] = n
}

func (r *runningNodes) remove(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.byName, name)
}

func (r *runningNodes) list() []*server.Node {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Collect(maps.Values(r.byName))
}

// shardNodeOf uses reflection, because an accessor would become part of the released API of package server.
func shardNodeOf(n *server.Node) *shard.Node {
	return (*shard.Node)(reflect.ValueOf(n).Elem().FieldByName("shardNode").UnsafePointer())
}

// leaders returns the replicas that believe that they lead a data shard.
func (r *runningNodes) leaders() (leaders []*shard.Replica) {
	for _, n := range r.list() {
		for _, replica := range shardNodeOf(n).Replicas() {
			if replica.ID() != 0 && replica.IsLeader() && replica.Store().State().Slots != nil {
				leaders = append(leaders, replica)
			}
		}
	}
	return leaders
}

// monitorReplicas checks that no slot has two owners, and notes rare states.
func (s *swarm) monitorReplicas(ctx context.Context) {
	for sleepFor(ctx, monitorInterval) {
		leaders := s.nodes.leaders()
		for i, leader := range leaders {
			s.noteRareStates(leader)
			for _, other := range leaders[:i] {
				if leader.ID() != other.ID() && shareSlots(ctx, leader, other) {
					s.report(fmt.Errorf("shards %d and %d own the same slot at %v", leader.ID(), other.ID(), s.recorder.Elapsed()))
					return
				}
			}
		}
	}
}

// shareSlots reports whether two shards owned the same slot at one point in time. A deposed leader does not count.
func shareSlots(ctx context.Context, a, b *shard.Replica) bool {
	stateA, stateB := a.Store().State(), b.Store().State()
	if !stateA.Slots.Intersects(stateB.Slots) {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if a.Linearize(ctx) != nil || b.Linearize(ctx) != nil {
		return false
	}
	return a.Store().State().Slots == stateA.Slots && b.Store().State().Slots == stateB.Slots
}

func (s *swarm) checkAllSlotsOwned() error {
	var owned slot.Set
	claims := 0
	for _, leader := range s.nodes.leaders() {
		slots := leader.Store().State().Slots
		owned.Union(slots)
		claims += slots.Len()
	}
	if owned.Len() != slot.Count || claims != slot.Count {
		return fmt.Errorf("shards claim %d slots, %d of them distinct; want %d", claims, owned.Len(), slot.Count)
	}
	return nil
}

// inspectStoppingNode reads the metrics of a node before they are lost.
func (s *swarm) inspectStoppingNode(name string) {
	s.nodes.remove(name)
	s.noteRareMetrics(name)
	if n := s.cluster.Metric(name, "kvd_fsm_commit_violations_total", ""); n > 0 {
		s.report(fmt.Errorf("%s did not apply %v parts of committed transactions", name, n))
	}
}

func (s *swarm) checkNoLeases() {
	s.report(retryFor(releaseTimeout, func() error {
		leases, err := s.admin.Leases(s.deadline(recoverTimeout))
		if len(leases) > 0 {
			return fmt.Errorf("leases are left behind: %+v", leases)
		}
		for kv, err := range s.admin.Range(s.deadline(recoverTimeout), client.KeysOnly()) {
			if err != nil {
				return err
			}
			if kv.Expiry != nil {
				return fmt.Errorf("key %q is left behind with a TTL: %+v", kv.Key, kv.Expiry)
			}
		}
		locks, locksErr := s.admin.Locks(s.deadline(recoverTimeout))
		if len(locks) > 0 {
			return fmt.Errorf("locks are left behind: %+v", locks)
		}
		return errors.Join(err, locksErr)
	}))
}

// checkNoHolds checks that no history hold is left. Moves and stopped backups leave theirs to expire, which takes as much
// CPU time to simulate as ten runs, so only runs with awaitsHolds wait for those.
//
// A new leader restarts the TTLs, and leaders are rebalanced when an emptied shard is removed, ten minutes after its last move.
// So the timeout counts from the last change of the cluster map.
func (s *swarm) checkNoHolds() {
	var epoch uint64
	for deadline := time.Now(); ; time.Sleep(time.Second) {
		for _, n := range s.nodes.list() {
			if current := n.Map().Epoch; current > epoch {
				epoch = current
				deadline = time.Now().Add(holdTimeout)
			}
		}
		if err := s.findLeftoverHold(); err == nil || time.Now().After(deadline) {
			s.report(err)
			return
		}
	}
}

func (s *swarm) findLeftoverHold() error {
	for _, leader := range s.nodes.leaders() {
		for id, hold := range leader.FSM().HistoryHolds() {
			leftToExpire := id>>48 == moveHoldPrefix || s.abandonsHolds
			if s.awaitsHolds || !leftToExpire {
				return fmt.Errorf("shard %d has the history hold %#x left: %v", leader.ID(), id, hold)
			}
		}
	}
	return nil
}

// checkNoReservations checks request and response memory. Connections and streams are checked when they are closed: see
// closeAndCheckBudgets.
func (s *swarm) checkNoReservations() (err error) {
	for _, n := range s.nodes.list() {
		for _, usage := range n.Memory().Usage() {
			if usage.Bytes != 0 && (strings.HasSuffix(usage.Name, "_requests") || strings.HasSuffix(usage.Name, "_responses")) {
				err = errors.Join(err, fmt.Errorf("%s has memory reservations left: %+v", n.Name(), usage))
			}
		}
	}
	return err
}

// closeAndCheckBudgets closes the cluster, after which the nodes must have released all memory.
func (s *swarm) closeAndCheckBudgets() {
	nodes := s.nodes.list()
	s.cluster.Close()
	for _, n := range nodes {
		s.report(retryFor(recoverTimeout, func() error {
			if n.Memory().Used() != 0 {
				return fmt.Errorf("%s has memory reservations left after it closed: %+v", n.Name(), n.Memory().Usage())
			}
			return nil
		}))
	}
}
