package grpcapi

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/memory/grpcmem"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/server/watch"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store"
)

// watchStream connects one client's gRPC stream to a watch.Stream. One goroutine reads requests, and the gRPC handler
// goroutine sends responses.
type watchStream struct {
	*service
	authorized atomic.Pointer[authz.Caller] // the caller under the latest permissions
	stream     kvdpb.KV_WatchServer
	responses  chan *kvdpb.WatchResponse // unbuffered; write skips nil
	watches    *watch.Stream
}

// Watch implements kvdpb.KVServer.
func (s *kvService) Watch(stream kvdpb.KV_WatchServer) error {
	w := &watchStream{service: s.service, stream: stream, responses: make(chan *kvdpb.WatchResponse)}
	w.watches = s.watchDispatchers.NewStream(w.send, s.watchAccount(stream.Context()))

	ctx, cancel := context.WithCancelCause(stream.Context())
	done, err := s.auth.AuthorizeWhileOpen(ctx, w.reauthorize, cancel)
	if err != nil {
		cancel(err)
		return s.statusError(err, nil)
	}
	defer done()

	// The reader and the watches briefly outlive this handler; the node waits for them.
	s.goroutines.Go(func() { cancel(w.read(ctx)) })
	err = w.write(ctx)
	cancel(err)
	return err
}

// watchAccount returns where the memory of a stream's watches is charged.
func (s *service) watchAccount(ctx context.Context) watch.Account {
	return watch.Account{
		Watches: s.watchMemory,
		Events:  s.memory.Responses,
		User:    memoryUser(ctx),
		Conn:    grpcmem.ConnOf(ctx),
	}
}

// reauthorize cancels the watches that the caller is no longer authorized for. If the caller's credentials have become
// invalid, it returns an error, which ends the stream.
func (w *watchStream) reauthorize(c *authz.Caller) error {
	if err := c.RequireLoginUnlessObserving().Err(); err != nil {
		return err
	}
	w.authorized.Store(c)
	w.watches.Reauthorize(func(start, end []byte) error { return c.RequireScan(start, end).Err() })
	return nil
}

// write sends messages until the stream ends.
func (w *watchStream) write(ctx context.Context) error {
	for {
		select {
		case resp := <-w.responses:
			if resp == nil {
				continue
			}
			if err := w.stream.Send(resp); err != nil {
				return err
			}

		case <-ctx.Done():
			err := context.Cause(ctx)
			switch {
			case errors.Is(err, io.EOF): // the client has closed the stream
				return nil
			case w.stream.Context().Err() != nil:
				return status.FromContextError(w.stream.Context().Err()).Err()
			default:
				return w.statusError(err, nil)
			}

		case <-w.closing:
			return apierr.StatusOf(apierr.ErrStreamClosing.Proto)
		}
	}
}

// send passes a message to write, and returns once it is charged. If the caller released its own reservation earlier, all
// waiting feeds could get that memory in turn before any of their writers runs.
func (w *watchStream) send(ctx context.Context, resp *kvdpb.WatchResponse) error {
	free := resp.SizeVT() <= memory.FreeBytes
	if err := w.handOff(ctx, resp); err != nil || free {
		return err
	}
	// write receives again only after Send has returned.
	return w.handOff(ctx, nil)
}

