package grpcapi

import (
	"context"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/store"
)

// A request may carry a grant, the memory that its client has for the response. The node responds within it, or says what it needs;
// see package grant. Any unary RPC or batched write is covered by withholding its finished response, which a retry reproduces.
// Four kinds of requests do better:
//
//   - A batched read drops its keys before they are charged, so that they take no space from the rest of their message.
//   - A transaction stops reading its results at the grant. It needs the memory of its next step then; see addTxnResponse.
//   - A range sends the keys that fit.
//   - A take moves only the messages that fit, so that none is taken for a consumer that cannot receive it.

// maxRangeGrantBytes bounds the grant that a range requests for its further keys. It is the Go client's flow control window, so a client
// that waits for the memory of another shard's keys leaves no page unread.
const maxRangeGrantBytes = 1 << 20

func exceedsGrant(bytes int, grant uint32) bool { return grant != 0 && bytes > int(grant) }

// needsGrantError returns the error in place of a response that exceeds its grant.
func needsGrantError(bytes int, mayHaveExecuted bool) *apierr.Error {
	reason := kvdpb.Reason_REASON_OVERLOADED
	if mayHaveExecuted {
		reason = kvdpb.Reason_REASON_OUTCOME_UNKNOWN
	}
	e := apierr.Errorf(reason, "the response needs a grant of %d bytes: resend the attempt with that grant", bytes)
	e.Proto.NeededBytes = uint32(bytes)
	return e
}

// withholdLargeResponse is the interceptor for unary RPCs. It precedes those for the metrics and the audit log, because the request has
// not failed.
func withholdLargeResponse(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	resp, err := handler(ctx, req)
	request, hasHeader := req.(interface{ GetHeader() *kvdpb.Header })
	if err != nil || !hasHeader || request.GetHeader().GetGrant() == 0 {
		return resp, err
	}
	txn, _ := resp.(*kvdpb.TxnResponse)
	if bytes := kvdpb.MemoryOfResponse(resp) + unreadBytes(txn); exceedsGrant(bytes, request.GetHeader().GetGrant()) {
		return nil, apierr.StatusOf(needsGrantError(bytes, authz.IsMutating(info.FullMethod)).Proto)
	}
	return resp, nil
}

// withholdLargeResults is withholdLargeResponse for the writes of a batch.
func withholdLargeResults(ops []*kvdpb.WriteOp, results []*kvdpb.WriteResult) {
	for i, res := range results {
		bytes := res.GetPrev().MemoryBytes() + res.GetTxn().MemoryBytes() + unreadBytes(res.GetTxn())
		if exceedsGrant(bytes, ops[i].GetGrant()) {
			results[i] = &kvdpb.WriteResult{Error: needsGrantError(bytes, true /* mayHaveExecuted */).Proto}
		}
	}
}

// withoutResults stands in for the response to a transaction whose results exceed its grant, until that response is withheld. resp may
// be nil.
func withoutResults(resp *kvdpb.TxnResponse, neededBytes int) *kvdpb.TxnResponse {
	return &kvdpb.TxnResponse{
		Succeeded: resp.GetSucceeded(),
		Revision:  resp.GetRevision(),
		Results:   []*kvdpb.TxnResult{{Error: &kvdpb.Error{NeededBytes: uint32(neededBytes)}}},
	}
}

// unreadBytes returns what withoutResults has recorded, or 0 for any other response.
func unreadBytes(resp *kvdpb.TxnResponse) int {
	if len(resp.GetResults()) == 0 {
		return 0
	}
	return int(resp.Results[0].GetError().GetNeededBytes())
}

// memoryOfVersions is kvdpb.MemoryOfKeys for keys that have not been converted yet.
func memoryOfVersions(versions []store.Version) (bytes int) {
	for i := range versions {
		bytes += kvdpb.ItemBytes + len(versions[i].Key) + len(versions[i].Value)
	}
	return bytes
}

// fitIntoGrant removes the keys that exceed the rest of the range's grant from a response, and sets NeededBytes if there are any.
func (p *pager) fitIntoGrant(resp *kvdpb.RangeResponse, isLast bool) {
	for i, kv := range resp.Kvs {
		if !exceedsGrant(p.sentBytes+kv.MemoryBytes(), p.req.Header.GetGrant()) {
			p.sentBytes += kv.MemoryBytes()
			continue
		}

		// The size of the rest is known only on the last page. Otherwise the grants double.
		needed := kvdpb.MemoryOfKeys(resp.Kvs[i:])
		if !isLast {
			needed = max(needed, min(2*(p.sentBytes+needed), maxRangeGrantBytes))
		}
		resp.Kvs = resp.Kvs[:i]
		resp.More = false
		resp.NeededBytes = uint32(needed)
		return
	}
}
