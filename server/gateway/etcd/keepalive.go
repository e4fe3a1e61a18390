package etcd

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// maxConcurrentRenewals bounds the leases that a stream renews concurrently.
const maxConcurrentRenewals = 64

// renewalStream is a stream whose client renews leases.
type renewalStream struct {
	*leaseServer
	client *client.Client
	// pendingRenewals has an element for each renewal until its result is received. It limits them to the capacity of
	// results, so that sending a result never blocks.
	pendingRenewals chan struct{}
	results         chan renewalResult
	readErr         chan error // why the client sends no more requests
}

// renewalResult is the result of one renewal.
type renewalResult struct {
	resp *etcdpb.LeaseKeepAliveResponse
	err  error
}

// LeaseKeepAlive renews a lease for each request, several of them concurrently. A response with TTL 0 means that the
// lease does not exist.
func (s *leaseServer) LeaseKeepAlive(stream etcdpb.Lease_LeaseKeepAliveServer) error {
	c, err := s.clientOf(stream.Context())
	if err != nil {
		return err
	}

	k := &renewalStream{
		leaseServer:     s,
		client:          c,
		pendingRenewals: make(chan struct{}, maxConcurrentRenewals),
		results:         make(chan renewalResult, maxConcurrentRenewals),
		readErr:         make(chan error, 1),
	}
	ctx, cancel := context.WithCancel(stream.Context())
	defer func() { // wait for all renewals: they must not use the client after the call
		cancel()
		for len(k.pendingRenewals) > 0 {
			<-k.results
			<-k.pendingRenewals
		}
	}()

	// This method does not wait for the reader, whose call of Recv returns only after this method has.
	s.background.Go(func() { k.readErr <- k.readRequests(ctx, stream) })

	for more := true; more || len(k.pendingRenewals) > 0; {
		select {
		case result := <-k.results:
			<-k.pendingRenewals
			if result.err == nil {
				result.err = stream.Send(result.resp)
			}
			if result.err != nil {
				return result.err
			}

		case err := <-k.readErr:
			more = false
			if !errors.Is(err, io.EOF) {
				return err
			}

		case <-ctx.Done():
			return toEtcdError(ctx.Err())
		}
	}
	return nil
}

// readRequests starts a renewal for each request, until the stream ends.
func (k *renewalStream) readRequests(ctx context.Context, stream etcdpb.Lease_LeaseKeepAliveServer) error {
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		select {
		case k.pendingRenewals <- struct{}{}:
			k.background.Go(func() { k.results <- k.renew(ctx, req.ID) })
		case <-ctx.Done():
			return toEtcdError(ctx.Err())
		}
	}
}

// renew renews a lease. If the client requires a leader and there is none, it fails early, so that the client can renew
// its leases at another node.
func (k *renewalStream) renew(ctx context.Context, id int64) (done renewalResult) {
	done.err = ctx.Err()
	if done.err != nil {
		return done
	}
	keep := func(ctx context.Context) (err error) {
		done.resp, err = k.keepAlive(ctx, k.client, id)
		return err
	}
	if requiresLeader(ctx) {
		done.err = callLeader(ctx, keep)
	} else {
		done.err = keep(ctx)
	}
	return done
}

// keepAlive renews a lease. It reads the revision for the header before the renewal. So a client that compares
// revisions never concludes that a renewal came after the end of the lease.
func (s *leaseServer) keepAlive(ctx context.Context, c *client.Client, id int64) (*etcdpb.LeaseKeepAliveResponse, error) {
	header, err := s.currentHeader(ctx, c)
	if err != nil {
		return nil, err
	}
	var ttl time.Duration
	lease, err := s.storedLeaseID(ctx, c, id)
	if err == nil {
		ttl, err = c.KeepAlive(ctx, lease)
	}
	err = toEtcdError(err)
	if err != nil && !errors.Is(err, errLeaseNotFound) {
		return nil, err
	}
	return &etcdpb.LeaseKeepAliveResponse{Header: header, ID: id, TTL: int64(ttl / time.Second)}, nil
}
