package client

import (
	"bytes"
	"cmp"
	"container/heap"
	"context"
	"errors"
	"iter"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Range returns the selected keys in byte order, or in descending order with Reverse. It streams from all shards in
// parallel, using bounded memory. Use RangePage to read a single page.
//
// All keys come from one snapshot, taken between the call and the first result, even across leader changes. With
// Snapshot, it may slightly predate the call. With Stale, each shard has its own snapshot, and a shard whose slots
// move during the range may continue at a later one.
//
// If the context has no deadline, Config.Timeout applies to each page of a shard rather than to the whole range. An
// error ends the iteration. It returns the same errors as Get, except ErrNotFound.
func (c *Client) Range(ctx context.Context, opts ...RangeOption) iter.Seq2[KeyValue, error] {
	o := applyRangeOptions(opts)
	o.onlyReturnedKeys = o.limit > 0 && o.info == nil && o.grouping == nil
	return func(yield func(KeyValue, error) bool) {
		err := c.forEachKey(ctx, &o, func(kv KeyValue) bool { return yield(kv, nil) })
		if err != nil {
			yield(KeyValue{}, &Error{Op: "range", Key: o.errorKey(), Err: c.clusterWideError(ctx, o.span(), err)})
		}
	}
}

func (c *Client) forEachKey(ctx context.Context, o *rangeOptions, yield func(KeyValue) bool) error {
	if err := o.checkForRange(); err != nil {
		return err
	}

	s, err := c.scan(ctx, o, nil /* revisions */)
	if err != nil {
		return err
	}
	defer s.close()

	for s.returnedKeys < o.limit || o.limit == 0 {
		kv, err := s.next()
		if err != nil {
			return err
		}
		if kv == nil {
			break
		}
		if !yield(newRangeKeyValue(kv, o.noCopy)) {
			if o.info != nil {
				o.info.Revision = s.info.Revision
			}
			return nil
		}
	}

	if o.info == nil {
		return nil
	}
	more, err := s.hasMoreKeys()
	*o.info = s.info
	o.info.More = more
	return err
}

func applyRangeOptions(opts []RangeOption) rangeOptions {
	var o rangeOptions
	for _, opt := range opts {
		opt.applyRange(&o)
	}
	o.preferReplica = o.AtRevision != 0 || o.pageToken != ""
	return o
}

// errorKey returns the first key or the prefix of the range, for errors.
func (o *rangeOptions) errorKey() string {
	if o.from > o.prefix {
		return o.from
	}
	return o.prefix
}

// scan reads a range from all shards, and merges their keys. Only one goroutine may use it.
//
// Keys are hashed to slots, and slots are assigned to shards, so every shard may have keys of a range. The scan has one
// pipeline per slotGroup, which is initially one per shard:
//
//	shard 1 -> fetch -> shardSource [a d e] \
//	                                          byNextKey (heap) -> next: a b c d e f
//	shard 2 -> fetch -> shardSource [b c f] /
//
// Without Stale or revisionPerShard, all fetches read at one revision. It is the caller's, the latest one of the only shard, or
// the one that beginAtOneRevision finds. If slots move to another shard meanwhile, the scan recovers in one of two ways:
//
//   - followSlots replaces only the rejected source, with one for each owner of its slots. They resume at its position.
//   - If that is not possible, restart discards all sources, and begins again with a newer map after the last returned key.
//
// Once a key has been returned, both keep the revision, so the caller still sees a single snapshot.
type scan struct {
	client     *Client
	ctx        context.Context //nolint:containedctx // the caller's context
	memory     *grant.Scope    // the keys that have arrived, and that next has not returned yet
	opts       rangeOptions    // options for the rest of the range
	span       span            // the rest of the range
	revisions  map[uint32]uint64
	limit      int            // key limit for the whole range
	retry      *cluster.Retry // paces restarts after slots have moved
	began      time.Time
	restarted  bool
	contended  bool // batched reads have failed with errContended
	neededSpan span // the part of span that the last batched attempt had to validate

	fetchCtx         context.Context    //nolint:containedctx // shared by the running fetches
	cancel           context.CancelFunc // cancels fetches; nil if none are running
	detachFromClient func() bool        // stops the cancellation by the client's context
	fetches          sync.WaitGroup

	sources    []*shardSource
	byNextKey  sourceHeap   // sources with a next key, the smallest first
	lastSource *shardSource // source of the last returned key; not yet advanced past it
	loaded     int          // sources[:loaded] are exhausted or in byNextKey

	lastKey      []byte // last returned key, or nil
	groupEnd     []byte // end of its group, if the range has a grouping
	returnedKeys int
	info         RangeInfo

	finishTrace func(error)
	err         error // why the scan has failed, for the Trace
}

// shardSource supplies a scan with the keys of one slot group.
type shardSource struct {
	group     slotGroup
	fetch     *fetch
	kvs       []*kvdpb.KeyValue // the rest of the current page; the first one is the next key
	revision  uint64
	responded bool
	more      bool
	replaced  bool   // superseded by sources for the parts of its group
	count     uint64 // keys that the shard has counted, if countOnly is set
}

// scan starts reading a range. revisions maps each shard to its read revision. If it is empty, all shards are read at
// o.AtRevision, or from one current snapshot if that is 0.
func (c *Client) scan(ctx context.Context, o *rangeOptions, revisions map[uint32]uint64) (*scan, error) {
	if o.limit < 0 {
		return nil, &explainedError{Kind: ErrInvalid, Message: "negative limit"}
	}
	if err := cmp.Or(o.check(), c.checkRevision(o.AtRevision)); err != nil {
		return nil, err
	}
	for _, rev := range revisions {
		if err := c.checkRevision(rev); err != nil {
			return nil, err
		}
	}

	sp := o.span()
	if err := checkSpan(sp); err != nil {
		return nil, err
	}
	return c.scanSpan(ctx, o, sp, revisions)
}

// scanSpan is scan for a span that is already checked.
func (c *Client) scanSpan(ctx context.Context, o *rangeOptions, sp span, revisions map[uint32]uint64) (*scan, error) {
	if c.cluster.Closing() {
		return nil, ErrClosed
	}

	op := "range"
	if o.countOnly {
		op = "count"
	}
	ctx, finishTrace := c.cluster.StartTrace(ctx, op, sp.oneSlot)

	ctx, memory := grant.NewScope(ctx)
	s := &scan{
		client:      c,
		ctx:         ctx,
		memory:      memory,
		opts:        *o,
		span:        sp,
		revisions:   revisions,
		limit:       o.limit,
		began:       time.Now(),
		byNextKey:   sourceHeap{reverse: o.reverse},
		finishTrace: finishTrace,
	}
	s.retry = c.cluster.NewRetry(ctx)

	err := s.begin()
	if cluster.IsErrSlotsMoved(err) {
		err = s.restart(err)
	}
	if err != nil {
		finishTrace(err)
		return nil, err
	}
	return s, nil
}

// begin starts to read the rest of the range.
func (s *scan) begin() error {
	if s.span.empty() {
		return nil
	}
	groups, err := s.client.groupsFor(s.ctx, s.retry, s.span)
	if err != nil {
		return err
	}

	o := &s.opts
	// After a restart, the slots of what the map shows as the only shard may be spread over several.
	oneShard := len(groups) == 1 && (s.span.oneSlot || !s.restarted) && !o.recentRevision
	hasRevision := s.lastKey != nil || o.AtRevision != 0 || len(s.revisions) > 0
	if !hasRevision && !o.Stale && !o.revisionPerShard && !oneShard {
		return s.beginAtOneRevision(groups)
	}

	anyReplica := o.Stale || (o.preferReplica && s.client.cluster.PrefersReplica())
	batchable := !anyReplica && !o.countOnly && !s.restarted
	if batchable && s.client.cluster.BatchesReads() {
		if err := s.beginBatchedAt(groups, s.readRevision); !cluster.NeedsUnbatchedRead(err) {
			return err
		}
	}
	return s.startFetches(groups, s.readRevision)
}

// beginAtOneRevision starts to read all groups at one recent revision. It tries batched reads first (batchedread.go). They
// can neither follow moved slots nor latch contended keys, so the fallback is readAtOneRevision.
func (s *scan) beginAtOneRevision(groups []slotGroup) error {
	c := s.client
	s.neededSpan = s.span
	if !s.restarted && c.cluster.BatchesReads() {
		var err error
		if seen := c.cluster.Revision(); s.opts.snapshot && seen > 1 {
			err = s.beginBatchedAt(groups, func(slotGroup) uint64 { return seen })
		} else {
			err = s.beginValidated(groups)
		}
		s.contended = errors.Is(err, errContended)
		needsFallback := s.contended || cluster.NeedsUnbatchedRead(err) || errors.Is(err, ErrCompacted)
		if !needsFallback {
			return err
		}
	}

	return c.readAtOneRevision(s.ctx, s.retry.Deadline, multiShardRead{
		readAt: func(rev uint64, set *readSet) error {
			if err := s.startFetches(set.groups, func(slotGroup) uint64 { return rev }); err != nil {
				return err
			}
			groups, kvs, err := s.awaitResponses()
			if err != nil {
				s.stopFetches()
				return err
			}
			set.groups = groups
			set.span = s.spanOfLimit(kvs)
			return nil
		},
		endRead:     s.stopFetches,
		readSet:     readSet{groups: groups, span: s.neededSpan},
		wholeSpan:   s.span,
		skipConfirm: s.opts.snapshot,
		contended:   s.contended,
		began:       s.began,
	})
}

// readRevision returns the revision at which to read a group, or 0 for the latest. Only a stale range has per-shard
// revisions. Slots that arrived after a shard's revision may hold newer keys, so a group that may contain such slots is
// read at the highest revision.
func (s *scan) readRevision(g slotGroup) uint64 {
	if s.lastKey != nil {
		return s.info.Revision
	}

	// The last pages of a range may lie in a single slot. They must use the same revision as the pages that read its whole shard.
	if t := s.client.cluster.RoutingTable(); s.span.oneSlot && t != nil {
		if owner := t.Owner(s.span.slot); owner != nil && owner.ID == g.shard.ID {
			g = slotGroup{shard: owner, table: t}
		}
	}

	wholeShard := g.table != nil && g.slots == nil
	rev, ok := s.revisions[g.shard.ID]
	sameLayout := ok && wholeShard && rev >= g.shard.LayoutRevision
	if sameLayout && !g.table.IsMoveSource(g.shard) {
		return rev
	}

	newest := s.opts.AtRevision
	for _, rev := range s.revisions {
		newest = max(newest, rev)
	}
	return newest
}

// open registers the scan as a running operation of the client, and creates the context for its fetches. stopFetches undoes it.
func (s *scan) open() error {
	c := s.client
	if err := c.cluster.BeginOperation(s.ctx); err != nil {
		return err
	}

	if s.lastKey == nil {
		s.info = RangeInfo{}
	}
	s.fetchCtx, s.cancel = context.WithCancel(s.ctx)
	s.detachFromClient = context.AfterFunc(c.cluster.Context(), s.cancel)
	return nil
}

// startFetches opens the scan, and starts a fetch for each group at the revision returned by revisionOf (0 for the latest).
func (s *scan) startFetches(groups []slotGroup, revisionOf func(slotGroup) uint64) error {
	if err := s.open(); err != nil {
		return err
	}

	shares := len(groups)
	if s.contended && s.opts.onlyReturnedKeys { // spanOfLimit needs enough keys, and one shard may have all of them
		shares = 1
	}
	for _, g := range groups {
		s.addSource(s.client.newFetch(g, &s.opts, s.span, revisionOf(g), shares))
	}
	return nil
}

// addSource starts a fetch, and adds its source.
func (s *scan) addSource(f *fetch) {
	s.sources = append(s.sources, &shardSource{group: f.group, fetch: f, revision: f.revision})
	ctx := s.fetchCtx
	s.fetches.Go(func() { f.run(ctx) })
}

// followSlots replaces a source whose fetch has failed because slots have moved. It returns the error of the fetch if the
// scan cannot continue, or has to restart.
func (s *scan) followSlots(src *shardSource) error {
	f := src.fetch
	switch {
	case !cluster.IsErrSlotsMoved(f.err):
		return f.err
	case f.revision == 0 && !s.opts.Stale: // each of the new sources would choose its own revision
		return f.err
	case s.opts.countOnly && src.responded && time.Since(s.began) > maxServerCountTime:
		return f.err
	}

	if src.responded {
		src.group.unownedSince = time.Time{}
	}
	groups := s.client.splitGroup(src.group, f.rejection)
	if len(groups) == 0 {
		return f.err
	}

	src.replaced = true
	src.count = 0
	for _, g := range groups {
		next := f.continueWith(g)
		// An idle shard's revision may be compacted on the new owner of its slots.
		if (s.opts.Stale || s.opts.revisionPerShard) && next.revision != 0 {
			next.revision = max(next.revision, s.readRevision(g))
		}
		s.addSource(next)
	}
	return nil
}

// close ends the scan, and reports its Trace.
func (s *scan) close() {
	s.stopFetches()
	s.finishTrace(s.err)
}

// stopFetches cancels all fetches and waits for their goroutines to exit.
func (s *scan) stopFetches() {
	defer s.memory.DropAll()
	if s.cancel == nil {
		return
	}
	s.cancel()
	s.fetches.Wait()
	s.detachFromClient()
	s.client.cluster.EndOperation()

	s.cancel = nil
	s.sources = nil
	s.byNextKey.list = nil
	s.lastSource = nil
	s.loaded = 0
}

// restart continues with a newer map, after the last key that was returned.
func (s *scan) restart(moved error) error {
	s.restarted = true
	for {
		s.stopFetches()
		if err := s.retry.Restart(moved); err != nil {
			return err
		}

		s.skipReturnedKeys()
		if s.opts.countOnly && time.Since(s.began) > maxServerCountTime {
			s.opts.countOnly = false
			s.opts.keysOnly = true
		}
		s.opts.skipPreferred = s.opts.Stale // the preferred replica may not have applied the move of the slots yet

		err := s.begin()
		if !cluster.IsErrSlotsMoved(err) {
			return err
		}
		moved = err
	}
}

// skipReturnedKeys narrows the limit and the span to the keys that have not been returned yet.
func (s *scan) skipReturnedKeys() {
	if s.limit > 0 {
		s.opts.limit = max(s.limit-s.returnedKeys, 1) // 1 to find out whether there are more keys
	}
	if s.lastKey == nil {
		return
	}

	if s.opts.reverse {
		s.span.end = s.lastKey
	} else {
		s.span.start = s.opts.grouping.After(s.lastKey)
	}
}

// next returns the next key, or nil at the end. A caller that keeps the key has to charge it.
func (s *scan) next() (*kvdpb.KeyValue, error) {
	for {
		if err := s.awaitNextKeys(); err != nil {
			return nil, err
		}
		if len(s.byNextKey.list) == 0 {
			return nil, nil
		}

		s.lastSource = s.byNextKey.list[0]
		kv := s.lastSource.kvs[0]
		s.memory.Drop(kv.MemoryBytes())
		if bytes.Compare(kv.Key, s.groupEnd) < 0 {
			continue
		}
		if s.opts.grouping != nil {
			s.groupEnd = s.opts.grouping.After(kv.Key)
		}
		s.lastKey = kv.Key
		s.returnedKeys++
		s.retry.RecordProgress()
		return kv, nil
	}
}

// awaitNextKeys waits until every source has its next key or is exhausted.
func (s *scan) awaitNextKeys() (failure error) {
	defer func() { s.err = failure }()
	for {
		err := s.loadNextKeys()
		if !cluster.IsErrSlotsMoved(err) {
			return err
		}
		if err := s.restart(err); err != nil {
			return err
		}
	}
}

// loadNextKeys is awaitNextKeys, but fails if slots have moved.
func (s *scan) loadNextKeys() error {
	if src := s.lastSource; src != nil {
		s.lastSource = nil
		src.kvs[0] = nil
		src.kvs = src.kvs[1:]
		if err := s.fillSource(src); err != nil {
			return err
		}
		if len(src.kvs) > 0 {
			heap.Fix(&s.byNextKey, 0)
		} else {
			heap.Pop(&s.byNextKey)
		}
	}

	for ; s.loaded < len(s.sources); s.loaded++ { // followSlots may add sources meanwhile
		src := s.sources[s.loaded]
		if err := s.fillSource(src); err != nil {
			return err
		}
		if len(src.kvs) > 0 {
			heap.Push(&s.byNextKey, src)
		}
	}
	return nil
}

// awaitResponses waits until each source has sent a page, and returns their groups and keys.
func (s *scan) awaitResponses() (groups []slotGroup, kvs []*kvdpb.KeyValue, err error) {
	for i := 0; i < len(s.sources); i++ { //nolint:intrange // followSlots may add sources meanwhile
		src := s.sources[i]
		g := src.group
		if _, err := s.nextPage(src); err != nil {
			return nil, nil, err
		}
		if !src.replaced {
			kvs = append(kvs, src.kvs...)
			g.unownedSince = time.Time{}
			groups = append(groups, g)
		}
	}
	return groups, kvs, nil
}

// fillSource waits until the source has a key or is exhausted.
func (s *scan) fillSource(src *shardSource) error {
	for len(src.kvs) == 0 && !src.replaced {
		if more, err := s.nextPage(src); !more {
			return err
		}
	}
	return nil
}

// nextPage gets the next page of the source. It returns false at the end and after an error.
func (s *scan) nextPage(src *shardSource) (bool, error) {
	src.fetch.requestPage()
	p, ok := <-src.fetch.pages
	if !ok {
		return false, s.followSlots(src)
	}

	src.responded = true
	src.kvs = p.kvs
	src.revision = p.revision
	src.more = src.more || p.more
	src.count = p.count // a repeated request counts all keys again, so do not add
	s.info.Revision = max(s.info.Revision, p.revision)
	s.info.Staleness = max(s.info.Staleness, p.staleness)
	return true, nil
}

// hasMoreKeys reports whether there are keys after those that next has returned.
func (s *scan) hasMoreKeys() (bool, error) {
	if src := s.lastSource; src != nil && (len(src.kvs) > 1 || len(s.byNextKey.list) > 1) {
		return true, nil // known without waiting for the next page of the last key's shard
	}
	if err := s.awaitNextKeys(); err != nil {
		return false, err
	}
	if len(s.byNextKey.list) > 0 {
		return true, nil
	}
	for _, src := range s.sources {
		if src.more {
			return true, nil
		}
	}
	return false, nil
}
