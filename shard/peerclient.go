package shard

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/stack"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/transport"
	"github.com/kvd-io/kvd/shard/twophase"
)

const (
	// These methods send a peerpb.ShardRequest to a shard's leader, and return a ShardReply. The transport limits the
	// concurrent calls of each method. Requests that may wait for transactions to end must not delay those that end them, so the
	// latter have a method of their own, and so do TxnResults requests. Turns are limited by the latch tables instead.
	methodShard        uint8 = 4
	methodShardEnd     uint8 = 5
	methodShardResults uint8 = 6
	methodShardMeta    uint8 = 8
	methodShardCopy    uint8 = 12
	methodShardTurn    uint8 = 16

	// shardCallTimeout is how long a node may take to respond before the client checks whether it is alive and still leads. If
	// so, the client keeps waiting: a retry would take as long. Otherwise it tries another node.
	shardCallTimeout = time.Second
	// slowCallCheck is the interval of the checks after the first one.
	slowCallCheck = 250 * time.Millisecond
	// peerTimeout is the longest gap between messages from a live node. Idle nodes exchange their clocks every second.
	peerTimeout = timing.PeerTimeout
)

// shardCallBackoff is the delay between two requests to the leader of a shard.
var shardCallBackoff = backoff.Policy{Min: 2 * time.Millisecond, Max: 100 * time.Millisecond}

// QueryLeaderHandler handles Node.QueryLeader on the node that leads the shard.
type QueryLeaderHandler func(ctx context.Context, r *Replica, req *peerpb.TxnResultsRequest) (*peerpb.TxnResultsReply, error)

// peerClient sends requests to the leaders of shards, on whichever nodes they are. It also serves such requests for the
// shards that this node leads.
//
// callLeader repeats three steps until a leader responds:
//
//  1. It guesses the leader from the local replica, an earlier response or the cluster map (likelyLeader).
//  2. It sends the request, and waits for as long as that node is reachable and may still lead (callNode).
//  3. After a redirect it remembers the named leader, and after an error it forgets its guess.
//
// A request whose response is lost is sent again, so a handler may receive it more than once.
type peerClient struct {
	node              string
	replicas          *replicas
	clusterMap        *mapView
	clock             *hlc.Clock
	transport         *transport.Transport
	handleQueryLeader QueryLeaderHandler
	controller        *meta.Controller
	logger            *slog.Logger
	calls             sync.WaitGroup // notifications and calls to this node that have not returned

	mu      sync.Mutex // guards leaders
	leaders map[uint32]string
}

func newPeerClient(n *Node) *peerClient {
	return &peerClient{
		node:              n.cfg.Node,
		replicas:          &n.replicas,
		clusterMap:        n.clusterMap,
		clock:             n.clock,
		transport:         n.transport,
		handleQueryLeader: n.cfg.HandleQueryLeader,
		controller:        n.controller,
		logger:            n.logger,
		leaders:           make(map[uint32]string),
	}
}

