package cluster

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// queueAlone continues a batched transaction that is blocked. In an RPC of its own, it waits for its keys without delaying other
// calls, and keeps its identity and its age.
func (r *Retry) queueAlone(trace *traceRecorder) error {
	if err := r.runAlone(r.call.unaryAttempt(trace)); err != nil {
		return r.finalError(err)
	}
	return nil
}

// unaryAttempt returns sendUnary with tracing. See bypassesBatching for its uses.
func (cl *call) unaryAttempt(trace *traceRecorder) attemptFunc {
	return func(ctx context.Context, conn ShardConn, a *kvdpb.Attempt) (*kvdpb.ResponseHeader, error) {
		sentAt := time.Now()
		header, err := cl.sendUnary(ctx, conn, a)
		trace.addAttempt(sentAt, header)
		return header, err
	}
}

// sendUnary makes an attempt, and stores the result in the call.
func (cl *call) sendUnary(
	ctx context.Context, conn ShardConn, attempt *kvdpb.Attempt,
) (header *kvdpb.ResponseHeader, err error) {
	out := &cl.response
	switch cl.kind {
	case opPut:
		var resp *kvdpb.PutResponse
		resp, err = conn.KV.Put(ctx, &kvdpb.PutRequest{Header: conn.Header, Attempt: attempt, Op: &cl.put})
		if err == nil {
			header = resp.Header
			out.Revision = resp.Revision
			out.KV = resp.Prev
			out.Sum = resp.Sum
		}

	case opDelete:
		var resp *kvdpb.DeleteResponse
		resp, err = conn.KV.Delete(ctx, &kvdpb.DeleteRequest{Header: conn.Header, Attempt: attempt, Op: &cl.del})
		if err == nil {
			header = resp.Header
			out.Revision = resp.Revision
			out.Deleted = resp.Deleted
			out.KV = resp.Prev
		}

	case opTxn:
		req := new(kvdpb.TxnRequest)
		if err := req.UnmarshalVTUnsafe(cl.txnOp.Txn); err != nil {
			return nil, err
		}
		req.Header = conn.Header
		req.Attempt = attempt
		req.Impatient = req.Impatient && !conn.MayHaveExecuted
		out.Txn, err = conn.KV.Txn(ctx, req)
		header = out.Txn.GetHeader()
		out.Revision = out.Txn.GetRevision()

	case opLock:
		var resp *kvdpb.LockResponse
		req := &kvdpb.LockRequest{Header: conn.Header, Attempt: attempt, Op: cl.lockOp.Lock}
		resp, err = kvdpb.NewLockClient(conn.Conn).Write(ctx, req)
		if err == nil {
			header = resp.Header
			out.Lock = resp.Result
		}

	default:
		var resp *kvdpb.GetResponse
		resp, err = conn.KV.Get(ctx, &kvdpb.GetRequest{Header: conn.Header, Op: &cl.get, Stale: cl.allowStale})
		if err == nil {
			header = resp.Header
			out.KV = resp.Kv
			out.Revision = resp.Revision
		}
	}

	out.KnownRevision = header.GetRevision()
	out.Staleness = time.Duration(header.GetStalenessMs()) * time.Millisecond
	return header, err
}
