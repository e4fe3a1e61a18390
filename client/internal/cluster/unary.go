package cluster

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// runUnary executes a call in RPCs of its own instead of in messages with others, for Config.Unary.
func (c *Cluster) runUnary(ctx context.Context, cl *call, traced *traceRecorder) error {
	err := c.executeCall(ctx, cl, func(ctx context.Context, t ShardConn, a *kvdpb.Attempt) (*kvdpb.ResponseHeader, error) {
		left := time.Now()
		header, err := cl.sendUnary(ctx, t, a)
		traced.addAttempt(left, header)
		return header, err
	})
	if err != nil {
		c.freeCall(cl)
	}
	return err
}

// sendUnary makes an attempt, and stores the result in the call.
func (cl *call) sendUnary(ctx context.Context, t ShardConn, attempt *kvdpb.Attempt) (header *kvdpb.ResponseHeader, err error) {
	out := &cl.response
	switch cl.kind {
	case opPut:
		var resp *kvdpb.PutResponse
		resp, err = t.KV.Put(ctx, &kvdpb.PutRequest{Header: t.Header, Attempt: attempt, Op: &cl.put})
		if err == nil {
			header = resp.Header
			out.Revision = resp.Revision
			out.KV = resp.Prev
			out.Sum = resp.Sum
		}

	case opDelete:
		var resp *kvdpb.DeleteResponse
		resp, err = t.KV.Delete(ctx, &kvdpb.DeleteRequest{Header: t.Header, Attempt: attempt, Op: &cl.del})
		if err == nil {
			header = resp.Header
			out.Revision = resp.Revision
			out.Deleted = resp.Deleted
			out.KV = resp.Prev
		}

	case opLock:
		var resp *kvdpb.LockResponse
		resp, err = kvdpb.NewLockClient(t.Conn).Write(ctx, &kvdpb.LockRequest{Header: t.Header, Attempt: attempt, Op: cl.lockOp.Lock})
		if err == nil {
			header, out.Lock = resp.Header, resp.Result
		}

	default:
		var resp *kvdpb.GetResponse
		resp, err = t.KV.Get(ctx, &kvdpb.GetRequest{Header: t.Header, Op: &cl.get, Stale: cl.allowStale})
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