// callLeader finds the leader of a shard and sends it a request. It retries until the leader responds or ctx is done. It
// fails with slot.ErrWrongShard if the shard does not own the slots of the request.
func (c *peerClient) callLeader(ctx context.Context, shard uint32, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
	req.Shard = shard
	req.Revision = c.clock.HighestApplied()
	req.User = []byte(replica.CallOf(ctx).User)
	body, err := proto.Marshal(req)
	if err != nil {
		return nil, fmt.Errorf("encode request: %w", err)
	}

	method, timeout := methodFor(req)
	delay := shardCallBackoff.Min
	for tries := 0; ; tries++ {
		if m, _ := c.clusterMap.Get(); m.IsRemoved(shard) {
			return responseOfRemovedShard(shard, req)
		}

		node := c.likelyLeader(shard, tries)
		reply, err := c.callNode(ctx, shard, node, method, timeout, body)
		switch {
		case err != nil:
			c.rememberLeader(shard, "")
		case reply.WrongShard:
			c.rememberLeader(shard, node)
			return nil, fmt.Errorf("shard %d: %w", shard, slot.ErrWrongShard)
		case !reply.NotLeader:
			c.rememberLeader(shard, node)
			return reply, nil
		default:
			c.rememberLeader(shard, reply.Leader)
			// Follow the first redirect without backoff.
			redirected := reply.Leader != "" && reply.Leader != node
			if tries == 0 && redirected {
				continue
			}
			err = &NotLeaderError{Shard: shard, Leader: reply.Leader}
		}

		if notify.Pause(ctx, delay) != nil {
			cause := context.Cause(ctx)
			if errors.Is(cause, ErrLocked) {
				_, notLeader := errors.AsType[*NotLeaderError](err)
				if notLeader || c.checkLeads(shard, node) != nil {
					cause = ErrNoQuorum // the request was waiting for a leader, not for other transactions
				}
			}
			// Do not wrap err: callers must not mistake that shard's NotLeaderError for their own.
			return nil, fmt.Errorf("request to the leader of shard %d: %w: %v", shard, cause, err) //nolint:errorlint // see above
		}
		delay = shardCallBackoff.Next(delay)
	}
}

// notifyLeader is callLeader in the background, for a short time. It ignores the result.
func (c *peerClient) notifyLeader(shard uint32, req *peerpb.ShardRequest) {
	c.calls.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), shardCallTimeout)
		defer cancel()
		_, _ = c.callLeader(ctx, shard, req)
	})
}

// methodFor returns the transport method of a request, and how long to wait before checking whether the node still leads.
func methodFor(req *peerpb.ShardRequest) (method uint8, timeout time.Duration) {
	switch req.Op.(type) {
	case *peerpb.ShardRequest_TxnResults:
		return methodShardResults, shardCallTimeout
	case *peerpb.ShardRequest_Resolve, *peerpb.ShardRequest_Inquire,
		*peerpb.ShardRequest_LeaseRegisterSlot, *peerpb.ShardRequest_LeaseOwner, *peerpb.ShardRequest_Slots:
		return methodShardEnd, shardCallTimeout
	case *peerpb.ShardRequest_Turn:
		return methodShardTurn, shardCallTimeout
	case *peerpb.ShardRequest_Meta:
		return methodShardMeta, shardCallTimeout
	case *peerpb.ShardRequest_Copy:
		return methodShardCopy, replica.CopyTimeout
	}
	return methodShard, shardCallTimeout
}

// callNode sends an encoded request to one node, and gives up once the node is unreachable or does not lead the shard.
func (c *peerClient) callNode(
	ctx context.Context, shard uint32, node string, method uint8, timeout time.Duration, body []byte,
) (*peerpb.ShardReply, error) {
	ctx, stop := cancelWhen(ctx, timeout, func() error { return c.checkLeads(shard, node) })
	defer stop()
	data, err := c.sendToNode(ctx, node, method, body)
	if err != nil {
		return nil, err
	}

	reply := new(peerpb.ShardReply)
	if err := proto.Unmarshal(data, reply); err != nil {
		return nil, fmt.Errorf("decode response from node %s: %w", node, err)
	}
	if err := c.clock.Observe(reply.Revision); err != nil {
		c.clock.ObserveIssued(reply.Revision) // another node has issued the revision, so accept it however far ahead it is
	}
	return reply, nil
}

// checkLeads returns an error if, as far as this node knows, a node is unreachable or does not lead the shard.
func (c *peerClient) checkLeads(shard uint32, node string) error {
	if err := c.checkReachable(node); err != nil {
		return err
	}
	if r, ok := c.replicas.get(shard); ok {
		if leader, _ := r.Leader(); leader != "" && leader != node {
			return fmt.Errorf("node %s no longer leads shard %d: %w", node, shard, context.DeadlineExceeded)
		}
	}
	return nil
}

func (c *peerClient) checkReachable(node string) error {
	if node != c.node && time.Since(c.transport.LastHeard(node)) > peerTimeout {
		return fmt.Errorf("node %s is unreachable: %w", node, context.DeadlineExceeded)
	}
	return nil
}

