package client

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/loglimit"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// watchStream multiplexes all of the client's watches at one node over one gRPC stream. Here, a watch is a subscription: one
// shard's part of a Client.Watch, with an ID that is unique within the stream. Three kinds of goroutines use the stream:
//
//   - Watchers queue requests in outbox (add, cancel, awaitProgress), so they never block on the network.
//   - run connects and sends the outbox. When the stream breaks, it ends all watches, whose watchers then resubscribe on
//     other streams.
//   - receive passes events and progress to the watches.
//
// Watchers call the stream with their own mutex held. So the stream collects subscriptions under mu, and calls their methods
// only after unlocking it.
type watchStream struct {
	client *Client
	node   *cluster.Node
	wake   chan struct{} // signals that outbox is not empty; capacity 1

	mu                sync.Mutex                // guards the fields below
	lastID            uint64                    // the last ID assigned to a watch or progress request
	subs              map[uint64]*subscription  // by ID; nil once the stream is closed
	progressByShard   map[uint32]*shardProgress // shards whose watches have joined
	outbox            []*kvdpb.WatchRequest     // at most three requests per current or former watch
	combinesProgress  bool                      // the node can report the progress of all shards in one response
	combinedRequested bool                      // a request for such a response is outstanding
}

// watchStreams holds one stream per node with active watches.
type watchStreams struct {
	warnings loglimit.Limiter // many watches may hit the same problem at the same time

	mu     sync.Mutex // guards byNode
	byNode map[*cluster.Node]*watchStream
}

// watchAt starts the watch of a part at a node. It returns nil if the client has closed the node. The caller holds the
// watcher's mu.
func (c *Client) watchAt(n *cluster.Node, p *watchPart, create *kvdpb.WatchCreate) *subscription {
	for {
		s := c.findOrOpenStream(n)
		if s == nil {
			return nil
		}
		if sub := s.add(p, create); sub != nil {
			return sub
		}
	}
}

// findOrOpenStream returns the stream of a node, and opens it if there is none. It returns nil if the client has closed
// the node.
func (c *Client) findOrOpenStream(n *cluster.Node) *watchStream {
	c.streams.mu.Lock()
	defer c.streams.mu.Unlock()
	s := c.streams.byNode[n]
	if s == nil {
		s = &watchStream{
			client:          c,
			node:            n,
			wake:            make(chan struct{}, 1),
			subs:            make(map[uint64]*subscription),
			progressByShard: make(map[uint32]*shardProgress),
		}
		if !n.Go(s.run) {
			return nil
		}
		c.streams.byNode[n] = s
	}
	return s
}

// add adds a watch. It returns nil if the stream has ended.
func (s *watchStream) add(p *watchPart, create *kvdpb.WatchCreate) *subscription {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.subs == nil {
		return nil
	}

	s.lastID++
	sub := &subscription{part: p, stream: s, id: s.lastID}
	s.subs[sub.id] = sub
	create.Watch = sub.id
	s.enqueue(s.client.cluster.HeaderFor(p.shard), &kvdpb.WatchRequest{Request: &kvdpb.WatchRequest_Create{Create: create}})
	return sub
}

// cancel ends a watch, unless it has ended already.
func (s *watchStream) cancel(sub *subscription) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.subs[sub.id] != sub {
		return
	}
	s.remove(sub)
	req := &kvdpb.WatchRequest_Cancel{Cancel: &kvdpb.WatchCancel{Watch: sub.id}}
	s.enqueue(s.client.cluster.Header(sub.part.shard.ID), &kvdpb.WatchRequest{Request: req})
}

// enqueue adds a request to the outbox. The caller holds mu.
func (s *watchStream) enqueue(h *kvdpb.Header, req *kvdpb.WatchRequest) {
	req.Header = h
	s.outbox = append(s.outbox, req)
	notify.Wake(s.wake)
}

// run opens the stream, uses it until it breaks, and then ends its watches.
func (s *watchStream) run() {
	c := s.client
	ctx, cancel := context.WithCancelCause(c.cluster.Context())
	err := s.sendAndReceive(ctx, cancel)
	cancel(nil)
	if errors.Is(context.Cause(ctx), cluster.ErrNoResponse) {
		err = status.Error(codes.DeadlineExceeded, cluster.ErrNoResponse.Error())
	}

	c.streams.mu.Lock()
	if c.streams.byNode[s.node] == s { // an unused stream may have a successor already
		delete(c.streams.byNode, s.node)
	}
	c.streams.mu.Unlock()

	s.mu.Lock()
	subs := s.subs
	s.subs = nil
	s.mu.Unlock()

	outcome := c.cluster.RPCOutcome(err)
	for _, sub := range subs {
		sub.markEnded(outcome)
	}
}

// sendAndReceive opens the stream, and sends and receives messages until it breaks.
func (s *watchStream) sendAndReceive(ctx context.Context, cancel context.CancelCauseFunc) error {
	dialCtx, cancelDial := context.WithTimeout(ctx, s.client.cluster.MaxAttemptTimeout())
	conn, err := s.node.Conn(dialCtx)
	cancelDial()
	if err != nil {
		return err
	}

	loginReplaced := s.node.LoginReplaced()
	stream, err := kvdpb.NewKVClient(conn).Watch(ctx)
	if err != nil {
		return err
	}

	recvErr := make(chan error, 1)
	go func() { recvErr <- s.receive(ctx, stream, cancel) }()
	idleCheck := time.NewTicker(cluster.IdleCheckInterval)
	defer idleCheck.Stop()

	for {
		s.mu.Lock()
		outbox := s.outbox
		s.outbox = nil
		s.mu.Unlock()
		for _, req := range outbox {
			if stream.Send(req) != nil {
				return <-recvErr // receive returns the error
			}
		}

		select {
		case <-s.wake:
		case err := <-recvErr:
			return err
		case <-idleCheck.C:
			if s.retireIfUnused() {
				cancel(nil)
				return <-recvErr
			}
		case <-loginReplaced:
			cancel(nil)
			<-recvErr //nolint:errcheck // it was cancelled
			return cluster.ErrLoginChanged
		}
	}
}

