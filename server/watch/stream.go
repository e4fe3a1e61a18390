package watch

import (
	"context"
	"errors"
	"sync"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// maxStreamWatches bounds the number of watches on one stream.
const maxStreamWatches = 100_000

const (
	// watchBytes is the memory of a watch without its keys: the request that created it, and its entries in the indexes.
	watchBytes = 640
	// feedBytes is the memory of a feed without watches, mostly the stack of its goroutine.
	feedBytes = 12 << 10
)

// Account identifies where the memory of a stream is charged.
type Account struct {
	Watches *memory.Consumer // has class memory.State
	Events  *memory.Consumer
	User    string
	Conn    *memory.Conn
}

// Stream holds the watches of one client, with one feed per watched shard. For a slow client, the node buffers only the
// message being sent: the feeds block, and later resume reading the store where they stopped.
type Stream struct {
	dispatchers *Dispatchers
	send        func(context.Context, *kvdpb.WatchResponse) error
	account     Account

	mu         sync.Mutex // guards the fields below
	feeds      map[uint32]*feed
	watchCount int // total across all feeds
}

// NewStream returns a stream without watches. send sends a message to the client. It blocks while the client does not read,
// until its context ends, and may be called by several goroutines.
func (ds *Dispatchers) NewStream(send func(context.Context, *kvdpb.WatchResponse) error, account Account) *Stream {
	return &Stream{
		dispatchers: ds,
		send:        send,
		account:     account,
		feeds:       make(map[uint32]*feed),
	}
}

// CreateWatch starts a watch. The caller must have checked that the client may read its range. h carries the shard layout
// that the client expects. ctx is the stream's context, and bounds the lifetime of the watch.
func (s *Stream) CreateWatch(ctx context.Context, shard Shard, h *kvdpb.Header, create *kvdpb.WatchCreate) error {
	return s.CreateFilteredWatch(ctx, shard, h, create, nil /* filter */)
}

// CreateFilteredWatch is CreateWatch for only the keys that a filter accepts. That must be safe for concurrent use, and not block.
func (s *Stream) CreateFilteredWatch(
	ctx context.Context, shard Shard, h *kvdpb.Header, create *kvdpb.WatchCreate, filter func(key []byte) bool,
) error {
	for {
		ending, err := s.addToFeed(ctx, shard, h, create, filter)
		if ending == nil {
			return err
		}
		select {
		case <-ending: // a new feed can start now
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// addToFeed adds a watch to the shard's feed. If that feed is ending, it returns a channel that is closed at the end, and
// the caller tries again then.
func (s *Stream) addToFeed(
	ctx context.Context, shard Shard, h *kvdpb.Header, create *kvdpb.WatchCreate, filter func(key []byte) bool,
) (ending <-chan struct{}, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.watchCount >= maxStreamWatches {
		return nil, ErrTooManyWatches
	}

	f, started := s.feeds[shard.ID()]
	layout := shard.Store().LayoutRevision()
	// Check the layout before using the feed, which ends when the layout changes.
	if err := shard.CheckLayout(h, create); err != nil {
		return nil, err
	}
	if started && f.layoutRevision != layout {
		return f.endSent, nil
	}

	// Reserve memory first: once a feed is created it has to run, or its dispatcher never exits.
	reservation := s.account.Watches.For(s.account.User)
	if !reservation.TryResize(watchBytes + 2*(len(create.Start)+len(create.End))) {
		return nil, memory.ErrOverloaded
	}
	if !started {
		f = newFeed(s, shard, layout)
	}

	_, singleSlot := slot.OfKeyOrRange(create.Start, create.End)
	err = f.inbox.add(&watch{
		id:            create.Watch,
		start:         create.Start,
		end:           create.End,
		afterRevision: create.After,
		seenChange:    create.SeenChange,
		wantsPuts:     !create.NoPuts,
		wantsDeletes:  !create.NoDeletes,
		skipsReserved: create.Scope == kvdpb.Scope_SCOPE_USER_KEYS,
		filter:        filter,
		withPrev:      create.Prev,
		spansShards:   !singleSlot,
		feed:          f,
		reservation:   reservation,
	})
	if err != nil {
		reservation.Release()
		if errors.Is(err, errFeedEnded) {
			return f.endSent, nil
		}
		return nil, err
	}

	if !started {
		s.feeds[shard.ID()] = f
		s.dispatchers.goroutines.Go(func() {
			overhead := s.account.Watches.For(s.account.User)
			overhead.ForceResize(feedBytes)
			defer overhead.Release()
			f.run(ctx)
		})
	}

	s.watchCount++
	s.dispatchers.metrics.watches.Inc()
	return nil, nil
}

// CancelWatch cancels a watch on a shard. It does nothing if the watch does not exist.
func (s *Stream) CancelWatch(shard uint32, id uint64) {
	f := s.feedOf(shard)
	if f == nil {
		return
	}
	if existed := f.inbox.cancel(id); existed {
		s.countEnded(1)
	}
}

// RequestProgress makes the stream report once its watches of a shard are complete up to a revision.
func (s *Stream) RequestProgress(shard uint32, a *kvdpb.WatchAdvance) {
	if f := s.feedOf(shard); f != nil { // otherwise the feed has ended, and has reported that
		f.requestProgress(progressRequest{
			id:        a.Id,
			revision:  a.Revision,
			upToNow:   a.Revision == 0,
			allShards: a.All && a.Revision != 0,
		})
	}
}

// Reauthorize ends the watches of ranges for which mayRead returns an error.
func (s *Stream) Reauthorize(mayRead func(start, end []byte) error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, f := range s.feeds {
		f.inbox.reauthorize(mayRead)
	}
}

// countEnded subtracts n watches that have ended.
func (s *Stream) countEnded(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.watchCount -= n
	s.dispatchers.metrics.watches.Sub(float64(n))
}

// feedOf returns the feed of a shard, or nil.
func (s *Stream) feedOf(id uint32) *feed {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.feeds[id]
}

// removeFeed removes the feed of a shard, whose end was reported to the client.
func (s *Stream) removeFeed(id uint32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.feeds, id)
}

// completeShards returns the shards whose changes up to a revision have been sent, and whether these are all shards of the
// stream. The shard of from counts as complete. The caller must call from.finishReports.
func (s *Stream) completeShards(from *sender, revision uint64) (shards []uint32, allComplete bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	shards = make([]uint32, 0, len(s.feeds))
	allComplete = true
	for id, other := range s.feeds {
		if other == from.feed {
			shards = append(shards, id)
			continue
		}
		if begun := other.tryBeginReport(revision); !begun {
			allComplete = false
			continue
		}
		shards = append(shards, id)
		from.reportedFeeds = append(from.reportedFeeds, other)
	}
	return shards, allComplete
}
