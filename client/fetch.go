package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// minBatchSize is the smallest number of keys to request from a shard.
const minBatchSize = 16

// fetch reads the part of a range that one shard serves (a slotGroup). It runs on its own goroutine, and sends pages to its
// consumer, the scan that merges all shards. A batch is the keys of one streaming request, and a page is one response of
// that stream. If a stream breaks, a new one resumes after the last delivered key, at the same revision.
//
// Without a limit, one batch covers the whole range. With a limit, it is not known in advance how many of the keys each shard
// has. To keep over-reading low, the first batch is the shard's share, and the size doubles each time the consumer needs
// more. For a limit of 100 on four shards, the fetch of a shard that has all the keys proceeds as follows:
//
//	batchSize  remaining afterwards  truncated
//	26         74                    true: wait until the consumer has used up the batch
//	52         22                    true: wait again
//	22         0                     false: done
type fetch struct {
	client *Client
	group  slotGroup
	opts   *rangeOptions
	start  []byte
	end    []byte
	scope  kvdpb.Scope

	revision      uint64 // read revision; 0 until the first response
	remaining     uint64 // keys that the consumer may still need, if there is a limit
	batchSize     uint64 // keys per request, if there is a limit
	truncated     bool   // the shard has more keys than the latest batch
	preferReplica bool   // try the replica that Config.ReadFrom prefers before the leader

	grant    *grant.Grant
	parallel int              // fetches that share the first grant
	resumeAt *cluster.Replica // the replica whose stream has used up its grant; any other may lack the revision of a stale range

	pagesWanted    atomic.Int64     // number of pages that the consumer has requested
	pagesDelivered int64            // number of pages that the consumer has received
	wake           chan struct{}    // signaled when pagesWanted grows; capacity 1
	pages          chan fetchedPage // capacity 1, to prefetch one page
	err            error            // why the fetch ended early; set before pages is closed
	rejection      *kvdpb.Error     // the node's error at the last attempt; set before pages is closed
}

// newFetch returns the fetch for one group of a range. groups is the number of groups that the range covers.
func (c *Client) newFetch(g slotGroup, o *rangeOptions, sp span, rev uint64, groups int) *fetch {
	limit := uint64(o.limit)
	return &fetch{
		client:        c,
		group:         g,
		opts:          o,
		start:         sp.start,
		end:           sp.end,
		scope:         sp.scope,
		revision:      rev,
		remaining:     limit,
		batchSize:     cmp.Or(o.firstBatch, min(max(limit/uint64(groups)+1, minBatchSize), limit)),
		preferReplica: o.preferReplica && rev != 0 && c.cluster.PrefersReplica(),
		parallel:      groups,
		wake:          make(chan struct{}, 1),
		pages:         make(chan fetchedPage, 1),
	}
}

// continueWith returns a fetch that resumes at f's position, for a subset of its group.
func (f *fetch) continueWith(g slotGroup) *fetch {
	next := f.client.newFetch(g, f.opts, span{start: f.start, end: f.end, scope: f.scope}, f.revision, 1 /* groups */)
	next.remaining = f.remaining
	next.batchSize = f.batchSize
	next.preferReplica = false
	return next
}

// requestPage signals demand for the next page.
func (f *fetch) requestPage() {
	f.pagesWanted.Add(1)
	notify.Wake(f.wake)
}

// fetchedPage is a page of keys from one shard.
type fetchedPage struct {
	kvs       []*kvdpb.KeyValue
	count     uint64
	more      bool
	revision  uint64
	staleness time.Duration
}

// run fetches pages until the end of the range or an error, and then closes f.pages. Cancellation is reported as an error,
// so that a partial range never looks complete.
func (f *fetch) run(ctx context.Context) {
	defer close(f.pages)
	f.grant = grant.New(ctx)
	f.err = f.fetchPages(ctx)
}

// fetchPages requests batch after batch, as the consumer needs them.
func (f *fetch) fetchPages(ctx context.Context) error {
	if err := f.client.awaitGroup(ctx, f.group); err != nil {
		return err
	}
	if f.truncated { // a batched read has delivered the first page
		if err := f.waitForDemand(ctx); err != nil {
			return err
		}
	}

	for {
		if err := f.fetchBatch(ctx); err != nil {
			return err
		}
		if !f.truncated {
			return nil
		}
		if err := f.waitForDemand(ctx); err != nil {
			return err
		}
	}
}

