package shard

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/shard/latency"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/transport"
	"github.com/kvd-io/kvd/store"
)

// handOverTimeout limits how long Close waits for other nodes to take over the shards.
const handOverTimeout = 2 * time.Second

// Node is a kvd node without its API: its replicas and what they share. Its methods are safe for concurrent use.
type Node struct {
	declineLead    declineReasons
	wasReady       atomic.Bool // Ready has succeeded once
	openedAt       time.Time
	cfg            Config
	diskLimits     diskLimits
	logger         *slog.Logger
	dir            *directory
	addressBook    *addressBook
	clusterMap     *mapView
	permissions    permissions
	clock          *hlc.Clock
	logs           *raftlog.Factory // nil while the identity has a Predecessor
	logConfig      raftlog.Config
	logScrubber    *logScrubber
	writeLatency   *latency.Window // latency of the writes to all logs
	transport      *transport.Transport
	replicaConfig  replica.Config // shared by all replicas; Assignment and Logs are unset
	replicas       replicas
	stuckReplicas  replicas // could not be stopped, and still write to the logs
	joiner         *joiner
	manager        *replicaManager
	collector      *collector
	peerClient     *peerClient
	clusterRecords *meta.Records
	controller     *meta.Controller
	disk           *disk
	slowDisk       *slowDisk
	delays         *delays
	slowNode       *slowNode
	balancer       *balancer
	quotas         *quotas
	quarantine     *quarantine
	integrity      *integrity
	repairer       *repairer
	comparer       *comparer

	stop       context.CancelFunc
	background sync.WaitGroup

	isolation *isolationMonitor
	failure   failure
	closed    sync.Once
	closeErr  error
}

// Open starts a node: it locks the data directory, opens the replicas and joins their groups. It does not wait for
// leaders; see Ready. ctx limits only the opening.
func Open(ctx context.Context, cfg Config) (_ *Node, err error) {
	defer func() {
		if err != nil && cfg.Listener != nil {
			cfg.Listener.Close()
		}
	}()

	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.WithDefaults()

	n := &Node{
		cfg:      cfg,
		openedAt: time.Now(),
		logger:   cfg.Logger.With("node", cfg.Node),
		failure:  failure{done: make(chan struct{})},
		stop:     func() {},
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, n.closeParts(context.Background(), false /* checkpoint */))
		}
	}()

	n.dir, err = openDirectory(cfg)
	if err != nil {
		return nil, fmt.Errorf("open data directory: %w", err)
	}

	n.addressBook = newAddressBook(cfg.InitialCluster)
	planned := n.dir.identityAtStart.Plan.ClusterMap(cfg.InitialCluster)
	n.clusterMap = newMapView(n.dir, n.addressBook, meta.NewMap(planned), n.logger)

	s := &starter{Node: n}
	if err := s.start(ctx); err != nil {
		return nil, err
	}
	return n, nil
}

// openReplica opens this node's replica of a shard, unless it is corrupt. It then stays closed until it is repaired.
func (n *Node) openReplica(assignment replica.Assignment) error {
	if n.quarantine.awaitsRepair(assignment.Shard) {
		return nil
	}

	n.clock.ObserveIssued(assignment.Recovery.Revision)
	cfg := n.replicaConfig
	cfg.Assignment = assignment
	cfg.Logs = n.logs
	r, err := replica.Open(cfg)
	if store.IsCorruption(err) {
		return n.quarantineFile(assignment.Shard, err)
	}
	if err != nil {
		return err
	}

	if !n.replicas.add(r) {
		return errors.Join(ErrStopping, r.Close(context.Background(), false /* checkpoint */))
	}
	// Check after add: when the node fails, watchFailure only fails the replicas that are in the set already.
	if err := n.Err(); err != nil {
		r.Fail(err)
	}
	return nil
}

// closeReplica takes a replica out of the set and closes it; see Replica.Close. After consensus.ErrStuck it can be called
// again.
func (n *Node) closeReplica(ctx context.Context, r *Replica, checkpoint bool) error {
	n.replicas.remove(r.ID())
	n.stuckReplicas.remove(r.ID())
	err := r.Close(ctx, checkpoint)
	if errors.Is(err, consensus.ErrStuck) {
		n.stuckReplicas.add(r)
		return err
	}

	if cause := r.Corruption(); cause != nil {
		err = errors.Join(err, n.quarantineFile(r.ID(), cause))
	}
	return err
}

