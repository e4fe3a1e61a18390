package etcd

import (
	"context"
	"errors"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Authentication errors. They use etcd's messages where etcd has an equivalent.
var (
	errAuthOff        = status.Error(codes.FailedPrecondition, "etcdserver: authentication is not enabled")
	errAuthFailed     = status.Error(codes.InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
	errUserEmpty      = status.Error(codes.InvalidArgument, "etcdserver: user name is empty")
	errManagedByKvctl = status.Error(codes.Unimplemented, "kvd: users, roles and tokens are managed with 'kvctl user', 'kvctl role' and 'kvctl auth'")
)

// unknownMethod handles requests for unsupported methods, most of which manage users.
func unknownMethod(_ any, stream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(stream)
	if strings.HasPrefix(method, "/etcdserverpb.Auth/") {
		return errManagedByKvctl
	}
	return status.Errorf(codes.Unimplemented, "kvd: %s is not supported", method)
}

type authServer struct {
	etcdpb.UnimplementedAuthServer
	*Server
}

// AuthStatus reports whether authentication is enabled.
func (s *authServer) AuthStatus(context.Context, *etcdpb.AuthStatusRequest) (*etcdpb.AuthStatusResponse, error) {
	return &etcdpb.AuthStatusResponse{
		Header:  s.header(0 /* revision */),
		Enabled: s.authMode() == kvdpb.AccessState_RIGHTS_ON,
	}, nil
}

// Authenticate accepts a user's token as the password, and returns it as etcd's token, which the client sends with each
// request. If permissions are only observed, a wrong password returns errAuthOff, after which clients continue
// unauthenticated.
func (s *authServer) Authenticate(ctx context.Context, req *etcdpb.AuthenticateRequest) (*etcdpb.AuthenticateResponse, error) {
	rejection := errAuthFailed
	switch s.authMode() {
	case kvdpb.AccessState_RIGHTS_OFF:
		return nil, errAuthOff
	case kvdpb.AccessState_RIGHTS_OBSERVE:
		rejection = errAuthOff
	}

	if req.Name == "" {
		return nil, errUserEmpty
	}
	if req.Password == "" {
		return nil, rejection
	}

	login, err := s.loginWithToken(ctx, req.Password)
	if err != nil {
		return nil, rejection
	}
	c, release, err := s.clients.Acquire(login)
	if err != nil {
		return nil, rejection
	}

	// Verify that the token is valid and belongs to the named user.
	caller, err := c.Admin().WhoAmI(ctx)
	invalidToken := errors.Is(err, client.ErrUnauthenticated)
	release(invalidToken)
	switch {
	case invalidToken:
		return nil, rejection
	case err != nil:
		return nil, toEtcdError(err)
	case caller.User != req.Name:
		return nil, rejection
	}
	return &etcdpb.AuthenticateResponse{Header: s.header(0 /* revision */), Token: req.Password}, nil
}