// retireIfUnused retires the stream if it has no watches, so that the connection can become idle, and reports whether it
// did. Later watches open a new stream. If there are watches, it marks their shards as used.
func (s *watchStream) retireIfUnused() bool {
	streams := &s.client.streams
	streams.mu.Lock()
	defer streams.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, sub := range s.subs {
		sub.part.shard.MarkUsed()
	}
	if len(s.subs) > 0 {
		return false
	}

	s.subs = nil
	delete(streams.byNode, s.node)
	return true
}

// receive handles the responses until the stream ends.
func (s *watchStream) receive(
	ctx context.Context, stream grpc.BidiStreamingClient[kvdpb.WatchRequest, kvdpb.WatchResponse], cancel context.CancelCauseFunc,
) error {
	watchdog := s.client.cluster.WatchNode(ctx, s.node, cancel)
	defer watchdog.Stop()
	for {
		watchdog.Arm()
		resp, err := stream.Recv()
		watchdog.Disarm()
		if err != nil {
			return err
		}
		s.node.ObserveHeader(resp.Header)
		s.node.ObserveChanges(resp) // must follow ObserveHeader, so that a rollback cannot undo an event unnoticed
		s.handleResponse(resp)
	}
}

// handleResponse passes the events in a response to the watches, and then updates their progress. In the opposite order, a
// watcher could report a revision as complete before it has that revision's events.
func (s *watchStream) handleResponse(resp *kvdpb.WatchResponse) {
	others := s.updateOtherShards(resp)
	for _, d := range s.splitEvents(resp) {
		if resp.Quiet != nil {
			d.sub.skipQuietShards(resp.Quiet)
		}
		d.sub.push(d.events, resp.Complete)
	}

	s.mu.Lock()
	joined := s.findSubs(resp.Joined)
	ended := s.findSubs(resp.Ended)
	for _, sub := range joined {
		s.join(sub)
	}
	for _, sub := range ended {
		s.remove(sub)
	}
	waiting, presentRequestedAt := s.updateProgress(resp)
	s.mu.Unlock()

	for _, sub := range joined {
		sub.markJoined()
	}
	for _, sub := range ended {
		sub.markEnded(s.client.cluster.NodeOutcome(resp.Error))
	}
	for _, sub := range waiting {
		sub.markProgress(resp.Complete, presentRequestedAt)
	}
	for _, sub := range others {
		sub.markProgress(0 /* present */, time.Time{} /* queriedAt */)
	}
}

// findSubs returns the watches with the given ids that still exist. The caller holds mu.
func (s *watchStream) findSubs(ids []uint64) []*subscription {
	subs := make([]*subscription, 0, len(ids))
	for _, id := range ids {
		if sub := s.subs[id]; sub != nil {
			subs = append(subs, sub)
		}
	}
	return subs
}

// delivery holds the events of a response that belong to one watch.
type delivery struct {
	sub    *subscription
	events []eventSegment
}

// splitEvents returns the events for each watch. Watches that get the same events share them.
func (s *watchStream) splitEvents(resp *kvdpb.WatchResponse) []delivery {
	if len(resp.Events) == 0 {
		return nil
	}

	// Allocate the events individually, so that one pending event does not keep the others in memory.
	events := make([]*Event, len(resp.Events))
	for i, e := range resp.Events {
		events[i] = &Event{KV: newKeyValue(e.Kv, ""), Deleted: e.Deleted, Expired: e.Expired, Prev: newPrevKeyValue(e.Prev, "")}
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	// An event that lists no watches belongs to the same watches as its predecessor.
	listsWatches := func(e *kvdpb.WatchEvent) bool { return len(e.Watches) > 0 }
	if !slices.ContainsFunc(resp.Events[1:], listsWatches) {
		// Fast path: all events are for the same watches.
		ids := resp.Events[0].Watches
		segments := []eventSegment{newSegment(events)}
		deliveries := make([]delivery, 0, len(ids))
		for _, id := range ids {
			if sub := s.subs[id]; sub != nil {
				deliveries = append(deliveries, delivery{sub: sub, events: segments})
			}
		}
		return deliveries
	}
	return s.splitIntoRuns(resp, events)
}

// splitIntoRuns makes a segment of each run of events for the same watches. If three events list the watches [1 2], [] and [2],
// both watches share a segment with the first two events, and watch 2 gets another with the third. The caller holds mu.
func (s *watchStream) splitIntoRuns(resp *kvdpb.WatchResponse, events []*Event) []delivery {
	var deliveries []delivery
	indexByID := make(map[uint64]int) // watch ID to index in deliveries
	for start := 0; start < len(events); {
		ids := resp.Events[start].Watches
		end := start + 1
		for end < len(events) && len(resp.Events[end].Watches) == 0 {
			end++
		}

		seg := newSegment(slices.Clone(events[start:end]))
		for _, id := range ids {
			k, ok := indexByID[id]
			if !ok {
				if s.subs[id] == nil {
					continue
				}
				k = len(deliveries)
				indexByID[id] = k
				deliveries = append(deliveries, delivery{sub: s.subs[id]})
			}
			deliveries[k].events = append(deliveries[k].events, seg)
		}
		start = end
	}
	return deliveries
}
