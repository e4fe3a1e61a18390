package etcd

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

var errSessionExpired = status.Error(codes.Unknown, "mutex: session is expired")

// lockServer implements the Lock service. It interoperates with etcd's concurrency.Mutex.
type lockServer struct {
	etcdpb.UnimplementedLockServer
	*Server
}

// Lock blocks until the caller holds the lock. The lock is released when its key is deleted or its lease expires.
func (s *lockServer) Lock(ctx context.Context, req *etcdpb.LockRequest) (*etcdpb.LockResponse, error) {
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	self, err := s.createCandidate(ctx, c, req.Name, req.Lease, nil /* value */)
	if err != nil {
		return nil, err
	}
	exists, revision, err := s.waitForTurn(ctx, c, req.Name, self)
	if err == nil && !exists {
		err = errSessionExpired
	}
	if err != nil {
		return nil, err
	}
	return &etcdpb.LockResponse{Header: s.header(revision), Key: s.keyspace.clientKey(self.key)}, nil
}

// Unlock deletes the key of a lock.
func (s *lockServer) Unlock(ctx context.Context, req *etcdpb.UnlockRequest) (*etcdpb.UnlockResponse, error) {
	if len(req.Key) == 0 {
		return nil, errEmptyKey
	}
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	res, err := c.Delete(ctx, s.keyspace.storedKey(req.Key))
	if err != nil {
		return nil, toEtcdError(err)
	}
	return &etcdpb.UnlockResponse{Header: s.header(res.Revision)}, nil
}