// cancelWhen returns a context that is canceled once check returns an error, which becomes the cause. first is the delay
// until the first check; later checks follow every slowCallCheck.
func cancelWhen(ctx context.Context, first time.Duration, check func() error) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(first, func() {
		for ctx.Err() == nil {
			if err := check(); err != nil {
				cancel(err)
			}
			_ = notify.Pause(ctx, slowCallCheck)
		}
	})
	return ctx, func() {
		cancel(nil)
		timer.Stop()
	}
}

// sendToNode sends a request to a node, which may be this one. It always returns when ctx is done.
func (c *peerClient) sendToNode(ctx context.Context, node string, method uint8, body []byte) ([]byte, error) {
	if node != c.node {
		return c.transport.Call(ctx, node, method, body)
	}

	type response struct {
		data []byte
		err  error
	}
	responses := make(chan response, 1)
	c.calls.Go(func() {
		stack.Grow()
		data, err := c.serve(ctx, node, body)
		responses <- response{data, err}
	})

	select {
	case resp := <-responses:
		return resp.data, resp.err
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// likelyLeader returns the node to try: the leader if it is known, otherwise each replica in turn. The local replica's
// view may be stale, so it is used only on every other try.
func (c *peerClient) likelyLeader(shard uint32, tries int) string {
	if r, ok := c.replicas.get(shard); ok {
		if leader, _ := r.Leader(); leader != "" {
			if tries%2 == 0 {
				return leader
			}
			tries /= 2 // odd numbers alone would skip half of an even number of members
		}
	}

	c.mu.Lock()
	leader := c.leaders[shard]
	c.mu.Unlock()
	if leader != "" {
		return leader
	}

	m, _ := c.clusterMap.Get()
	members := m.Members(shard) // replicas that are being removed may still lead
	if len(members) == 0 {
		return c.node // this node will respond that it does not lead
	}
	return members[tries%len(members)].Node
}

// rememberLeader remembers the leader of a shard, or forgets it if leader is empty.
func (c *peerClient) rememberLeader(shard uint32, leader string) {
	m, _ := c.clusterMap.Get()
	c.mu.Lock()
	defer c.mu.Unlock()
	if leader != "" && m.NodeByID(leader) != nil { // the leader may have joined after this map
		c.leaders[shard] = leader
	} else {
		delete(c.leaders, shard)
	}
}

// serve handles all methods of peerClient.
func (c *peerClient) serve(ctx context.Context, from string, body []byte) ([]byte, error) {
	req := new(peerpb.ShardRequest)
	if err := proto.Unmarshal(body, req); err != nil {
		return nil, fmt.Errorf("decode request to a shard: %w", err)
	}
	c.clock.ObserveIssued(req.Revision)

	r, ok := c.replicas.get(req.Shard)
	if !ok {
		return proto.Marshal(&peerpb.ShardReply{NotLeader: true})
	}

	// Treat the request as internal, even if it comes from this node. Under the original caller's permissions, every retry
	// would be rejected once they have changed. They are checked with the entry that executes the caller's write.
	ctx = replica.WithCall(ctx, &replica.Call{User: string(req.User), PermissionsRevision: replica.InternalPermissionsRevision})

	// The client waits as long as this node is alive, so tell it when another node may lead.
	ctx, stop := cancelWhen(ctx, shardCallTimeout, func() error {
		if r.Group().MayBeDeposed() {
			return r.NotLeader()
		}
		if req.GetTurn() != nil {
			// Otherwise each turn of a lost coordinator would hold the keys until it expires, one after the other.
			return c.checkReachable(from)
		}
		return nil
	})
	defer stop()

	reply, err := c.serveShard(ctx, from, r, req)
	var notLeader *NotLeaderError
	deposed := errors.As(err, &notLeader)
	if !deposed && err != nil {
		deposed = errors.As(context.Cause(ctx), &notLeader)
	}
	if deposed {
		reply = &peerpb.ShardReply{NotLeader: true, Leader: notLeader.Leader}
		err = nil
	}
	if errors.Is(err, slot.ErrWrongShard) {
		reply = &peerpb.ShardReply{WrongShard: true}
		err = nil
	}
	if err != nil {
		return nil, err
	}

	reply.Revision = c.clock.HighestApplied()
	return proto.Marshal(reply)
}

func (c *peerClient) serveShard(
	ctx context.Context, from string, r *Replica, req *peerpb.ShardRequest,
) (*peerpb.ShardReply, error) {
	if !r.Recovered() { // some of its slots may belong to another shard
		switch req.Op.(type) {
		case *peerpb.ShardRequest_Round: // declines the prepares, which the coordinator then sends individually
			return &peerpb.ShardReply{Result: &peerpb.ShardReply_Round{Round: &peerpb.RoundReply{}}}, nil
		case *peerpb.ShardRequest_Prepare, *peerpb.ShardRequest_TxnResults,
			*peerpb.ShardRequest_LeaseRegisterSlot, *peerpb.ShardRequest_LeaseOwner, *peerpb.ShardRequest_LeaseDrop:
			return nil, r.NotLeader()
		}
	}

	switch op := req.Op.(type) {
	case *peerpb.ShardRequest_LeaseRegisterSlot, *peerpb.ShardRequest_LeaseOwner, *peerpb.ShardRequest_LeaseDrop:
		return r.Lessor().Serve(ctx, req)

	case *peerpb.ShardRequest_Copy:
		reply, err := r.ServeCopy(ctx, op.Copy)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Copy{Copy: reply}}, err

	case *peerpb.ShardRequest_Slots:
		reply, err := r.ServeSlots(ctx)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Slots{Slots: reply}}, err

	case *peerpb.ShardRequest_TxnResults:
		if c.handleQueryLeader == nil {
			return nil, fmt.Errorf("node %s: %w", c.node, twophase.ErrUnexpectedResponse)
		}
		reply, err := c.handleQueryLeader(ctx, r, op.TxnResults)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_TxnResults{TxnResults: reply}}, err

	case *peerpb.ShardRequest_Meta:
		if r.ID() != MetaShard {
			return nil, fmt.Errorf("shard %d has no cluster map", r.ID())
		}
		reply, err := c.controller.Serve(ctx, from, op.Meta)
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Meta{Meta: reply}}, err
	}
	return r.Txns().Serve(ctx, req)
}

