package etcd

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

var (
	errLeaseExists  = status.Error(codes.FailedPrecondition, "etcdserver: lease already exists")
	errLeaseTooLong = status.Error(codes.OutOfRange, "etcdserver: too large lease TTL")
)

// maxLeaseSeconds is etcd's longest TTL.
const maxLeaseSeconds = 9_000_000_000

// leaseServer implements the Lease service with kvd leases. They live in the keyspace's slot, except for leases with a
// client-chosen ID; see leaseid.go.
type leaseServer struct {
	etcdpb.UnimplementedLeaseServer
	*Server
}

// LeaseGrant grants a lease. The TTL is clamped to the supported range and, as in etcd, the response reports the actual
// TTL.
func (s *leaseServer) LeaseGrant(ctx context.Context, req *etcdpb.LeaseGrantRequest) (*etcdpb.LeaseGrantResponse, error) {
	if req.TTL > maxLeaseSeconds {
		return nil, errLeaseTooLong
	}
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	const (
		minTTL = int64(client.MinLeaseTTL / time.Second)
		maxTTL = int64(client.MaxLeaseTTL / time.Second)
	)
	resp := &etcdpb.LeaseGrantResponse{ID: req.ID, TTL: min(max(req.TTL, minTTL), maxTTL)}
	ttl := time.Duration(resp.TTL) * time.Second
	var revision uint64
	if req.ID != 0 {
		revision, err = s.grantWithChosenID(ctx, c, req.ID, ttl)
	} else {
		resp.ID, revision, err = s.grantWithAssignedID(ctx, c, ttl)
	}
	if err != nil {
		return nil, toEtcdError(err)
	}

	resp.Header = s.header(revision)
	return resp, nil
}

// grantWithAssignedID grants a lease, and returns the revision for the response. A grant changes no key, so any revision that
// was current during the request will do, and it is read concurrently.
func (s *Server) grantWithAssignedID(ctx context.Context, c *client.Client, ttl time.Duration) (id int64, revision uint64, err error) {
	var read errgroup.Group
	read.Go(func() (err error) {
		revision, err = s.currentRevision(ctx, c)
		return err
	})
	lease, err := c.Grant(ctx, ttl, client.ForLock(s.keyspace.tag))
	readErr := read.Wait()
	return int64(lease), revision, cmp.Or(err, errorAfterWrite(readErr))
}

// currentHeader returns a header with a revision at or above all writes that were acknowledged before.
func (s *Server) currentHeader(ctx context.Context, c *client.Client) (*etcdpb.ResponseHeader, error) {
	rev, err := s.currentRevision(ctx, c)
	if err != nil {
		return nil, err
	}
	return s.header(rev), nil
}

// LeaseRevoke revokes a lease and deletes its keys.
func (s *leaseServer) LeaseRevoke(ctx context.Context, req *etcdpb.LeaseRevokeRequest) (*etcdpb.LeaseRevokeResponse, error) {
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	lease, err := s.storedLeaseID(ctx, c, req.ID)
	if err != nil {
		return nil, err
	}
	if err := c.Revoke(ctx, lease); err != nil {
		return nil, toEtcdError(err)
	}

	header, err := s.currentHeader(ctx, c)
	return &etcdpb.LeaseRevokeResponse{Header: header}, errorAfterWrite(err)
}

// LeaseTimeToLive returns the remaining TTL of a lease, and its keys. TTL -1 means that the lease does not exist.
func (s *leaseServer) LeaseTimeToLive(
	ctx context.Context, req *etcdpb.LeaseTimeToLiveRequest,
) (*etcdpb.LeaseTimeToLiveResponse, error) {
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	var info client.LeaseInfo
	lease, err := s.storedLeaseID(ctx, c, req.ID)
	if err == nil {
		info, err = c.LeaseState(ctx, lease)
	}
	resp := &etcdpb.LeaseTimeToLiveResponse{
		ID:         req.ID,
		TTL:        int64(info.Left / time.Second),
		GrantedTTL: int64(info.TTL / time.Second),
	}
	err = toEtcdError(err)
	if errors.Is(err, errLeaseNotFound) {
		resp.TTL = -1
		err = nil
	}
	if err != nil {
		return nil, err
	}

	if req.Keys {
		resp.Keys, err = s.keysOfLease(ctx, c, &info)
		if err != nil {
			return nil, toEtcdError(err)
		}
	}

	resp.Header, err = s.currentHeader(ctx, c)
	return resp, err
}

// keysOfLease returns all of the keyspace's keys that are attached to a lease. If info has only some, it scans the keyspace,
// because the response cannot say that it is incomplete.
func (s *Server) keysOfLease(ctx context.Context, c *client.Client, info *client.LeaseInfo) (keys [][]byte, err error) {
	clientPrefix := s.keyspace.storedKey(nil)
	if !info.MoreKeys {
		for _, key := range info.Keys {
			if strings.HasPrefix(key, clientPrefix) {
				keys = append(keys, s.keyspace.clientKey(key))
			}
		}
		return keys, nil
	}

	response := responseOf(ctx)
	err = response.Collect(ctx, func() error {
		var found [][]byte
		for kv, err := range c.Range(response.Bind(ctx), client.Prefix(clientPrefix), client.KeysOnly()) {
			if err != nil {
				return err
			}
			if kv.Lease != info.ID {
				continue
			}
			if err := response.addKey(&kv); err != nil {
				return err
			}
			found = append(found, s.keyspace.clientKey(kv.Key))
		}
		keys = found
		return nil
	})
	return keys, err
}

// LeaseLeases returns the leases of the keyspace.
func (s *leaseServer) LeaseLeases(ctx context.Context, _ *etcdpb.LeaseLeasesRequest) (*etcdpb.LeaseLeasesResponse, error) {
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	leases, err := c.Internal().LeasesForLock(ctx, s.keyspace.tag)
	if err != nil {
		return nil, toEtcdError(err)
	}
	resp := &etcdpb.LeaseLeasesResponse{}
	for _, info := range leases {
		if !info.Ending {
			resp.Leases = append(resp.Leases, &etcdpb.LeaseStatus{ID: int64(info.ID)})
		}
	}

	chosen, err := s.chosenLeases(ctx, c)
	// A caller that may not read the ID records cannot have created any.
	if err != nil && !errors.Is(err, errDenied) {
		return nil, err
	}
	resp.Leases = append(resp.Leases, chosen...)

	resp.Header, err = s.currentHeader(ctx, c)
	return resp, err
}
