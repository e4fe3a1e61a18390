package shard

import (
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/transport"
)

// rejectionWindow is the period over which rejections are counted. Nodes dial each other several times within it.
const rejectionWindow = 10 * time.Second

// twinExitTimeout is how long peers may report that this node already runs elsewhere before the node fails. It gives the
// previous process time to exit.
const twinExitTimeout = 2 * time.Second

// rejectionMonitor detects that this node's data directory does not belong to its cluster, because most nodes of the
// cluster reject the connection. The node then fails: it could neither serve nor vote, and would only seem to be alive.
// Nodes that were removed, or may still be admitted, are not affected; see joiner.
//
// A single node's rejection is not enough, because that node may be in the wrong cluster.
type rejectionMonitor struct {
	dir        string
	node       string
	initial    map[string]string // the initial cluster
	clusterMap *mapView
	fail       func(error)

	mu              sync.Mutex           // guards the fields below
	rejectedAt      map[string]time.Time // when each peer last rejected this node
	firstTwinReport time.Time            // when peers began to report that this node runs elsewhere
	lastTwinReport  time.Time            // the last such report
}

func newRejectionMonitor(n *Node) *rejectionMonitor {
	return &rejectionMonitor{
		dir:        n.cfg.Dir,
		node:       n.cfg.Node,
		initial:    n.cfg.InitialCluster,
		clusterMap: n.clusterMap,
		fail:       n.fail,
		rejectedAt: map[string]time.Time{},
	}
}

// rejectionQuorum reports whether peer is a member of this node's cluster, and how many members must reject this node
// before it fails. --initial-cluster may list only some of the members.
func (r *rejectionMonitor) rejectionQuorum(peer string) (isMember bool, needed int) {
	m, _ := r.clusterMap.Get()
	known := r.initial[peer] != "" || m.NodeByID(peer) != nil
	clusterSize := max(len(r.initial), len(m.Nodes))
	return known && peer != r.node, clusterSize/2 + 1
}

// record handles a rejected connection: the peer has rejected this node, or this node the peer; see err.By.
func (r *rejectionMonitor) record(peer string, err *transport.RejectedError) {
	if err.Reason == peerpb.Refusal_REFUSAL_TWIN && err.By == peer {
		if r.awaitsTwinExit() {
			return
		}
		r.fail(fmt.Errorf("%w: node %s reports that %s. %s is a copy of that node's data directory: delete it, or stop the other "+
			"process first to run this one instead", ErrTwin, peer, err.Message, r.dir))
		return
	}

	aboutIdentity := err.Reason == peerpb.Refusal_REFUSAL_REJECTED || unknownToPeer(err)
	byPeer := err.By == peer && aboutIdentity
	suggestsWrongDir := byPeer || err.Reason == peerpb.Refusal_REFUSAL_FOREIGN_CLUSTER
	isMember, needed := r.rejectionQuorum(peer)
	if !isMember || !suggestsWrongDir {
		return
	}

	n := r.addRejectingPeer(peer)
	if n >= needed {
		r.fail(fmt.Errorf("%w: using %s, this node was rejected by %d nodes of its cluster (%s reported %q); fix the data directory "+
			"or --initial-cluster", ErrForeignDir, r.dir, n, peer, err.Message))
	}
}

// unknownToPeer reports whether a connection was rejected because the rejecting node knows another node, or none, under
// the rejected node's name.
func unknownToPeer(err *transport.RejectedError) bool {
	switch err.Reason {
	case peerpb.Refusal_REFUSAL_UNKNOWN, peerpb.Refusal_REFUSAL_REMOVED, peerpb.Refusal_REFUSAL_REPLACED:
		return true
	default:
		return false
	}
}

// awaitsTwinExit records a report that this node runs elsewhere, and reports whether to keep waiting for the other process
// to exit.
func (r *rejectionMonitor) awaitsTwinExit() bool {
	now := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	if now.Sub(r.lastTwinReport) > rejectionWindow {
		r.firstTwinReport = now
	}
	r.lastTwinReport = now
	return now.Sub(r.firstTwinReport) < twinExitTimeout
}

// addRejectingPeer adds a peer, and returns how many peers have rejected this node recently.
func (r *rejectionMonitor) addRejectingPeer(peer string) int {
	now := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.rejectedAt[peer] = now

	n := 0
	for _, rejectedAt := range r.rejectedAt {
		if now.Sub(rejectedAt) <= rejectionWindow {
			n++
		}
	}
	return n
}