// quarantineFile moves a closed replica's corrupt data file aside. If that fails, the node fails. Without evidence of disk
// damage, it only keeps the replica closed; see suspect.go.
func (n *Node) quarantineFile(shard uint32, cause error) error {
	if store.MayBeSoftwareFault(cause) {
		n.quarantine.setSuspect(shard, cause)
		return nil
	}
	return n.moveFileAside(shard, cause)
}

func (n *Node) moveFileAside(shard uint32, cause error) error {
	err := n.quarantine.add(shard, cause)
	if err != nil {
		n.fail(err)
	}
	return err
}

// ownMapEntry returns the entry that the cluster map should have for this node.
func (n *Node) ownMapEntry() *kvdpb.Node {
	return &kvdpb.Node{
		Id:           n.cfg.Node,
		ClientAddr:   n.cfg.AdvertiseClient,
		PeerAddr:     n.cfg.AdvertisePeer,
		HttpAddr:     n.cfg.AdvertiseHTTP,
		EtcdAddr:     n.cfg.AdvertiseEtcd,
		Incarnation:  n.dir.identityAtStart.Incarnation,
		Version:      n.cfg.Version,
		FeatureLevel: n.cfg.reportedLevel(),
		Zone:         n.cfg.Zone,
		Tls:          n.cfg.Certificates != nil,
	}
}

// verifyPeer returns an error if the peer of a new connection is not the node that it claims to be, or is not in the
// cluster.
func (n *Node) verifyPeer(p transport.Peer) (peerpb.Refusal, error) {
	m := n.Map()
	if slices.Contains(m.Removed, p.Incarnation) {
		return peerpb.Refusal_REFUSAL_REMOVED, fmt.Errorf("%w: node %s was removed from the cluster", meta.ErrForeignPeer, p.Node)
	}
	if m.NodeByID(p.Node) == nil {
		return peerpb.Refusal_REFUSAL_UNKNOWN, fmt.Errorf("%w: node %s is not a member of the cluster", meta.ErrForeignPeer, p.Node)
	}
	return peerpb.Refusal_REFUSAL_REPLACED, meta.CheckIncarnation(m.ClusterMap, p.Node, p.Incarnation)
}

// Close transfers leadership, stops the replicas, and writes checkpoints so that the next start is quick. ctx bounds the
// transfers and the checkpoints. Without a checkpoint, the next start replays the logs.
func (n *Node) Close(ctx context.Context) error {
	n.closed.Do(func() {
		n.stop()
		n.background.Wait()

		healthy := n.Err() == nil
		if healthy {
			transferCtx, cancel := context.WithTimeout(ctx, handOverTimeout)
			defer cancel()
			if err := n.HandOverBeforeClose(transferCtx); err != nil {
				n.logger.Info("failed to transfer leadership", "error", err)
			}
		}
		n.closeErr = n.closeParts(ctx, healthy)
	})
	return n.closeErr
}

// HandOverLeadership transfers the leadership of all shards that this node leads to other replicas, at the same time.
// The node continues as a follower. It keeps a shard that has no other replica. The error names the shards that it still
// leads. After some seconds the preferred leaders take their shards back.
func (n *Node) HandOverLeadership(ctx context.Context) error {
	return n.eachReplica(func(r *Replica) error { return n.handOver(ctx, r) })
}

// handOver transfers the leadership of a shard to another replica, preferably on a node that does not decline it.
func (n *Node) handOver(ctx context.Context, r *Replica) error {
	// Even a sole replica needs this, because it resumes from the checkpoint after a restart.
	r.CheckpointTimers(ctx)
	return r.Group().TransferToSuccessor(ctx, func(node string) bool {
		_, last, err := n.queryLogEnd(ctx, node, r.ID()) // fails if that node declines leadership
		return err == nil && r.IsCaughtUp(last)
	})
}

// TransferLeadership transfers the leadership of a shard to the replica on another node. After some seconds the
// preferred leader takes over again. It fails with a NotLeaderError if this node does not lead the shard.
func (n *Node) TransferLeadership(ctx context.Context, shard uint32, to string) error {
	r, ok := n.replicas.get(shard)
	if !ok || !r.Group().Leading() {
		return &NotLeaderError{Shard: shard}
	}
	r.CheckpointTimers(ctx)
	return r.Group().TransferToNode(ctx, to)
}

