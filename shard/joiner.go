package shard

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/transport"
)

const (
	// queryTimeout limits a request to a node, which may have to find the leader of the meta shard first.
	queryTimeout = 3 * time.Second
	// queryLogAfter is how long the node searches before it logs why. Other nodes may start a little later.
	queryLogAfter = 3 * time.Second
	// mapCheckInterval is how often a node asks the others for a newer map while it knows no leader of the meta shard.
	mapCheckInterval = 2 * time.Second
	// readmissionInterval is how often a removed node asks whether an operator has readmitted it.
	readmissionInterval = 3 * time.Second
)

// queryBackoff is the delay between two rounds of the search.
var queryBackoff = backoff.Policy{Min: 50 * time.Millisecond, Max: time.Second}

// joiner finds a cluster for this node while it is in none; see decideBootstrap.
type joiner struct {
	self            *kvdpb.Node
	featureLevel    uint32 // see Config.featureLevel
	dir             *directory
	addressBook     *addressBook
	clusterMap      *mapView
	peerClient      *peerClient
	transport       *transport.Transport
	permissions     *permissions
	allowsPlaintext func() bool // see Node.AllowsPlaintext
	fail            func(error)
	logger          *slog.Logger

	askers      sync.Map      // incarnation of each node that has asked this one
	peerStarted chan struct{} // capacity 1: another node has started
	recheckMap  chan struct{} // capacity 1: the cluster map of this node may be outdated
	// otherClusterReason has capacity 1. It receives the reason if this node has founded a cluster alone although it belongs to
	// another one.
	otherClusterReason chan string
	waitReason         atomic.Pointer[string] // why the node is in no cluster; nil: it is in one
}

func newJoiner(n *Node) *joiner {
	return &joiner{
		self:               n.ownMapEntry(),
		featureLevel:       n.cfg.featureLevel(),
		dir:                n.dir,
		addressBook:        n.addressBook,
		clusterMap:         n.clusterMap,
		peerClient:         n.peerClient,
		transport:          n.transport,
		permissions:        &n.permissions,
		allowsPlaintext:    n.AllowsPlaintext,
		fail:               n.fail,
		logger:             n.logger,
		peerStarted:        make(chan struct{}, 1),
		recheckMap:         make(chan struct{}, 1),
		otherClusterReason: make(chan string, 1),
	}
}

// needsCluster reports whether the node has to search for a cluster. A node that has joined, but stopped before it
// received the cluster map, searches again.
func (j *joiner) needsCluster() bool {
	id := j.dir.identity.Load()
	m, _ := j.clusterMap.Get()
	return id.OutsideCluster || (m.Epoch == 0 && id.needsMap())
}

// run searches for a cluster whenever the node is in none, until ctx ends. It also asks for a newer cluster map when
// the node may have missed changes.
func (j *joiner) run(ctx context.Context) {
	ticker := time.NewTicker(mapCheckInterval)
	defer ticker.Stop()
	for ctx.Err() == nil {
		_, changed := j.clusterMap.Get()
		if j.needsCluster() {
			j.findCluster(ctx)
			continue
		}
		j.waitReason.Store(nil)
		select {
		case <-changed:
			continue
		case why := <-j.otherClusterReason:
			if err := j.dir.changeIdentity(func(id *identity) { id.WrongClusterReason = why }); err != nil {
				j.logger.Error("cannot mark the data directory as unusable", "error", err)
			}
			j.fail(otherClusterError(j.dir.path, why))
			return
		case <-j.recheckMap:
		case <-ticker.C:
			if j.knowsMetaLeader() {
				continue
			}
		case <-ctx.Done():
			return
		}
		if err := j.refreshMap(ctx); err != nil && ctx.Err() == nil {
			j.fail(err)
			return
		}
	}
}

func (j *joiner) knowsMetaLeader() bool {
	r, ok := j.peerClient.replicas.get(MetaShard)
	if !ok {
		return false
	}
	leader, _ := r.Leader()
	return leader != ""
}

// refreshMap takes over the newest cluster map that another node has. With an outdated one, this node might refuse
// nodes that have joined since, or not notice that it was removed itself.
func (j *joiner) refreshMap(ctx context.Context) error {
	known, _ := j.clusterMap.Get()
	req := &peerpb.JoinRequest{Node: j.self, ClusterId: j.dir.clusterID(), Generation: known.Generation, Epoch: known.Epoch}
	nodes := j.otherNodes()
	errs := make([]error, len(nodes))
	var all sync.WaitGroup
	for i, node := range nodes {
		all.Go(func() {
			if reply, _, err := j.sendJoinRequest(ctx, node, req); err == nil && reply.Map != nil {
				errs[i] = j.clusterMap.publish(reply.Map) // without waiting for the slower nodes
			}
		})
	}
	all.Wait()
	return errors.Join(errs...)
}

// findCluster repeats runSearchRound until the node is in a cluster or ctx ends.
func (j *joiner) findCluster(ctx context.Context) {
	began, logged, pause := time.Now(), "", queryBackoff.Min
	var search bootstrapSearch
	for j.needsCluster() {
		reason, err := j.runSearchRound(ctx, &search)
		if err != nil && ctx.Err() == nil {
			j.fail(err)
		}
		if err != nil || ctx.Err() != nil {
			return
		}
		if reason == "" {
			continue
		}
		j.waitReason.Store(&reason)
		if reason != logged && time.Since(began) >= queryLogAfter {
			j.logger.Warn("the node has not joined a cluster: " + reason)
			logged = reason
		}
		if search.removedBy != nil {
			pause = readmissionInterval
		}
		select {
		case <-j.peerStarted:
			pause = queryBackoff.Min
		case <-time.After(pause):
			pause = queryBackoff.Next(pause)
		case <-ctx.Done():
		}
	}
}

