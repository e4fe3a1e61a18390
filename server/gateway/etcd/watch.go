package etcd

import (
	"bytes"
	"context"
	"errors"
	"io"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

type watchServer struct {
	etcdpb.UnimplementedWatchServer
	*Server
	leaders leaderProbe
}

// noWatchID is the watch ID in responses that are not about a single watch.
const noWatchID = -1

// etcd's reasons for rejecting a watch.
const (
	reasonEmptyRange  = "mvcc: watcher range is empty"
	reasonDuplicateID = "mvcc: duplicate watch ID provided on the WatchStream"
)

// Errors that end a stream of watches. After errStopped, clients reopen their watches at another node.
var (
	errWatchCanceled = status.Error(codes.Canceled, "etcdserver: watch canceled")
	errStopped       = status.Error(codes.Unavailable, "etcdserver: server stopped")
)

// watchStream is the state of one Watch RPC, which multiplexes many watches. Three goroutines serve it:
//
//   - readRequests creates and cancels watches.
//   - delivery.run sends their events, and frees canceled watches: see watchdelivery.go.
//   - progressLoop sends progress notifications: see watchprogress.go.
//
// A watch's position is completeUpTo, the revision up to which the client needs no further events. For example, if the
// current revision is 20, a watch from revision 15 begins with completeUpTo 14, and a watch without a start revision with 20.
// A watch from the future revision 25 also begins with 20, and keeps 25 in startRevision.
type watchStream struct {
	*Server
	stream            etcdpb.Watch_WatchServer
	client            *client.Client
	cancel            context.CancelCauseFunc
	host              string
	backlog           *gateway.Backlog
	ready             readyQueue
	progressRequested chan struct{} // capacity 1: the client has requested the progress of its watches
	watchAdvanced     chan struct{} // capacity 1: a watch has reached the revision in progressDueRevision

	mu              sync.Mutex // guards the following fields, the state of each watch, and Send
	watches         map[int64]*watch
	nextID          int64
	maxSentRevision uint64 // newest revision that the client has received
	closed          bool   // no more watches can be added
}

// maxPortWatches bounds the number of watches on a port. All callers with the same identity may share one stream from this
// server to a node, so the bound is below the node's per-stream limit.
const maxPortWatches = 50_000

// Watch serves a stream of watches.
func (s *watchServer) Watch(stream etcdpb.Watch_WatchServer) error {
	c, err := s.clientOf(stream.Context())
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancelCause(stream.Context())
	ws := &watchStream{
		Server:            s.Server,
		stream:            stream,
		client:            c,
		cancel:            cancel,
		watches:           make(map[int64]*watch),
		progressRequested: make(chan struct{}, 1),
		watchAdvanced:     make(chan struct{}, 1),
		host:              hostOf(ctx),
		backlog:           s.memory.NewBacklog(hostOf(ctx)),
		ready:             readyQueue{wake: make(chan struct{}, 1)},
	}
	if requiresLeader(ctx) {
		leave := s.leaders.addStream(ws)
		defer leave()
	}

	// The handler cannot wait for the reader, because Recv unblocks only after the handler returns.
	s.background.Go(func() {
		// After EOF, the client still receives events.
		if err := ws.readRequests(ctx); !errors.Is(err, io.EOF) {
			cancel(err)
		}
	})
	var progress sync.WaitGroup
	progress.Go(func() { ws.progressLoop(ctx) })

	events := delivery{watchStream: ws, reservation: s.memory.Responses.For(ws.host)}
	events.run(ctx)
	progress.Wait()

	if stream.Context().Err() != nil {
		return errWatchCanceled
	}
	return toEtcdError(context.Cause(ctx))
}

// maxOverlappingCreates bounds the watches of a port that are being created while their streams receive further requests.
const maxOverlappingCreates = 256

// readRequests handles requests until the stream ends. The reads for new watches overlap, but requests take effect in their order,
// because clients match responses to requests by it.
func (s *watchStream) readRequests(ctx context.Context) error {
	var creates sync.WaitGroup
	defer creates.Wait()
	lastCreated := make(chan struct{})
	close(lastCreated)

	for {
		req, err := s.stream.Recv()
		if err != nil {
			return err
		}
		if create := req.GetCreateRequest(); create != nil && s.mayOverlap(create) {
			turn, created := lastCreated, make(chan struct{})
			lastCreated = created
			creates.Go(func() {
				defer s.overlappingCreates.Add(-1)
				defer close(created)
				finish := s.prepareWatch(ctx, create)
				<-turn
				if err := finish(); err != nil {
					s.cancel(err)
				}
			})
			continue
		}

		creates.Wait()
		switch r := req.RequestUnion.(type) {
		case *etcdpb.WatchRequest_CreateRequest:
			err = s.prepareWatch(ctx, r.CreateRequest)()
		case *etcdpb.WatchRequest_CancelRequest:
			err = s.cancelWatch(r.CancelRequest.GetWatchId(), nil /* expected */, &etcdpb.WatchResponse{})
		case *etcdpb.WatchRequest_ProgressRequest:
			notify.Wake(s.progressRequested)
		}
		if err != nil {
			return err
		}
	}
}

// mayOverlap counts a request in overlappingCreates, unless it would exceed their bound on memory.
func (s *Server) mayOverlap(req *etcdpb.WatchCreateRequest) bool {
	if len(req.Key)+len(req.RangeEnd)+len(req.Filters) > 2*client.MaxKeySize {
		return false
	}
	if s.overlappingCreates.Add(1) > maxOverlappingCreates {
		s.overlappingCreates.Add(-1)
		return false
	}
	return true
}

// prepareWatch checks a request, which has no effect yet. finish creates or rejects the watch.
func (s *watchStream) prepareWatch(ctx context.Context, req *etcdpb.WatchCreateRequest) (finish func() error) {
	reject := func(reason string) func() error {
		return func() error { return s.rejectWatch(reason) }
	}
	key, end := req.GetKey(), req.GetRangeEnd()
	if len(key) == 0 {
		key = []byte{0}
	}
	unbounded := len(end) == 1 && end[0] == 0
	hasUpperBound := len(end) > 0 && !unbounded
	if hasUpperBound && bytes.Compare(key, end) >= 0 {
		return reject(reasonEmptyRange)
	}
	if req.GetStartRevision() < 0 {
		return reject(status.Convert(errCompacted).Message())
	}

	w := &watch{
		stream:           s,
		id:               req.GetWatchId(),
		filter:           filterOf(req.GetFilters()),
		reservation:      s.memory.Watches.For(s.host),
		wantsPrev:        req.GetPrevKv(),
		wantsProgress:    req.GetProgressNotify(),
		acceptsFragments: req.GetFragment(),
	}
	w.from, w.to = s.keyspace.storedInterval(key, end)

	present, compacted, err := w.checkAccess(ctx, req.GetStartRevision() > 0)
	if err != nil {
		if etcdErr := toEtcdError(err); ctx.Err() == nil && !errors.Is(etcdErr, errStopped) {
			return reject(etcdErr.Error()) // the stream's other watches are unaffected
		}
		return func() error { return err }
	}

	// A watch without a start revision starts after the current revision. Storing that revision makes it possible to
	// resume the watch after any failure.
	w.completeUpTo = present
	if start := uint64(req.GetStartRevision()); start > present {
		w.startRevision = start
	} else if start > 0 {
		w.completeUpTo = start - 1
	}
	w.lastSentRevision = w.completeUpTo

	return func() error { return s.startWatch(w, present, compacted) }
}

// rejectWatch informs the client that its watch was not created, and why.
func (s *watchStream) rejectWatch(reason string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.send(&etcdpb.WatchResponse{
		Header:       s.header(s.maxSentRevision),
		WatchId:      noWatchID,
		Created:      true,
		Canceled:     true,
		CancelReason: reason,
	})
}

// startWatch informs the client that its watch was created, and starts it. A watch that starts before the compacted
// revision is canceled immediately.
func (s *watchStream) startWatch(w *watch, present, compacted uint64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return context.Canceled
	}

	s.maxSentRevision = max(s.maxSentRevision, present)
	if w.id == 0 {
		for s.watches[s.nextID] != nil {
			s.nextID++
		}
		w.id = s.nextID
		s.nextID++
	} else if s.watches[w.id] != nil {
		return s.send(&etcdpb.WatchResponse{
			Header:       s.header(s.maxSentRevision),
			WatchId:      noWatchID,
			Created:      true,
			Canceled:     true,
			CancelReason: reasonDuplicateID,
		})
	}

	// Clients resume a watch from this revision, so it must not be later than the first event, as maxSentRevision can be.
	err := s.send(&etcdpb.WatchResponse{Header: s.header(present), WatchId: w.id, Created: true})
	if err != nil {
		return err
	}

	if w.completeUpTo+1 < compacted {
		return s.send(&etcdpb.WatchResponse{
			Header:          s.header(s.maxSentRevision),
			WatchId:         w.id,
			Canceled:        true,
			CompactRevision: int64(compacted),
		})
	}

	count := s.watchCount.Add(1)
	size := watchBytes + 2*(len(w.from)+len(w.to))
	if count > maxPortWatches || !w.reservation.TryResize(size) {
		s.watchCount.Add(-1)
		return s.send(&etcdpb.WatchResponse{
			Header:       s.header(s.maxSentRevision),
			WatchId:      w.id,
			Canceled:     true,
			CancelReason: status.Convert(errTooManyRequests).Message(),
		})
	}

	s.watches[w.id] = w
	w.maxBufferBytes = max(maxStreamBufferBytes/len(s.watches), minWatchBufferBytes)
	w.schedule()
	return nil
}

// cancelWatch cancels the watch with the given ID, if any, and sends resp to the client. If expected is not nil, no other
// watch is canceled, because the client may have reused the ID.
func (s *watchStream) cancelWatch(id int64, expected *watch, resp *etcdpb.WatchResponse) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	w := s.watches[id]
	idReused := expected != nil && w != expected
	if w == nil || idReused {
		return nil
	}

	delete(s.watches, id)
	s.watchCount.Add(-1)
	w.schedule()

	resp.Header = s.header(s.maxSentRevision)
	resp.WatchId = id
	resp.Canceled = true
	return s.send(resp)
}

// send sends a message, and cancels the stream if that fails. s.mu must be held.
func (s *watchStream) send(resp *etcdpb.WatchResponse) error {
	err := s.stream.Send(resp)
	if err != nil {
		s.cancel(err)
	}
	return err
}
