package etcd

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// recordRequest adds a finished request to the metrics. It is meant to be deferred. req is nil for a stream.
func (s *Server) recordRequest(ctx context.Context, req any, start time.Time, err *error) {
	outcome := gateway.OK
	switch {
	case *err == nil:
	case errors.Is(*err, errTooManyRequests):
		outcome = gateway.Failed
	case ctx.Err() != nil && !isTimed(req):
		// A deadline is the usual way to end a watch, or a wait for a lock.
		outcome = gateway.Canceled
	default:
		httpStatus := httpStatusOf(status.Convert(*err))
		outcome = gateway.OutcomeOfStatus(ctx, httpStatus)
	}
	s.metrics.Record(outcome, start, isTimed(req))
}

// rejectUnread counts a request that was rejected before it was decoded, and returns its etcd error.
func (s *Server) rejectUnread(err error) error {
	err = toEtcdError(err)
	s.recordRequest(context.Background(), nil /* req */, time.Now(), &err)
	return err
}

// isTimed reports whether a request counts toward the latency metric: it neither scans nor waits.
func isTimed(req any) bool {
	switch req := req.(type) {
	case *etcdpb.RangeRequest:
		return len(req.RangeEnd) == 0
	case *etcdpb.DeleteRangeRequest:
		return len(req.RangeEnd) == 0
	case *etcdpb.PutRequest, *etcdpb.TxnRequest, *etcdpb.LeaseGrantRequest:
		return true
	}
	return false
}