func (w *watchStream) handOff(ctx context.Context, resp *kvdpb.WatchResponse) error {
	select {
	case w.responses <- resp:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// read handles requests until the stream ends, and returns the cause.
func (w *watchStream) read(ctx context.Context) error {
	for {
		req, err := w.stream.Recv()
		if err != nil {
			return err
		}
		if err := w.handle(ctx, req); err != nil {
			return err
		}
	}
}

// handle processes one request. A returned error ends the stream. An invalid watch is reported to the client, and does not
// affect other watches.
func (w *watchStream) handle(ctx context.Context, req *kvdpb.WatchRequest) error {
	shardID := req.Header.GetShard()
	switch {
	case req.GetCancel() != nil:
		w.watches.CancelWatch(shardID, req.GetCancel().Watch)
	case req.GetAdvance() != nil:
		w.watches.RequestProgress(shardID, req.GetAdvance())
	case req.GetCreate() != nil:
		start := time.Now()
		create := req.GetCreate()
		var createErr *kvdpb.Error
		if err := w.create(ctx, req.Header, create); err != nil {
			createErr = w.apiErrorOf(err, shardID)
		}
		w.auditor.logWatch(ctx, create, createErr, start)
		if createErr != nil {
			return w.send(ctx, &kvdpb.WatchResponse{
				Header: w.responseHeader(shardID),
				Ended:  []uint64{create.Watch},
				Error:  createErr,
			})
		}
	}
	return nil
}

// create checks and authorizes a watch, and starts it.
func (w *watchStream) create(ctx context.Context, h *kvdpb.Header, create *kvdpb.WatchCreate) error {
	if err := checkRangeBounds(create.Start, create.End); err != nil {
		return err
	}
	if create.NoPuts && create.NoDeletes {
		return apierr.Errorf(kvdpb.Reason_REASON_INVALID, "a watch cannot filter out both puts and deletes")
	}

	c := w.caller(ctx)
	r, err := w.route(c.RequireScan(create.Start, create.End), h, nil /* key */)
	if err != nil {
		return err
	}
	if create.After != 0 {
		if err := w.shardNode.Clock().Observe(create.After); err != nil {
			return err
		}
	}

	skipReserved, err := readSkips(ctx, create.Start, create.End, create.Scope)
	if err != nil {
		return err
	}
	create.Scope = resolvedScope(skipReserved)
	w.authorized.Store(c)
	if err := w.watches.CreateFilteredWatch(ctx, watchedShard{r, w.service}, h, create, w.queueFilter(c, create)); err != nil {
		return err
	}
	// The permissions may have changed before the watch was added.
	if current := w.caller(ctx); current != c {
		return w.reauthorize(current)
	}
	return nil
}

// queueFilter returns the ScanFilter of a watch within a queue, which follows changes of permissions, and nil for other watches.
func (w *watchStream) queueFilter(creator *authz.Caller, create *kvdpb.WatchCreate) func(key []byte) bool {
	start, end := create.Start, create.End
	if !bytes.HasPrefix(start, []byte(queue.Root)) {
		return nil
	}
	return func(key []byte) bool {
		// A watch that has lost its permission is about to end. It must not skip events until then, or it would resume after them.
		c := w.authorized.Load()
		if !c.MayScan(start, end) {
			c = creator
		}
		filter := c.ScanFilter(start, end)
		return filter == nil || filter(key)
	}
}

// probePeers returns the shards of other nodes that are quiet in a range. It skips nodes whose probe fails.
func (s *service) probePeers(ctx context.Context, q *kvdpb.QuietRange) []*kvdpb.QuietShard {
	req, err := q.MarshalVT()
	if err != nil {
		return nil
	}

	nodes := s.shardNode.Map().Nodes
	shardsByNode := make([][]*kvdpb.QuietShard, len(nodes))
	var calls sync.WaitGroup
	for i, node := range nodes {
		calls.Go(func() {
			data, err := s.shardNode.CallQuietRange(ctx, node.Id, req)
			if err != nil {
				return
			}
			var resp kvdpb.QuietRange
			if err := resp.UnmarshalVTUnsafe(data); err == nil {
				shardsByNode[i] = resp.Shards
			}
		})
	}
	calls.Wait()
	return slices.Concat(shardsByNode...)
}

func (s *service) serveProbe(ctx context.Context, req []byte) ([]byte, error) {
	var q kvdpb.QuietRange
	if err := q.UnmarshalVTUnsafe(req); err != nil {
		return nil, err
	}
	resp := &kvdpb.QuietRange{Shards: s.watchDispatchers.QuietShards(ctx, &q)}
	return resp.MarshalVT()
}

// watchedShard adapts a replica to watch.Shard.
type watchedShard struct {
	*shard.Replica
	service *service
}

var _ watch.Shard = watchedShard{}

// Expiry implements watch.Shard.
func (w watchedShard) Expiry(ctx context.Context, v store.Version) *kvdpb.Expiry {
	return w.service.ttlsOf(w.Replica).Expiry(ctx, v)
}

// AdvanceClock implements watch.Shard.
func (w watchedShard) AdvanceClock(rev uint64) error { return w.service.shardNode.Clock().Observe(rev) }

// CheckLayout implements watch.Shard.
func (w watchedShard) CheckLayout(h *kvdpb.Header, create *kvdpb.WatchCreate) error {
	slots, err := parseSlots(create.Slots)
	if err != nil {
		return err
	}
	err = w.service.checkReadLayout(w.Replica, h, create.Start, create.End, slots)
	if err == nil {
		return nil
	}

	if leader, _ := w.Leader(); !w.IsLeader() {
		return &shard.NotLeaderError{Shard: w.ID(), Leader: leader}
	}
	if ignoresLayouts(h) { // the client would retry this shard forever
		return errLayoutRequired()
	}
	return withOwnedSlots(err, w.Replica)
}

// LayoutChangedError implements watch.Shard.
func (w watchedShard) LayoutChangedError(layout uint64) error {
	return w.service.layoutChangedError(w.Replica, &kvdpb.Header{Layout: layout, Cluster: w.service.clusterHash()})
}

// Header implements watch.Shard.
func (w watchedShard) Header() *kvdpb.ResponseHeader { return w.service.responseHeader(w.ID()) }

// APIError implements watch.Shard.
func (w watchedShard) APIError(err error) *kvdpb.Error {
	return w.service.apiErrorOf(withOwnedSlots(err, w.Replica), w.ID())
}