// runSearchRound asks all other nodes once, and acts on their answers. It returns why the node has to wait, or "" if it
// can go on at once. After an error the node cannot go on.
func (j *joiner) runSearchRound(ctx context.Context, search *bootstrapSearch) (reason string, err error) {
	if search.nameTakenReason != "" {
		return search.nameTakenReason, nil
	}
	if member := search.removedBy; member != nil {
		search.removedBy = nil // unless it confirms the removal, the next round asks all nodes
		return j.joinCluster(ctx, search, member.clusterID, []nodeResponse{*member})
	}

	answers := j.queryAll(ctx)
	next := search.decideAfterRound(j.ownResponse(), answers)
	switch next.action {
	case actionJoinCluster:
		return j.joinCluster(ctx, search, next.clusterID, answers)
	case actionFoundCluster:
		return "", j.foundCluster(next.founders, next.plan)
	}
	return next.reason, nil
}

// foundCluster stores durably that this node founds a cluster with others, and then the replicas are opened. All founders use
// the layout that the first one has proposed.
func (j *joiner) foundCluster(with []meta.Founder, by meta.BootstrapPlan) error {
	err := j.dir.changeIdentity(func(id *identity) { id.OutsideCluster, id.Founders, id.Plan = false, with, by })
	if err != nil {
		return fmt.Errorf("bootstrap the cluster: %w", err)
	}
	j.logger.Info("bootstrapping a new cluster", "with", by.Members)
	j.clusterMap.setPlan(by)
	return nil
}

// enterAsLateFounder stores that the others have founded a cluster that includes this node.
func (j *joiner) enterAsLateFounder(cluster string) error {
	err := j.dir.changeIdentity(func(id *identity) { id.OutsideCluster, id.Late, id.ClusterID = false, true, cluster })
	if err != nil {
		return fmt.Errorf("join the cluster: %w", err)
	}
	return nil
}

// ownResponse returns this node's own answer.
func (j *joiner) ownResponse() nodeResponse {
	id := j.dir.identity.Load()
	return nodeResponse{
		Founder:        meta.Founder{Node: id.Node, Incarnation: id.Incarnation, FeatureLevel: j.featureLevel},
		clusterID:      id.ClusterID,
		founders:       id.Founders,
		outsideCluster: id.OutsideCluster,
		plan:           id.Plan,
		zone:           j.self.Zone,
	}
}

// queryAll asks all other nodes concurrently.
func (j *joiner) queryAll(ctx context.Context) []nodeResponse {
	nodes := j.otherNodes()
	answers := make([]nodeResponse, len(nodes))
	var all sync.WaitGroup
	for i, node := range nodes {
		all.Go(func() { answers[i] = j.queryOne(ctx, node) })
	}
	all.Wait()
	return answers
}

// otherNodes returns all nodes in --initial-cluster and in the last known map, without this one.
func (j *joiner) otherNodes() []string {
	return slices.DeleteFunc(j.addressBook.nodes(), func(node string) bool { return node == j.self.Id })
}

func (j *joiner) queryOne(ctx context.Context, node string) nodeResponse {
	reply, from, err := j.sendJoinRequest(ctx, node, &peerpb.JoinRequest{Node: j.self})
	a := nodeResponse{Founder: meta.Founder{Node: node, Incarnation: from.Incarnation}, clusterID: from.ClusterID}
	if err == nil {
		a.FeatureLevel, a.outsideCluster, a.zone = reply.FeatureLevel, reply.OutsideCluster, reply.Zone
		a.plan = meta.BootstrapPlan{
			Members:  reply.BootstrapPlan.GetNodes(),
			Shards:   int(reply.BootstrapPlan.GetShards()),
			Replicas: int(reply.BootstrapPlan.GetReplicas()),
			Zones:    reply.BootstrapPlan.GetZones(),
			Access:   reply.BootstrapPlan.GetAccess(),
		}
		for _, f := range reply.Founders {
			a.founders = append(a.founders, meta.Founder{Node: f.Node, Incarnation: f.Incarnation, FeatureLevel: f.FeatureLevel})
		}
		return a
	}
	if refused := new(transport.RejectedError); errors.As(err, &refused) {
		switch refused.Reason {
		case peerpb.Refusal_REFUSAL_LANE:
			a.isFirstRelease = true // it does not know this request
			return a
		case peerpb.Refusal_REFUSAL_TWIN:
			a.nameTakenReason = refused.Message
			return a
		}
	}
	var dial *net.OpError
	if errors.As(err, &dial) && dial.Op == "dial" && dial.Addr != nil { // nil: the host name did not resolve
		err = fmt.Errorf("%v: %w", dial.Addr, dial.Err) // without the address and operation, which err would repeat
	}
	return nodeResponse{Founder: meta.Founder{Node: node}, unreachableReason: fmt.Sprintf("%s (%v)", node, err)}
}

// sendJoinRequest sends a JoinRequest to one node.
func (j *joiner) sendJoinRequest(ctx context.Context, node string, req *peerpb.JoinRequest) (*peerpb.JoinReply, transport.Peer, error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	body, err := proto.Marshal(req)
	if err != nil {
		return nil, transport.Peer{}, fmt.Errorf("encode request: %w", err)
	}
	data, from, err := j.transport.Query(ctx, node, body)
	if err != nil {
		return nil, from, err
	}
	reply := new(peerpb.JoinReply)
	if err := proto.Unmarshal(data, reply); err != nil {
		return nil, from, fmt.Errorf("decode response from node %s: %w", node, err)
	}
	return reply, from, nil
}
