package grpcapi

import (
	"context"
	"errors"
	"math"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/server/keys"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store"
)

// A Range request reads one shard's part of a range. The client merges the parts.
//
//  1. sendRange notes the shard's layout, the revision at which its set of slots last changed (see layout.go).
//  2. prepareRange chooses the revision. All pages are read at it, so they form a snapshot however slowly the client reads.
//  3. The first page is small and is not throttled, so that short ranges stay fast. Later pages yield to puts and gets: see
//     longReads.
//  4. After reading each page, readPage checks the layout and the caller's permissions again. The check must follow the
//     read, because a page silently lacks the keys of a slot that left just before it was read.

// Range implements kvdpb.KVServer. It keeps one page in memory at a time, and relies on the stream's flow control for
// backpressure.
func (s *kvService) Range(req *kvdpb.RangeRequest, stream kvdpb.KV_RangeServer) error {
	r, err := s.sendRange(req, newTimedRangeStream(stream))
	if err != nil {
		return s.statusError(withOwnedSlots(err, r), r)
	}
	return nil
}

// sendRange prepares the replica for the read, and streams the pages.
func (s *kvService) sendRange(req *kvdpb.RangeRequest, stream kvdpb.KV_RangeServer) (*shard.Replica, error) {
	if err := checkRangeBounds(req.Start, req.End); err != nil {
		return nil, err
	}
	slots, err := parseSlots(req.Slots)
	if err != nil {
		return nil, err
	}
	afterGroup, err := parseGrouping(req.Grouping, req.Reverse || req.CountOnly)
	if err != nil {
		return nil, err
	}

	ctx := stream.Context()
	caller := s.caller(ctx)
	r, err := s.route(caller.RequireScan(req.Start, req.End), req.Header, nil /* key */)
	if err != nil {
		return nil, err
	}

	// Read the layout before choosing the revision: see pager.layoutRevision.
	layout := r.Store().LayoutRevision()
	coversShard := slots != nil && req.Header.GetLayout() == layout && *slots == *ownedSlots(r)
	if coversShard {
		slots = nil // a range of the whole shard needs no filter, and can use cached counts
	}

	skipReserved, err := readSkips(ctx, req.Start, req.End, req.Scope)
	if err != nil {
		return r, err
	}

	prepareCtx, cancel := withRequestTimeout(ctx)
	defer cancel()
	rev, age, err := s.prepareRange(prepareCtx, r, req)
	if err != nil {
		return r, err
	}

	if slots == nil {
		s.allShards.count(r, "range", req.Start, req.End)
	}
	p := &pager{
		kvService:      s,
		ctx:            ctx,
		authorized:     caller,
		replica:        r,
		req:            req,
		stream:         stream,
		header:         s.responseHeaderWithAge(r.ID(), age),
		layoutRevision: layout,
		reservation:    s.memory.Responses.For(memoryUser(ctx)),
		options: store.RangeOptions{
			Start:        req.Start,
			End:          req.End,
			Revision:     rev,
			MaxBytes:     maxFirstPageBytes,
			Slots:        slots,
			Reverse:      req.Reverse && !req.CountOnly,
			KeysOnly:     req.KeysOnly,
			CountOnly:    req.CountOnly,
			SkipReserved: skipReserved,
			Filter:       caller.ScanFilter(req.Start, req.End),
			AfterGroup:   afterGroup,
		},
	}
	defer p.reservation.Release()
	if len(req.End) == 0 {
		p.options.End = nil
	}

	if req.CountOnly {
		return r, p.sendCount()
	}
	return r, p.sendKeys()
}

// parseGrouping returns the store.RangeOptions.AfterGroup of a range.
func parseGrouping(g *kvdpb.Grouping, reverseOrCount bool) (afterGroup func(key []byte) []byte, _ error) {
	switch {
	case g == nil:
		return nil, nil
	case reverseOrCount:
		return nil, apierr.Errorf(kvdpb.Reason_REASON_INVALID, "a range with a grouping cannot be reversed or counted: omit one or the other")
	}
	return g.After, nil
}

// prepareRange prepares the replica for a stale, historical or linearizable read, and returns the revision to read at.
// age is 0 unless the read is stale.
func (s *kvService) prepareRange(
	ctx context.Context, r *shard.Replica, req *kvdpb.RangeRequest,
) (rev uint64, age time.Duration, err error) {
	keys := []conflict.Access{conflict.Range(req.Start, req.End, false /* write */)}
	if req.Stale {
		// Compute the age first: it has to cover a transaction that is resolved in between.
		age, err = staleness(r, req.Revision, keys)
		return staleRevision(r, keys), age, err
	}
	if req.Revision != 0 {
		return req.Revision, 0, s.prepareReadAt(ctx, r, req.Revision, keys)
	}

	began := time.Now()
	if err := prepareRead(ctx, r, keys); err != nil {
		return 0, 0, err
	}
	rev, err = currentRevision(ctx, r, keys, began)
	return rev, 0, err
}

