package etcd

import (
	"cmp"
	"context"
	"math"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory/grpcmem"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// This file translates etcd's Range to a native get, count or scan. The two APIs differ in three ways:
//
//   - An etcd header carries the current revision, even for a historical read. In that case, and for an empty interval,
//     newRangeReader fetches it beforehand. Otherwise the read itself supplies it.
//   - etcd can sort by other fields and filter by revision. The gateway then reads the whole range, and applies the limit
//     last.
//   - etcd's Count ignores the limit, so the keys after a page must be counted too: see remainingCounts.
//
// Each key that is kept is added to the response's memory. If that runs short, Response.Collect waits for more and
// runs the read again, so read and readKeys must be safe to repeat.

const (
	// A message of a RangeStream is complete when it has maxMessageKeys keys or maxMessageBytes bytes.
	maxMessageKeys  = 1000
	maxMessageBytes = 512 << 10
)

// rangeReader reads a range for a client.
type rangeReader struct {
	*kvServer
	ctx          context.Context //nolint:containedctx // the request's context
	client       *client.Client
	req          *etcdpb.RangeRequest
	response     *responseMemory
	from, to     string
	readRevision uint64 // revision in the response header; 0 if it is not known before the read
}

// newRangeReader validates a range request and returns a reader for it.
func (s *kvServer) newRangeReader(ctx context.Context, req *etcdpb.RangeRequest) (*rangeReader, error) {
	if err := checkRange(req); err != nil {
		return nil, err
	}
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	r := &rangeReader{
		kvServer: s,
		ctx:      responseOf(ctx).Bind(ctx),
		client:   c,
		req:      req,
		response: responseOf(ctx),
	}
	r.from, r.to = s.keyspace.storedInterval(req.Key, req.RangeEnd)
	if req.Revision <= 0 && r.from < r.to {
		return r, nil
	}

	// Check the revision here, before it reaches the cluster: a future one would advance the clocks of its nodes.
	revs, err := s.keyspaceRevisions(ctx, c)
	if err == nil {
		err = revs.checkReadable(req.Revision)
	}
	r.readRevision = revs.revision
	return r, err
}

// requestedRevision returns the revision to read at, or 0 for the current revision.
func (r *rangeReader) requestedRevision() uint64 { return uint64(max(r.req.Revision, 0)) }

// Range reads a key or a range.
func (s *kvServer) Range(ctx context.Context, req *etcdpb.RangeRequest) (*etcdpb.RangeResponse, error) {
	r, err := s.newRangeReader(ctx, req)
	if err != nil {
		return nil, err
	}

	var resp *etcdpb.RangeResponse
	err = r.response.Collect(ctx, func() error {
		return s.readSlots.run(ctx, stateOf(ctx).caller.Addr, &r.response.Response, func() (err error) {
			resp, err = r.read()
			return err
		})
	})
	if err != nil {
		return nil, toEtcdError(err)
	}
	if err := s.setClientLeaseIDs(ctx, r.client, resp.Kvs...); err != nil {
		return nil, toEtcdError(err)
	}

	resp.Header = s.header(r.readRevision)
	return resp, nil
}

// read makes one attempt at the response, without its header.
func (r *rangeReader) read() (*etcdpb.RangeResponse, error) {
	switch {
	case r.from >= r.to:
		return new(etcdpb.RangeResponse), nil
	case len(r.req.RangeEnd) == 0:
		return r.readKey()
	case r.req.CountOnly:
		return r.countKeys()
	}

	resp, _, err := r.readKeys(math.MaxInt)
	if err == nil && r.needsAllKeys() {
		resp = filterSortAndLimit(r.req, resp.Kvs)
	}
	return resp, err
}

// needsAllKeys reports whether the range has to be read without its limit, because filterSortAndLimit sorts or filters it
// afterwards.
func (r *rangeReader) needsAllKeys() bool { return isSorted(r.req) || isFiltered(r.req) }

// readKey reads a single key.
func (r *rangeReader) readKey() (*etcdpb.RangeResponse, error) {
	opts := []client.GetOption{client.AtRevision(r.requestedRevision())}
	if r.requestedRevision() == 0 {
		opts = []client.GetOption{client.Instant()}
	}
	res, err := r.client.GetWithInfo(r.ctx, r.from, opts...)
	if err != nil {
		return nil, err
	}
	if r.requestedRevision() == 0 {
		r.readRevision = res.Revision
	}

	var kvs []*etcdpb.KeyValue
	if res.Found {
		if err := r.response.addKey(&res.KV); err != nil {
			return nil, err
		}
		kvs = append(kvs, r.keyspace.toEtcdKeyValue(&res.KV))
	}
	return filterSortAndLimit(r.req, kvs), nil
}

// countKeys counts the keys of a range.
func (r *rangeReader) countKeys() (*etcdpb.RangeResponse, error) {
	res, err := r.client.Count(r.ctx, client.From(r.from), client.To(r.to), client.AtRevision(r.requestedRevision()))
	if r.requestedRevision() == 0 {
		r.readRevision = res.Revision
	}
	return &etcdpb.RangeResponse{Count: int64(res.Count)}, err
}

// readKeys reads the keys up to the limit. If it stops early because they exceed maxBytes, next is the first unread key, and
// More and Count are not set.
func (r *rangeReader) readKeys(maxBytes int) (resp *etcdpb.RangeResponse, next string, err error) {
	var info client.RangeInfo
	opts := []client.RangeOption{
		client.From(r.from),
		client.To(r.to),
		client.AtRevision(r.requestedRevision()),
		client.Info(&info),
		client.NoCopy(),
	}
	if !r.needsAllKeys() && r.req.Limit > 0 {
		opts = append(opts, client.Limit(int(r.req.Limit)))
	}
	if needsNoValues(r.req) {
		opts = append(opts, client.KeysOnly())
	}

	resp = new(etcdpb.RangeResponse)
	bytes := 0
	last := ""
	for kv, err := range r.client.Range(r.ctx, opts...) {
		if err != nil {
			return nil, "", err
		}
		if bytes >= maxBytes {
			next = strings.Clone(kv.Key)
			break
		}
		if err := r.response.addKey(&kv); err != nil {
			return nil, "", err
		}
		resp.Kvs = append(resp.Kvs, r.keyspace.toEtcdKeyValue(&kv))
		bytes += gateway.SizeOf(&kv)
		last = kv.Key
	}

	if r.requestedRevision() == 0 {
		r.readRevision = info.Revision
	}
	if next != "" {
		return resp, next, nil
	}

	resp.More = info.More
	resp.Count = int64(len(resp.Kvs))
	if !info.More {
		return resp, "", nil
	}

	// As in etcd, Count includes the keys beyond the limit.
	fromPage := keyRange{from: r.from, to: r.to, revision: info.Revision}
	remaining, err := r.remaining.countAfterPage(r.ctx, r.client, fromPage, uint64(resp.Count), last+"\x00")
	resp.Count += int64(remaining)
	return resp, "", err
}

// RangeStream streams a range in several messages. The last message carries the header and the key count.
func (s *kvServer) RangeStream(req *etcdpb.RangeRequest, stream etcdpb.KV_RangeStreamServer) error {
	if err := checkRange(req); err != nil {
		return err
	}

	// Clients fall back to Range when they receive Unimplemented.
	switch {
	case isSorted(req):
		return status.Error(codes.Unimplemented, "RangeStream does not support custom sort orders")
	case isFiltered(req):
		return status.Error(codes.Unimplemented, "RangeStream does not support revision filters")
	case req.CountOnly || len(req.RangeEnd) == 0:
		resp, err := s.Range(stream.Context(), req)
		if err != nil {
			return err
		}
		return stream.Send(&etcdpb.RangeStreamResponse{RangeResponse: resp})
	}

	r, err := s.newRangeReader(stream.Context(), req)
	if err != nil {
		return err
	}
	if r.from >= r.to {
		return sendPage(stream, &etcdpb.RangeResponse{Header: s.header(r.readRevision)})
	}
	return toEtcdError(r.streamPages(stream))
}

// streamPages sends the range with one page in memory at a time. It narrows r to the keys that remain.
func (r *rangeReader) streamPages(stream etcdpb.KV_RangeStreamServer) error {
	var sent int64
	for {
		var page *etcdpb.RangeResponse
		var next string
		err := r.response.Collect(r.ctx, func() (err error) {
			page, next, err = r.readKeys(gateway.PageBytes)
			return err
		})
		if err != nil {
			return err
		}
		if err := r.setClientLeaseIDs(r.ctx, r.client, page.Kvs...); err != nil {
			return err
		}

		if next == "" {
			page.Header = r.header(r.readRevision)
			page.Count += sent
			return sendPage(stream, page)
		}

		// Continue after this page, at the same revision.
		sent += int64(len(page.Kvs))
		r.from = next
		r.req.Revision = int64(cmp.Or(r.requestedRevision(), r.readRevision))
		if r.req.Limit > 0 {
			r.req.Limit -= int64(len(page.Kvs))
		}
		if err := sendPage(stream, page); err != nil {
			return err
		}
	}
}

// sendPage splits a page into messages. Only the last message carries fields other than the keys.
func sendPage(stream etcdpb.KV_RangeStreamServer, page *etcdpb.RangeResponse) error {
	ctx := stream.Context()
	defer responseOf(ctx).BeginSend(grpcmem.ConnOf(ctx)).End()

	first, bytes := 0, 0
	for i, kv := range page.Kvs {
		if i-first >= maxMessageKeys || bytes >= maxMessageBytes {
			part := &etcdpb.RangeResponse{Kvs: page.Kvs[first:i]}
			if err := stream.Send(&etcdpb.RangeStreamResponse{RangeResponse: part}); err != nil {
				return err
			}
			first = i
			bytes = 0
		}
		bytes += len(kv.Key) + len(kv.Value)
	}
	page.Kvs = page.Kvs[first:]
	return stream.Send(&etcdpb.RangeStreamResponse{RangeResponse: page})
}
