package keys

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestRejectedRetry: if an earlier attempt may have been executed, the outcome is unknown, whatever has rejected the retry.
func TestRejectedRetry(t *testing.T) {
	for _, cause := range []error{client.ErrQuota, client.ErrRefused, client.ErrNotHeld, client.ErrTooManyKeys} {
		err := &client.OutcomeUnknownError{Cause: cause}
		if got := program.ExitStatus(err); got != cli.ExitOutcomeUnknown {
			t.Errorf("%v: got status %d, want %d", cause, got, cli.ExitOutcomeUnknown)
		}
		if got := program.Advice("kvctl put", err); !strings.Contains(got, "may have been applied") {
			t.Errorf("%v: got advice %q, want that for an unknown outcome", cause, got)
		}
	}
}

// forgetfulNode fails writes with an unknown outcome, and has no record of them afterwards.
type forgetfulNode struct{ unresponsiveNode }

func (*forgetfulNode) Batch(s grpc.BidiStreamingServer[kvdpb.BatchRequest, kvdpb.BatchResponse]) error {
	for {
		req, err := s.Recv()
		if err != nil {
			return err
		}
		if err := s.Send(&kvdpb.BatchResponse{Id: req.Id, Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_INTERNAL}}); err != nil {
			return err
		}
	}
}

func (*forgetfulNode) Settle(context.Context, *kvdpb.SettleRequest) (*kvdpb.SettleResponse, error) {
	st, err := status.New(codes.FailedPrecondition, "expired").WithDetails(&kvdpb.Error{Reason: kvdpb.Reason_REASON_REQUEST_EXPIRED})
	if err != nil {
		return nil, err
	}
	return nil, st.Err()
}

// singleLease grants one lease, and records its revocation.
type singleLease struct {
	kvdpb.UnimplementedLeaseServer
	revoked atomic.Bool
}

func (*singleLease) Grant(context.Context, *kvdpb.LeaseGrantRequest) (*kvdpb.LeaseGrantResponse, error) {
	return &kvdpb.LeaseGrantResponse{Lease: 1}, nil
}

func (l *singleLease) Revoke(context.Context, *kvdpb.LeaseRevokeRequest) (*kvdpb.LeaseRevokeResponse, error) {
	l.revoked.Store(true)
	return new(kvdpb.LeaseRevokeResponse), nil
}

// TestExpiredPutKeepsLease: put --ttl does not revoke its lease if the key may have been written, which would delete the key.
func TestExpiredPutKeepsLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var lease singleLease
		addr := clitest.StartNode(t, func(s *grpc.Server) {
			kvdpb.RegisterKVServer(s, new(forgetfulNode))
			kvdpb.RegisterLeaseServer(s, &lease)
		})

		got, _, stderr := clitest.Run(t, program, "put", "k", "v", "--ttl", "1h", "--endpoints", addr)
		if got != cli.ExitOutcomeUnknown {
			t.Errorf("got status %d (%s), want %d", got, stderr, cli.ExitOutcomeUnknown)
		}
		if lease.revoked.Load() {
			t.Error("got a revocation, want none")
		}
	})
}
