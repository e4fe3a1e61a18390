package grpcapi

import (
	"context"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
)

// rejectUnknownFields rejects mutating requests that contain fields from a later release. Batch messages are checked
// separately, with their HasUnknown methods.
func (s *service) rejectUnknownFields(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	unknown := false
	switch r := req.(type) {
	case *kvdpb.PutRequest:
		unknown = r.HasUnknown()
	case *kvdpb.TxnRequest:
		unknown = r.HasUnknown()
	default:
		if authz.IsMutating(info.FullMethod) {
			unknown = kvdpb.HasUnknown(req.(proto.Message).ProtoReflect())
		}
	}

	if unknown {
		return nil, apierr.StatusOf(s.errUnknownFields(ctx).Proto)
	}
	return handler(ctx, req)
}

// errUnknownFields returns the error for a write with fields from a later release. Ignoring them could change the meaning
// of the write.
func (s *service) errUnknownFields(ctx context.Context) *apierr.Error {
	install := "the client's release"
	md, _ := metadata.FromIncomingContext(ctx)
	if versions := md.Get(authz.ClientVersionKey); len(versions) > 0 {
		install = fmt.Sprintf("%s (the client's release)", versions[0])
	}
	return apierr.Errorf(kvdpb.Reason_REASON_REFUSED,
		"this node (kvd %s) does not recognize some fields of the request: install %s or later on all nodes", s.version, install)
}