// pager reads a range page by page, all as of one revision.
type pager struct {
	*kvService
	ctx        context.Context //nolint:containedctx // scoped to the stream
	authorized *authz.Caller   // as of the start
	replica    *shard.Replica
	req        *kvdpb.RangeRequest
	stream     kvdpb.KV_RangeServer
	header     *kvdpb.ResponseHeader
	// layoutRevision is the layout that the shard had before the revision was chosen and the page was read. If slots have
	// arrived or left since then, the page may lack their keys, and the revision may be older than their last writes.
	layoutRevision uint64
	options        store.RangeOptions // options for the next page
	count          uint64             // keys that were read or counted
	reservation    memory.Reservation // memory for the page that was read but not yet sent
	sentPageBytes  int                // size of the last page sent, or 0 before the first
	sentBytes      int                // memory of all keys sent; see fitIntoGrant
}

// sendKeys sends each page in a message of its own.
func (p *pager) sendKeys() error {
	var pages fsm.PageReader = firstPageReader{p.service, p.replica.Store()}
	maxKeys := maxFirstPageKeys
	for {
		page, last, err := p.readPage(pages, maxKeys)
		if err != nil {
			return err
		}

		if last || len(page.Versions) > 0 {
			resp := &kvdpb.RangeResponse{
				Header:   p.header,
				Revision: page.Revision,
				Kvs:      keyValues(p.ctx, p.ttlsOf(p.replica), page.Versions),
				More:     last && page.More,
			}
			p.fitIntoGrant(resp, last)
			isDone := last || resp.NeededBytes != 0

			// Send charges the encoded page.
			p.sentPageBytes = p.reservation.Bytes()
			p.reservation.Release()
			if err := p.stream.Send(resp); err != nil || isDone {
				return err
			}
		}

		if maxKeys == maxFirstPageKeys {
			pages = p.longReads.throttle(p.replica.Store())
			maxKeys = math.MaxInt32
		}
		// A single-slot range can continue after other slots have moved. For other ranges, readPage returns an error.
		p.layoutRevision = p.replica.Store().LayoutRevision()
	}
}

// sendCount sends the number of keys. It counts towards maxConcurrentRanges from the first page to the last, because it
// does not wait for the client.
func (p *pager) sendCount() error {
	end, err := p.beginRange(p.ctx)
	if err != nil {
		return err
	}
	defer end()

	// Tell the client immediately that the revision is closed, because counting may take a long time.
	if p.req.Revision != 0 {
		if err := p.checkReadLayout(p.replica, p.req.Header, p.req.Start, p.req.End, p.options.Slots); err != nil {
			return err
		}
		if err := p.stream.Send(&kvdpb.RangeResponse{Header: p.header, Revision: p.req.Revision}); err != nil {
			return err
		}
	}

	var data fsm.PageReader = p.replica.Store()
	if p.req.Limit == 0 && p.options.Slots == nil && p.options.Filter == nil { // the cached counts cover all owned keys
		data = pageCounter{p.replica.Store()}
	}
	pages := data
	maxKeys := maxFirstPageKeys
	for {
		page, last, err := p.readPage(pages, maxKeys)
		if err != nil {
			return err
		}
		if last {
			return p.stream.Send(&kvdpb.RangeResponse{
				Header:   p.header,
				Revision: page.Revision,
				More:     page.More,
				Count:    p.count,
			})
		}

		maxKeys = math.MaxInt32
		pages = p.longReads.throttle(data)
		p.layoutRevision = p.replica.Store().LayoutRevision()
	}
}