// QueryLeader sends a request to the leader of a shard, on whichever node that is, and returns the result of
// Config.HandleQueryLeader there.
func (n *Node) QueryLeader(ctx context.Context, shard uint32, req *peerpb.TxnResultsRequest) (*peerpb.TxnResultsReply, error) {
	reply, err := n.peerClient.callLeader(ctx, shard, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_TxnResults{TxnResults: req}})
	if err != nil {
		return nil, err
	}
	if reply.GetTxnResults() == nil {
		return nil, fmt.Errorf("shard %d: %w", shard, twophase.ErrUnexpectedResponse)
	}
	return reply.GetTxnResults(), nil
}

// responseOfRemovedShard responds on behalf of a shard that was removed. Its undecided transactions were aborted, and it
// will decide no others.
func responseOfRemovedShard(shard uint32, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
	switch op := req.Op.(type) {
	case *peerpb.ShardRequest_Inquire:
		verdicts := slices.Repeat([]*peerpb.Verdict{{}}, len(op.Inquire.Ids))
		reply := &peerpb.InquireReply{Verdicts: verdicts, Term: math.MaxUint64, Floor: 1}
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Inquire{Inquire: reply}}, nil
	case *peerpb.ShardRequest_Resolve:
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Resolve{Resolve: &peerpb.ResolveReply{}}}, nil
	case *peerpb.ShardRequest_Round:
		return &peerpb.ShardReply{Result: &peerpb.ShardReply_Round{Round: &peerpb.RoundReply{}}}, nil
	}
	return nil, fmt.Errorf("shard %d was removed: %w", shard, slot.ErrWrongShard)
}
