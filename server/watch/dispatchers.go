package watch

import (
	"context"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/keys"
	"github.com/kvd-io/kvd/store"
)

// Shard is the view of a local replica that watches need. shard.Replica implements the first group of methods.
type Shard interface {
	ID() uint32
	Store() *store.Store
	keys.TTLs
	// AwaitLeadership returns nil once this node leads the shard. The channel is closed when the leadership may have ended.
	AwaitLeadership(ctx context.Context) (ended <-chan struct{}, err error)
	// Linearize returns nil once the store has every write that was acknowledged before the call.
	Linearize(ctx context.Context) error
	// CloseRevision closes the shard up to rev, or up to the present if rev is 0, and returns the closed revision.
	CloseRevision(ctx context.Context, rev uint64, accesses []conflict.Access) (uint64, error)
	// CompleteRevision returns the highest revision, at most limit, up to which the store's contents are final. If a prepared
	// transaction holds the result back, the channel is closed when that may have changed.
	CompleteRevision(limit uint64) (rev uint64, more <-chan struct{})
	// Unresolved returns the prepared transactions. The channel is closed when one of them is resolved.
	Unresolved() (intents []fsm.IntentInfo, resolved <-chan struct{})
	// AwaitIntents waits for the transactions that conflict with accesses and were prepared up to upTo, or at any revision if
	// upTo is 0. It returns latch.ErrLocked on timeout.
	AwaitIntents(ctx context.Context, accesses []conflict.Access, upTo uint64) error
	// HasConflict reports whether AwaitIntents would have to wait.
	HasConflict(upTo uint64, accesses ...conflict.Access) bool
	// HurryIntents makes the shard resolve the prepared transactions as soon as they are decided.
	HurryIntents()

	// AdvanceClock advances the node's clock to a revision that a client has seen. It fails if the revision is too far ahead.
	AdvanceClock(rev uint64) error
	// CheckLayout returns an error unless the shard has all keys of a watch that the client expects it to have.
	CheckLayout(h *kvdpb.Header, create *kvdpb.WatchCreate) error
	// LayoutChangedError returns the error for watches that were created under an outdated layout.
	LayoutChangedError(layout uint64) error
	// Header returns the header of a message about the shard.
	Header() *kvdpb.ResponseHeader
	// APIError converts an error to its wire form.
	APIError(err error) *kvdpb.Error
}

// Dispatchers manages a node's dispatchers, one per watched shard.
type Dispatchers struct {
	// ProbePeers calls QuietShards on the other nodes. It is optional, and must be set before the first stream.
	ProbePeers func(context.Context, *kvdpb.QuietRange) []*kvdpb.QuietShard

	metrics         *Metrics
	closedRevisions closedRevisionTracker
	goroutines      sync.WaitGroup // goroutines of dispatchers, feeds and the tracker
	readSlots       chan struct{}  // semaphore for concurrent page reads

	mu      sync.Mutex // guards byShard
	byShard map[uint32]*dispatcher
}

// Metrics holds a node's watch metrics.
type Metrics struct {
	watches prometheus.Gauge
	events  prometheus.Counter
}

// NewMetrics creates and registers the watch metrics.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	m := &Metrics{
		watches: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "kvd_watches",
			Help: "Open watches on shards that this node leads.",
		}),
		events: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "kvd_watch_events_total",
			Help: "Watch events sent to clients. An event counts once per stream, however many watches it matches.",
		}),
	}
	reg.MustRegister(m.watches, m.events)
	return m
}

// NewDispatchers returns an empty set of dispatchers.
func NewDispatchers(m *Metrics) *Dispatchers {
	ds := &Dispatchers{metrics: m, readSlots: make(chan struct{}, maxConcurrentReads), byShard: make(map[uint32]*dispatcher)}
	ds.closedRevisions.dispatchers = ds
	return ds
}

// Wait blocks until all watch goroutines have exited, which they do when their streams end.
func (ds *Dispatchers) Wait() {
	ds.closedRevisions.mu.Lock()
	ds.closedRevisions.stopped = true
	ds.closedRevisions.mu.Unlock()
	ds.goroutines.Wait()
}

// subscribe adds a feed to the dispatcher of its shard, starting one if necessary. The feed must call removeFeed when it
// exits.
func (ds *Dispatchers) subscribe(f *feed) *dispatcher {
	ds.mu.Lock()
	defer ds.mu.Unlock()

	// A client that does not read can keep the dispatcher of a removed replica alive, which sees no more changes.
	if d := ds.byShard[f.shard.ID()]; d != nil && d.shard.Store() == f.shard.Store() {
		if added := d.addFeed(f); added {
			return d
		}
	}

	d := &dispatcher{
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
	d.readUpTo = d.cursor
	d.reportsRequestedUpTo = d.cursor
	ds.byShard[f.shard.ID()] = d

	var ctx context.Context
	ctx, d.cancel = context.WithCancel(context.Background())
	ds.goroutines.Go(func() { d.run(ctx) })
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