// readPage reads a page of at most maxKeys keys. last is true if the client wants no more. It returns an error if slots have
// arrived or left, or if the caller may no longer read the range.
func (p *pager) readPage(pages fsm.PageReader, maxKeys int) (page store.RangePage, last bool, err error) {
	p.options.Limit = maxKeys
	if p.req.Limit > 0 {
		p.options.Limit = int(min(p.req.Limit-p.count, uint64(maxKeys)))
	}

	page, err = p.loadPage(pages)
	if err := p.checkReadLayout(p.replica, p.req.Header, p.req.Start, p.req.End, p.options.Slots); err != nil {
		return page, false, err
	}
	if p.replica.Store().LayoutRevision() != p.layoutRevision {
		return page, false, p.wrongShardError(p.replica)
	}
	revisionUnseen := p.req.Revision == 0 && p.count == 0
	if errors.Is(err, store.ErrCompacted) && revisionUnseen {
		return page, false, errCompactedAtStart
	}
	if err != nil {
		return page, false, err
	}
	if caller := p.caller(p.ctx); caller != p.authorized {
		if err := caller.RequireSameScan(p.authorized, p.req.Start, p.req.End).Err(); err != nil {
			return page, false, err // the permissions have changed since the range began
		}
	}

	p.header.Revision = max(p.header.Revision, page.Revision)
	p.count += uint64(len(page.Versions))
	if p.req.CountOnly {
		p.count += uint64(page.Count)
	}
	p.options = nextPageOptions(p.options, page)
	p.options.MaxBytes = maxRangePageBytes
	limitReached := p.req.Limit > 0 && p.count >= p.req.Limit
	return page, !page.More || limitReached, nil
}

// errCompactedAtStart makes the client retry. It has neither requested nor seen the revision that was compacted.
var errCompactedAtStart = apierr.Errorf(kvdpb.Reason_REASON_UNAVAILABLE, "the shard was compacted as the range began: try again")

// errRangeInterrupted suggests no backoff, because the next request waits for memory.
var errRangeInterrupted = apierr.Errorf(kvdpb.Reason_REASON_OVERLOADED,
	"the node is short of memory: resume the range after its last key")

// loadPage reads the next page, and reserves its memory.
//
// The Go client merges the streams of all shards, and reads none of them while it waits for one. If their unread pages
// filled the budget, that wait would never end. So its streams are interrupted when memory is short. It resumes each one
// when it needs the next page.
func (p *pager) loadPage(pages fsm.PageReader) (store.RangePage, error) {
	if p.sentPageBytes == 0 || authz.MetadataValue(p.ctx, authz.ClientVersionKey) == "" {
		return memory.Load(p.ctx, &p.reservation, func() (store.RangePage, int, error) {
			page, err := pages.Range(p.ctx, p.options)
			return page, pageBytes(page), err
		})
	}

	if !p.reservation.TryReadAhead(p.sentPageBytes) {
		return store.RangePage{}, errRangeInterrupted
	}
	page, err := pages.Range(p.ctx, p.options)
	if !p.reservation.TryReadAhead(pageBytes(page)) {
		return store.RangePage{}, errRangeInterrupted
	}
	return page, err
}

// pageBytes returns the size of a page in a response.
func pageBytes(page store.RangePage) (bytes int) {
	for i := range page.Versions {
		bytes += versionOverheadBytes + len(page.Versions[i].Key) + len(page.Versions[i].Value)
	}
	return bytes
}

// firstPageReader reads the first page of a range. It acquires the range semaphore, but does not yield to small
// operations, because the range may be small itself. It releases the semaphore before the page is sent, because the client
// may be slow.
type firstPageReader struct {
	*service
	data fsm.PageReader
}

// Range implements fsm.PageReader.
func (f firstPageReader) Range(ctx context.Context, o store.RangeOptions) (store.RangePage, error) {
	end, err := f.beginRange(ctx)
	if err != nil {
		return store.RangePage{}, err
	}
	defer end()
	return f.data.Range(ctx, o)
}

// pageCounter counts the keys of each page instead of returning them.
type pageCounter struct{ *store.Store }

// Range implements fsm.PageReader.
func (c pageCounter) Range(ctx context.Context, o store.RangeOptions) (store.RangePage, error) {
	return c.CountPage(ctx, o)
}

// nextPageOptions returns the options for the page that follows page, at the same revision.
func nextPageOptions(o store.RangeOptions, page store.RangePage) store.RangeOptions {
	o.Revision = page.Revision
	if o.Reverse {
		o.End = page.Next
	} else {
		o.Start = page.Next
	}
	return o
}

// keyValues converts the versions of a page, in two allocations.
func keyValues(ctx context.Context, ttls shardTTLs, versions []store.Version) []*kvdpb.KeyValue {
	if len(versions) == 0 {
		return nil
	}
	slab := make([]kvdpb.KeyValue, len(versions))
	kvs := make([]*kvdpb.KeyValue, len(versions))
	for i := range versions {
		kvs[i] = &slab[i]
		keys.FillKeyValue(ctx, ttls, kvs[i], &versions[i])
	}
	return kvs
}