// eachReplica calls do for all replicas concurrently, and joins the errors.
func (n *Node) eachReplica(do func(r *Replica) error) error {
	return eachConcurrently(n.replicas.all(), do)
}

// eachConcurrently calls do for some replicas concurrently, and joins the errors.
func eachConcurrently(replicas []*Replica, do func(r *Replica) error) (err error) {
	errs := make(chan error, len(replicas))
	for _, r := range replicas {
		go func() { errs <- do(r) }()
	}
	for range replicas {
		err = errors.Join(err, <-errs)
	}
	return err
}

// HandOverBeforeClose is HandOverLeadership for a node that is about to be closed. From now on it accepts no leadership.
func (n *Node) HandOverBeforeClose(ctx context.Context) error {
	n.declineLead.set(declineStopping, true)
	return n.HandOverLeadership(ctx)
}

// closeParts closes everything that is open, in the reverse order of start.
func (n *Node) closeParts(ctx context.Context, checkpoint bool) error {
	n.stop()
	n.background.Wait()
	if n.collector != nil {
		n.cfg.Registry.Unregister(n.collector)
	}

	n.replicas.close()
	err := n.eachReplica(func(r *Replica) error { return n.closeReplica(ctx, r, checkpoint) })

	if n.transport != nil {
		err = errors.Join(err, n.transport.Close())
	}
	if n.peerClient != nil {
		n.peerClient.calls.Wait()
	}
	if n.logs != nil && len(n.stuckReplicas.all()) == 0 {
		err = errors.Join(err, n.logs.Close())
	}
	if n.dir != nil {
		err = errors.Join(err, n.dir.close())
	}
	return err
}

// Map returns the newest cluster map that this node has. Epoch 0 is the plan from the node's first start: there is no
// replicated map yet.
func (n *Node) Map() *Map {
	m, _ := n.clusterMap.Get()
	return m
}

// IsMember reports whether the node belongs to a cluster, and has its map and the permissions as of its admission.
func (n *Node) IsMember() bool {
	// Read the map first: a joining node records the revision of the permissions before it publishes the map.
	hasMap := n.Map().Epoch > 0
	id := n.dir.identity.Load()
	if !hasMap || id.OutsideCluster {
		return false
	}
	return n.permissions.Revision() >= id.PermissionsRevision && n.permissions.current() != access.Pending
}

// AwaitBootstrap waits until ctx is done or the cluster that this node is bootstrapping has its first map. It does not wait for
// a node that is searching for a cluster.
func (n *Node) AwaitBootstrap(ctx context.Context) {
	for ctx.Err() == nil {
		m, changed := n.clusterMap.Get()
		if m.Epoch > 0 || n.joiner.needsCluster() {
			return
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

// IsRemoved reports whether the node has learned that it was removed from its cluster.
func (n *Node) IsRemoved() bool { return n.dir.identity.Load().isRemoved() }

// WasMember reports whether the cluster map records a node's removal, or any map since this node's start has listed the node.
func (n *Node) WasMember(node string) bool {
	return slices.Contains(n.Map().RemovedIds, node) || n.addressBook.wasInMap(node)
}

// ID returns the node's name.
func (n *Node) ID() string { return n.cfg.Node }

// Clock returns the node's clock.
func (n *Node) Clock() *hlc.Clock { return n.clock }

// metaReplica returns this node's replica of the meta shard, or a NotLeaderError if it has none.
func (n *Node) metaReplica() (meta.Replica, error) {
	if r, ok := n.replicas.get(MetaShard); ok {
		return r.Meta(), nil
	}
	return nil, &NotLeaderError{Shard: MetaShard}
}

// Replica returns this node's replica of a shard.
func (n *Node) Replica(shard uint32) (*Replica, bool) { return n.replicas.get(shard) }

// Replicas returns this node's replicas by shard id. The slice must not be modified.
func (n *Node) Replicas() []*Replica { return n.replicas.all() }

// AppliedIndexSum returns a counter that increases with each entry that a local replica applies.
func (n *Node) AppliedIndexSum() (sum uint64) {
	for _, r := range n.replicas.all() {
		sum += r.Store().AppliedIndex()
	}
	return sum
}
