package security

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// nodeWithoutUsers accepts changes to roles, and rejects all others.
type nodeWithoutUsers struct {
	kvdpb.UnimplementedAccessServer
}

func (nodeWithoutUsers) ChangeAccess(_ context.Context, req *kvdpb.ChangeAccessRequest) (*kvdpb.ChangeAccessResponse, error) {
	if req.Change.GetRole() != nil {
		return new(kvdpb.ChangeAccessResponse), nil
	}
	st, err := status.New(codes.FailedPrecondition, "no such user").WithDetails(&kvdpb.Error{Reason: kvdpb.Reason_REASON_REFUSED})
	if err != nil {
		return nil, err
	}
	return nil, st.Err()
}

// TestRoleGrantToUnknownUser: kvctl does not claim that nothing was changed after it has added permissions to the role.
func TestRoleGrantToUnknownUser(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		addr := clitest.StartNode(t, func(s *grpc.Server) { kvdpb.RegisterAccessServer(s, nodeWithoutUsers{}) })
		exit, _, stderr := clitest.Run(t, program, "--endpoints", addr, "role", "grant", "shop", "view", "--user", "typo")
		if exit != cli.ExitConditionFailed {
			t.Errorf("got exit status %d, want %d", exit, cli.ExitConditionFailed)
		}
		if strings.Contains(stderr, "nothing was changed") || !strings.Contains(stderr, "the role was updated") {
			t.Errorf("got %q, want a message that the role was updated", stderr)
		}
	})
}