// fetchBatch makes attempts until a stream runs to its end, or an error is final.
func (f *fetch) fetchBatch(ctx context.Context) error {
	defer f.grant.End()
	retry := f.client.cluster.NewRetry(ctx)
	for {
		progress, err := f.attempt(ctx, retry)
		if err == nil {
			return nil
		}
		if errors.Is(err, errGrantUsedUp) {
			// Request more memory only when the consumer has reached the last page.
			if err := f.awaitPagesWanted(ctx, f.pagesDelivered); err != nil {
				return err
			}
			retry = f.client.cluster.NewRetry(ctx)
			continue
		}

		// An attempt that made progress resets the retry state.
		if progress {
			lastErr := retry.LastErr
			retry = f.client.cluster.NewRetry(ctx)
			retry.LastErr = lastErr
		}
		if err := f.backOff(retry, err); err != nil {
			return err
		}
	}
}

// waitForDemand waits until the consumer needs more than the latest batch, and doubles the size of the next one.
func (f *fetch) waitForDemand(ctx context.Context) error {
	if err := f.awaitPagesWanted(ctx, f.pagesDelivered+1); err != nil {
		return err
	}
	f.batchSize = min(2*f.batchSize, f.remaining)
	return nil
}

func (f *fetch) awaitPagesWanted(ctx context.Context, count int64) error {
	for f.pagesWanted.Load() < count {
		select {
		case <-f.wake:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// errGrantUsedUp ends a stream whose further keys need another grant.
var errGrantUsedUp = errors.New("the range has used up its grant")

// attemptError wraps the error of an attempt with the replica that it was sent to.
type attemptError struct {
	replica *cluster.Replica
	err     error
}

func (e *attemptError) Error() string { return e.err.Error() }
func (e *attemptError) Unwrap() error { return e.err }

// backOff waits before the next attempt. It returns an error if the fetch should not be retried.
func (f *fetch) backOff(r *cluster.Retry, err error) error {
	var attemptErr *attemptError
	if !errors.As(err, &attemptErr) {
		return err
	}
	if r.Ctx.Err() != nil {
		return r.TimeoutErrorAt(f.group.shard, attemptErr.replica)
	}

	f.preferReplica = false
	outcome := f.client.cluster.RPCOutcome(attemptErr.err)
	f.rejection = outcome.NodeErr
	if outcome.Decision == cluster.Expired {
		outcome.Decision = cluster.Final
	}
	if f.client.cluster.IsUnseenRevision(f.opts.AtRevision) {
		outcome.FailIfRevisionAhead()
	}
	return r.BackOff(f.group.shard, attemptErr.replica, outcome)
}

// attempt makes one attempt at a replica, and reports whether it has received anything.
func (f *fetch) attempt(ctx context.Context, retry *cluster.Retry) (progress bool, err error) {
	retry.AllowStale = f.allowsStale()
	retry.PreferReplica = f.preferReplica
	// The preferred replica may not have applied a slot move yet.
	retry.SkipPreferred = f.opts.skipPreferred || f.group.slots != nil
	_, rep, err := retry.Route(0 /* slotID */, f.group.shard)
	if err != nil {
		return false, err
	}
	rep = cmp.Or(f.resumeAt, rep)
	f.resumeAt = nil

	f.truncated = false
	req, probing := f.request()
	bound := kvdpb.BoundOf(req)
	req.Header.Grant, err = retry.AwaitGrant(rep.Node, f.grant, bound, f.parallel)
	if err != nil {
		return false, err
	}
	if retry.AllowStale || retry.PreferReplica {
		rep.Node.AddStaleReads(1)
		defer rep.Node.AddStaleReads(-1)
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := f.client.cluster.WatchNode(ctx, rep.Node, cancel)
	defer watchdog.Stop()
	conn, err := rep.Node.Conn(ctx)
	if err != nil {
		return false, &attemptError{rep, err}
	}

	waitBegan := time.Now()
	stream, err := kvdpb.NewKVClient(conn).Range(f.client.cluster.WithUser(ctx), req)
	for err == nil {
		var resp *kvdpb.RangeResponse
		watchdog.Arm()
		resp, err = stream.Recv()
		watchdog.Disarm()
		if err != nil {
			break
		}

		progress = true
		f.client.cluster.TraceResponse(ctx, waitBegan, resp.Header)
		rep.Node.ObserveHeader(resp.Header)
		f.grant.Receive(kvdpb.MemoryOfKeys(resp.Kvs))
		if f.grant != nil && resp.NeededBytes != 0 {
			f.grant.Need(int(resp.NeededBytes))
			f.resumeAt = rep
			if len(resp.Kvs) == 0 {
				continue
			}
		}
		if probing { // the request only checks for keys beyond the limit
			resp.More = resp.More || len(resp.Kvs) > 0
			resp.Kvs = nil
		}
		err = f.deliver(ctx, resp)
		waitBegan = time.Now()

		// A node that does not observe grants keeps sending, so each page needs the memory for the next.
		if err == nil && req.Header.Grant == 0 && !resp.More {
			if _, ok := rep.Node.TryGrant(f.grant, bound, f.parallel); !ok {
				f.resumeAt = rep
				return progress, errGrantUsedUp
			}
		}
	}

	if errors.Is(err, io.EOF) && f.resumeAt != nil {
		return progress, errGrantUsedUp
	}
	f.resumeAt = nil
	if errors.Is(err, io.EOF) {
		return progress, nil
	}
	if !errors.Is(context.Cause(ctx), context.Canceled) { // a scan cancels the fetches that it no longer needs
		f.client.cluster.TraceResponse(ctx, waitBegan, nil /* header */)
	}
	if errors.Is(context.Cause(ctx), cluster.ErrNoResponse) {
		err = status.Error(codes.DeadlineExceeded, cluster.ErrNoResponse.Error())
	}
	return progress, &attemptError{rep, err}
}

// request returns the request for the rest of the range. If the limit was reached but the response was incomplete, the
// request only checks whether there are more keys, and probing is true.
func (f *fetch) request() (req *kvdpb.RangeRequest, probing bool) {
	req = &kvdpb.RangeRequest{
		Header:    f.client.cluster.HeaderFor(f.group.shard),
		Start:     f.start,
		End:       f.end,
		Scope:     f.scope,
		Revision:  f.revision,
		Limit:     min(f.batchSize, f.remaining),
		Reverse:   f.opts.reverse,
		KeysOnly:  f.opts.keysOnly,
		CountOnly: f.opts.countOnly,
		Stale:     f.allowsStale(),
		Grouping:  f.opts.grouping,
	}
	req.Slots = f.slotsToList(req.Header)
	if f.opts.limit > 0 && f.remaining == 0 {
		req.Limit = 1
		req.KeysOnly = true
		return req, true
	}
	return req, false
}

// slotsToList returns the Slots field for the next request. If it is nil, the shard reads all its slots, after checking
// that its layout (the version of its set of slots) is the one in the header.
func (f *fetch) slotsToList(h *kvdpb.Header) []byte {
	// The map can list the new owner of slots before it has the old owner's new layout. A lagging follower of the old owner
	// would accept that layout, and return the same keys as the new owner. Any follower serves a revision that it has applied.
	slotsHaveMoved := h.Layouts != 0
	followerMayServe := f.allowsStale() || f.revision != 0
	if slotsHaveMoved && f.group.table != nil && followerMayServe {
		return f.group.allSlots()[:]
	}
	return f.group.encodedSlots()
}

// allowsStale reports whether any replica may serve the read. Once the revision of the fetch is known, only the leader is
// guaranteed to have it.
func (f *fetch) allowsStale() bool { return f.opts.Stale && f.revision == f.opts.AtRevision }

// deliver passes one response to the consumer, and records where the next attempt must resume. It fails if ctx is done
// first.
func (f *fetch) deliver(ctx context.Context, resp *kvdpb.RangeResponse) error {
	if resp.Revision != 0 {
		f.revision = resp.Revision
	}
	var last []byte // skipDelivered clones it, because the consumer owns the delivered page
	n := len(resp.Kvs)
	if n > 0 {
		last = resp.Kvs[n-1].Key
	}
	if f.opts.endsInsideGroup(resp.Kvs) { // batches that keep growing would read most keys of large groups
		f.batchSize = f.opts.firstBatch
	}

	// resp.More says that keys follow this batch. If the limit is not reached yet, this fetch still reads them, so the
	// consumer does not see More.
	f.truncated = resp.More && f.opts.limit > 0 && uint64(n) < f.remaining
	page := fetchedPage{
		kvs:       resp.Kvs,
		count:     resp.Count,
		more:      resp.More && !f.truncated,
		revision:  f.revision,
		staleness: time.Duration(resp.Header.GetStalenessMs()) * time.Millisecond,
	}

	select {
	case f.pages <- page:
		f.pagesDelivered++
		f.skipDelivered(n, last)
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// skipDelivered advances the resume position past n delivered keys. It must run after the delivery, because the attempt
// may be canceled while the page waits for the consumer.
func (f *fetch) skipDelivered(n int, last []byte) {
	if n == 0 {
		return
	}
	switch next := f.opts.grouping.After(last); {
	case f.opts.reverse:
		f.end = bytes.Clone(last)
	case len(f.end) > 0 && bytes.Compare(next, f.end) >= 0: // the rest of the range is in the group of the last key
		f.start = keyAfter(last)
		f.truncated = false
	default:
		f.start = next
	}
	f.remaining -= min(uint64(n), f.remaining)
}
