package etcd

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// Each etcd watch is fed by a native watch, its source. The stream's delivery (watchdelivery.go) polls the source for
// updates, converts them with toEtcdEvents, and passes them to sendUpdate.
//
// An update may advance the revision without any events, so the gateway can know more than it has told the client:
//
//	step                          completeUpTo   lastSentRevision
//	event at revision 10          10             10
//	update to 15 without events   15             10
//	progress notification at 15   15             15
//
// A client that reconnects resumes after the last revision that it was sent. So a progress notification must never exceed
// completeUpTo, or the client would skip events. One that is due at a later revision waits in progressDueRevision.

// Bounds of the events that are buffered for a slow client. If a watch exceeds its share, it drops its buffer and reads
// the events from history later.
const (
	maxStreamBufferBytes = 32 << 20  // shared by the watches of a stream
	minWatchBufferBytes  = 256 << 10 // minimum share of one watch
)

// watchBytes is the cost of a watch in the gateway and its client, without the keys. The client port charges its own part.
const watchBytes = 2 << 10

// watch is a single etcd watch on a key or range. It belongs to a watchStream.
type watch struct {
	stream           *watchStream
	id               int64
	wantsPrev        bool
	wantsProgress    bool
	acceptsFragments bool
	queued           bool // see readyQueue
	filter           filter
	paused           atomic.Bool // the source stays closed until resume is called
	from, to         string      // stored keys
	startRevision    uint64      // older events are not sent
	maxBufferBytes   int         // bytes of buffered events
	progressRequest  client.ProgressRequester

	// Once the watch has started, only the delivery uses these fields.
	source      *client.PolledWatch // nil until opened, and after a failure
	reservation memory.Reservation
	retryDelay  time.Duration // the last backoff; 0 after an update
	waitCount   int           // waits for memory since the last events
	established bool          // the watch has had an update, or was resumed

	// The following fields are guarded by stream.mu.

	// completeUpTo is the revision up to which the client has received all events.
	completeUpTo uint64
	// lastSentRevision is the revision of the last event or progress notification. Clients resume after it.
	lastSentRevision uint64
	// progressDueRevision, if nonzero, triggers a progress notification when completeUpTo reaches it.
	progressDueRevision uint64
	// reportsProgressAlone is set if that notification is for this watch rather than for the whole stream.
	reportsProgressAlone bool
	// idleSinceProgress is set if no event was sent since the last periodic progress tick.
	idleSinceProgress bool
}

// filter specifies the event types that a watch omits.
type filter struct{ excludesPuts, excludesDeletes bool }

func filterOf(types []etcdpb.WatchCreateRequest_FilterType) (f filter) {
	for _, t := range types {
		switch t {
		case etcdpb.WatchCreateRequest_NOPUT:
			f.excludesPuts = true
		case etcdpb.WatchCreateRequest_NODELETE:
			f.excludesDeletes = true
		}
	}
	return f
}

// checkAccess checks that the caller may read all keys of the watch. It returns the present and the compacted revision
// of the keyspace. Without a leader it waits, as the watch would for events.
func (w *watch) checkAccess(ctx context.Context, needsCompacted bool) (current, compacted uint64, err error) {
	for {
		var info client.RangeInfo
		err = nil // the loop does not set err if the range has no keys
		keys := w.stream.client.Range(ctx,
			client.From(w.from), client.To(w.to), client.Limit(1), client.KeysOnly(), client.Info(&info))
		for _, err = range keys {
			if err != nil {
				break
			}
		}

		if err == nil && needsCompacted {
			var revisions keyspaceRevisions
			revisions, err = w.stream.keyspaceRevisions(ctx, w.stream.client)
			compacted = revisions.compactedRevision
		}
		if ctx.Err() != nil || !isTemporary(err) {
			return info.Revision, compacted, err
		}
	}
}

// isTemporary reports whether a read failed, after client.Config.Timeout, because there was no leader or too much load.
func isTemporary(err error) bool {
	err = toEtcdError(err)
	if errors.Is(err, errStopped) {
		return false
	}
	return errors.Is(err, errTooManyRequests) || status.Code(err) == codes.Unavailable
}

// openSource starts to read events at a revision.
func (w *watch) openSource(ctx context.Context, from uint64) (err error) {
	s := w.stream
	opts := []client.WatchOption{
		client.From(w.from),
		client.To(w.to),
		client.FromRevision(from),
		client.Buffer(w.maxBufferBytes),
		s.backlog.Quota(),
		client.WithProgressRequester(&w.progressRequest),
	}
	switch {
	case w.filter.excludesPuts && !w.filter.excludesDeletes:
		opts = append(opts, client.DeletesOnly())
	case w.filter.excludesDeletes:
		opts = append(opts, client.PutsOnly())
	}
	if w.wantsPrev {
		opts = append(opts, client.WithPrev())
	}

	w.source, err = s.client.Internal().PollWatch(ctx, w.schedule, opts...)
	return err
}

