package etcd

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/server/gateway"
)

// These errors use etcd's exact messages, because etcd clients match on them.
var (
	errEmptyKey         = status.Error(codes.InvalidArgument, "etcdserver: key is not provided")
	errCompacted        = status.Error(codes.OutOfRange, "etcdserver: mvcc: required revision has been compacted")
	errFutureRevision   = status.Error(codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
	errTooLarge         = status.Error(codes.InvalidArgument, "etcdserver: request is too large")
	errTooManyRequests  = status.Error(codes.ResourceExhausted, "etcdserver: too many requests")
	errNoSpace          = status.Error(codes.ResourceExhausted, "etcdserver: mvcc: database space exceeded")
	errNoLeader         = status.Error(codes.Unavailable, "etcdserver: no leader")
	errTimeout          = status.Error(codes.Unavailable, "etcdserver: request timed out")
	errLeaseNotFound    = status.Error(codes.NotFound, "etcdserver: requested lease not found")
	errDenied           = status.Error(codes.PermissionDenied, "etcdserver: permission denied")
	errInvalidAuthToken = status.Error(codes.Unauthenticated, "etcdserver: invalid auth token")
	errKeyNotFound      = status.Error(codes.InvalidArgument, "etcdserver: key not found")
	errValueGiven       = status.Error(codes.InvalidArgument, "etcdserver: value is provided")
	errLeaseGiven       = status.Error(codes.InvalidArgument, "etcdserver: lease is provided")
	errTooManyOps       = status.Error(codes.InvalidArgument, "etcdserver: too many operations in txn request")
	errDuplicateKey     = status.Error(codes.InvalidArgument, "etcdserver: duplicate key given in txn request")
	errInvalidSort      = status.Error(codes.InvalidArgument, "etcdserver: invalid sort option")
)

// errResponseTooLarge uses a code that clients do not retry.
var errResponseTooLarge = status.Error(codes.InvalidArgument,
	"kvd: the response exceeds the node's memory budget: read the range in pages (set a limit), or raise --max-memory")

// errorTable maps errors from packages client, memory and gateway to etcd errors. The first match wins.
var errorTable = []struct{ err, response error }{
	{client.ErrOutcomeUnknown, errTimeout}, // clients do not retry a write after a timeout
	{client.ErrAnswerLost, errTimeout},     // the write was executed
	{client.ErrRequestExpired, errTimeout},
	{client.ErrConflict, errTimeout},
	{client.ErrCompacted, errCompacted},
	{client.ErrRevisionAhead, errFutureRevision},
	{client.ErrLeaseNotFound, errLeaseNotFound},
	{client.ErrKeyTooLarge, errTooLarge},
	{client.ErrValueTooLarge, errTooLarge},
	{client.ErrMessageTooLarge, errTooLarge},
	{client.ErrTooManyKeys, errTooLarge},
	{client.ErrOverloaded, errTooManyRequests},
	{memory.ErrOverloaded, errTooManyRequests},
	{memory.ErrTooComplex, errTooLarge},
	{memory.ErrTooLarge, errResponseTooLarge},
	{client.ErrQuota, errNoSpace},
	{client.ErrDenied, errDenied},
	{client.ErrUnauthenticated, errInvalidAuthToken},
	{client.ErrUnavailable, errNoLeader},
	{client.ErrClusterReplaced, errNoLeader},
	{client.ErrClosed, errStopped},
	{gateway.ErrStopping, errNoLeader}, // clients fail over to another node
	{gateway.ErrPermissionsUnavailable, errNoLeader},
	{gateway.ErrTooManyClients, errTooManyRequests},
	{gateway.ErrInvalidToken, errInvalidAuthToken},
	{gateway.ErrUnknownCertificate, errDenied},
	{context.Canceled, status.Error(codes.Canceled, "etcdserver: request canceled")},
	{context.DeadlineExceeded, status.Error(codes.DeadlineExceeded, "etcdserver: context deadline exceeded")},
}

// errorAfterWrite converts the error of a step that follows a committed write to errTimeout. Any other error would tell
// the client that the write was rejected. It returns nil if err is nil.
func errorAfterWrite(err error) error {
	if err != nil {
		return errTimeout
	}
	return nil
}

// toEtcdError converts err using errorTable. Other gRPC status errors pass through unchanged.
func toEtcdError(err error) error {
	if err == nil {
		return nil
	}
	// etcd has no such limit, and "too many requests" would hide which one it is.
	if errors.Is(err, client.ErrLeaseLimit) && !errors.Is(err, client.ErrOutcomeUnknown) {
		return status.Errorf(codes.ResourceExhausted, "kvd: %v", err)
	}
	for _, e := range errorTable {
		if errors.Is(err, e.err) {
			return e.response
		}
	}
	if _, ok := status.FromError(err); ok {
		return err
	}
	return status.Errorf(codes.Unknown, "kvd: %v", err)
}
