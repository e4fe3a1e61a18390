package watch

import (
	"context"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/store"
)

// Shard is a shard with a replica on this node, as its watches need it. shard.Replica implements the methods of the first
// group.
type Shard interface {
	ID() uint32
	Store() *store.Store
	// AwaitLeadership returns nil once this node leads the shard. The channel is closed when the leadership may have ended.
	AwaitLeadership(ctx context.Context) (ended <-chan struct{}, err error)
	// Linearize returns nil once the store has every write that was acknowledged before the call.
	Linearize(ctx context.Context) error
	// CloseRevision closes the shard up to rev, or up to the present if rev is 0, and returns the closed revision.
	CloseRevision(ctx context.Context, rev uint64, accesses []conflict.Access) (uint64, error)
	// CompleteRevision returns up to which revision the store has everything that was or will be written, but at most limit.
	// If a prepared transaction makes the result lower, the channel is closed when that may have changed.
	CompleteRevision(limit uint64) (rev uint64, more <-chan struct{})
	// Unresolved returns the prepared transactions. The channel is closed when one of them is resolved.
	Unresolved() (intents []fsm.IntentInfo, resolved <-chan struct{})
	// AwaitIntents waits for the prepared transactions that conflict with accesses, up to a revision (0: any). It returns
	// latch.ErrLocked if that takes too long.
	AwaitIntents(ctx context.Context, accesses []conflict.Access, upTo uint64) error
	// HasConflict reports whether AwaitIntents would have to wait.
	HasConflict(upTo uint64, accesses ...conflict.Access) bool

	// AdvanceClock advances the node's clock to a revision that a client has. It fails if the revision is too far ahead.
	AdvanceClock(rev uint64) error
	// CheckLayout returns an error unless the shard has all keys of a watch that the client expects it to have.
	CheckLayout(h *kvdpb.Header, create *kvdpb.WatchCreate) error
	// LayoutChangedError returns the error for watches that began when the shard had a layout that it no longer has.
	LayoutChangedError(layout uint64) error
	// Header returns the header of a message about the shard.
	Header() *kvdpb.ResponseHeader
	// APIError returns an error in the form in which clients get it.
	APIError(err error) *kvdpb.Error
}

// Dispatchers has the dispatchers of a node, one for each shard that is watched.
type Dispatchers struct {
	// ProbePeers calls QuietShards on the other nodes. It is optional, and must be set before the first stream.
	ProbePeers func(context.Context, *kvdpb.QuietRange) []*kvdpb.QuietShard

	metrics         *Metrics
	closedRevisions closedRevisionTracker
	goroutines      sync.WaitGroup // goroutines of dispatchers, feeds and the tracker
	readSlots       chan struct{}  // has an element for each page that is being read

	mu      sync.Mutex // guards byShard
	byShard map[uint32]*dispatcher
}

// Metrics are a node's instruments for watches.
type Metrics struct {
	watches prometheus.Gauge
	events  prometheus.Counter
}

// NewMetrics registers the instruments.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	m := &Metrics{
		watches: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "kvd_watches", Help: "Open watches on shards that this node leads.",
		}),
		events: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "kvd_watch_events_total", Help: "Watch events sent to clients. An event counts once per stream, however many watches it matches.",
		}),
	}
	reg.MustRegister(m.watches, m.events)
	return m
}

// NewDispatchers returns the dispatchers of a node without watches.
func NewDispatchers(m *Metrics) *Dispatchers {
	ds := &Dispatchers{metrics: m, readSlots: make(chan struct{}, maxConcurrentReads), byShard: make(map[uint32]*dispatcher)}
	ds.closedRevisions.dispatchers = ds
	return ds
}

// Wait waits until all watches have ended, which they do with their streams.
func (ds *Dispatchers) Wait() {
	ds.closedRevisions.mu.Lock()
	ds.closedRevisions.stopped = true
	ds.closedRevisions.mu.Unlock()
	ds.goroutines.Wait()
}

// subscribe adds a feed to the dispatcher of its shard, which it starts if there is none. The feed calls removeFeed at its
// end.
func (ds *Dispatchers) subscribe(f *feed) *dispatcher {
	ds.mu.Lock()
	defer ds.mu.Unlock()

	d := ds.byShard[f.shard.ID()]
	if d == nil || !d.addFeed(f) {
		d = &dispatcher{
			dispatchers:     ds,
			shard:           f.shard,
			layoutRevision:  f.shard.Store().LayoutRevision(),
			wake:            make(chan struct{}, 1),
			closeSemaphore:  make(chan struct{}, 1),
			feeds:           map[*feed]struct{}{f: {}},
			syncedWatches:   newWatchIndex(),
			unsyncedWatches: newWatchIndex(),
		}
		d.cursor, _ = f.shard.CompleteRevision(f.shard.Store().Revision())
		d.readUpTo, d.reportsRequestedUpTo = d.cursor, d.cursor
		ds.byShard[f.shard.ID()] = d

		var ctx context.Context
		ctx, d.cancel = context.WithCancel(context.Background())
		ds.goroutines.Go(func() { d.run(ctx) })
	}
	return d
}

// list returns the dispatchers of all watched shards.
func (ds *Dispatchers) list() []*dispatcher {
	ds.mu.Lock()
	defer ds.mu.Unlock()
	list := make([]*dispatcher, 0, len(ds.byShard))
	for _, d := range ds.byShard {
		list = append(list, d)
	}
	return list
}

// CrossShardRanges returns the range of each watch that spans shards, on the shard that owns a slot.
func (ds *Dispatchers) CrossShardRanges(ownedSlot uint16) (ranges [][2][]byte) {
	for _, d := range ds.list() {
		if !d.shard.Store().OwnsSlot(ownedSlot) {
			continue
		}
		d.mu.Lock()
		for w := range d.syncedWatches.all {
			if w.spansShards {
				ranges = append(ranges, [2][]byte{w.start, w.end})
			}
		}
		d.mu.Unlock()
	}
	return ranges
}

// compactionReportTimeout bounds how long a compaction waits for clients that read slowly.
const compactionReportTimeout = time.Second

// RequestReportsBeforeCompaction makes the feeds of a shard report how far their watches are complete. A client that
// has to resume elsewhere then needs none of the history that the compaction drops.
func (ds *Dispatchers) RequestReportsBeforeCompaction(ctx context.Context, shard uint32) {
	ds.mu.Lock()
	d := ds.byShard[shard]
	ds.mu.Unlock()
	if d == nil {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, compactionReportTimeout)
	defer cancel()
	rev, _ := d.shard.CompleteRevision(d.shard.Store().Revision())
	requested := false
	_ = d.waitUntil(ctx, func() bool {
		if !requested && d.cursor >= rev {
			d.requestReports(rev)
			requested = true
		}
		return requested && d.pendingReports == 0
	})
}