// closeSource stops reading events, and drops those that were not sent.
func (w *watch) closeSource() {
	if w.source != nil {
		w.source.Close()
		w.source = nil
	}
}

// sendUpdate sends the events of an update, and the watch's progress if that is due.
func (w *watch) sendUpdate(events []*etcdpb.Event, revision uint64) error {
	s := w.stream
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.watches[w.id] != w {
		return context.Canceled
	}
	// Clients would mistake a message without events for a progress notification.
	if len(events) == 0 {
		return w.advanceLocked(revision)
	}

	w.lastSentRevision = uint64(events[len(events)-1].Kv.ModRevision)
	w.idleSinceProgress = false
	s.maxSentRevision = max(s.maxSentRevision, w.lastSentRevision)
	resp := &etcdpb.WatchResponse{Header: s.header(w.lastSentRevision), WatchId: w.id, Events: events}
	if err := s.sendEvents(resp, w.acceptsFragments); err != nil {
		return err
	}
	return w.advanceLocked(revision)
}

// advance records that the client has received all events up to a revision.
func (w *watch) advance(revision uint64) error {
	w.stream.mu.Lock()
	defer w.stream.mu.Unlock()
	return w.advanceLocked(revision)
}

// advanceLocked is like advance, for callers that hold the stream's mu.
func (w *watch) advanceLocked(revision uint64) error {
	w.completeUpTo = max(w.completeUpTo, revision)
	switch {
	case w.progressDueRevision == 0 || w.completeUpTo < w.progressDueRevision:
		return nil
	case w.reportsProgressAlone:
		return w.sendProgress()
	}
	notify.Wake(w.stream.watchAdvanced)
	return nil
}

// toEtcdEvents converts changes to etcd events, omitting those that the watch filters out.
func (w *watch) toEtcdEvents(ctx context.Context, changes []*client.Event, charge func(bytes int) error) ([]*etcdpb.Event, error) {
	excludesAll := w.filter.excludesPuts && w.filter.excludesDeletes
	if len(changes) == 0 || excludesAll {
		return nil, nil
	}

	s := w.stream
	var prevVersions map[replacedVersion]client.KeyValue
	if w.wantsPrev {
		var err error
		prevVersions, err = w.readMissingPrev(ctx, changes, charge)
		if err != nil {
			return nil, err
		}
	}

	events := make([]*etcdpb.Event, 0, len(changes))
	kvs := make([]*etcdpb.KeyValue, 0, 2*len(changes))
	// Allocate all messages together.
	slab := make([]struct {
		event etcdpb.Event
		kv    etcdpb.KeyValue
	}, len(changes))
	for i, e := range changes {
		if e.KV.ModRevision < w.startRevision {
			continue
		}

		event := &slab[i].event
		event.Kv = s.keyspace.fillKeyValue(&slab[i].kv, &e.KV)
		event.PrevKv = s.keyspace.toEtcdKeyValue(e.Prev)
		if e.Deleted {
			event.Type = etcdpb.Event_DELETE
		}
		if kv, ok := prevVersions[prevVersionOf(e)]; ok {
			event.PrevKv = s.keyspace.toEtcdKeyValue(&kv)
		}
		events = append(events, event)
		kvs = append(kvs, event.Kv, event.PrevKv)
	}

	return events, s.setClientLeaseIDs(ctx, s.client, kvs...)
}

// sendEvents sends a message with events. If the client accepts fragments, a long message is split as in etcd. mu is
// held.
func (s *watchStream) sendEvents(resp *etcdpb.WatchResponse, fragment bool) error {
	canSplit := fragment && len(resp.Events) >= 2
	if !canSplit || resp.SizeVT() < MaxRequestBytes {
		return s.send(resp)
	}

	remaining := resp.Events
	base := proto.Size(&etcdpb.WatchResponse{Header: resp.Header, WatchId: resp.WatchId, Fragment: true})
	for len(remaining) > 0 {
		// Take as many events as fit, but at least one.
		n := 0
		size := base
		for n < len(remaining) {
			size += 1 + protowire.SizeBytes(remaining[n].SizeVT()) // one byte for the field's tag
			if n > 0 && size >= MaxRequestBytes {
				break
			}
			n++
		}

		err := s.send(&etcdpb.WatchResponse{
			Header:   resp.Header,
			WatchId:  resp.WatchId,
			Fragment: n < len(remaining),
			Events:   remaining[:n],
		})
		if err != nil {
			return err
		}
		remaining = remaining[n:]
	}
	return nil
}
