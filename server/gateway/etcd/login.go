package etcd

import (
	"context"
	"errors"
	"strings"
	"sync"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// callState is the state of a call in progress: its client and its share of the server's memory.
type callState struct {
	server   *Server
	caller   gateway.Credentials
	response responseMemory

	mu            sync.Mutex // guards the following fields
	login         gateway.Login
	client        *client.Client // nil until clientOf is called
	releaseClient func(rejected bool)
	loginRejected bool // passed to releaseClient
}

type callStateKey struct{}

// clientOf returns a client that acts with the caller's identity. It must not be used after the request finishes.
func (s *Server) clientOf(ctx context.Context) (*client.Client, error) {
	state, ok := ctx.Value(callStateKey{}).(*callState)
	if !ok {
		return nil, errors.New("etcd: the context does not belong to a request")
	}

	state.mu.Lock()
	defer state.mu.Unlock()
	if state.client != nil {
		return state.client, nil
	}

	var err error
	state.login, err = gateway.ResolveLogin(ctx, s.node, state.caller)
	if err != nil {
		return nil, toEtcdError(err)
	}
	state.client, state.releaseClient, err = s.clients.Acquire(state.login)
	return state.client, toEtcdError(err)
}

// recheckLogin returns an error if the caller's certificate no longer belongs to its user.
func (v *callState) recheckLogin(ctx context.Context) error {
	v.mu.Lock()
	login := v.login
	v.mu.Unlock()

	creds := credentialsOf(ctx, "" /* token */)
	return toEtcdError(login.Recheck(ctx, v.server.node, creds))
}

// verifyToken returns an error if a stream has an invalid token. A stream may hold its client for a long time before it
// sends anything to a node, so streams with invented tokens would fill the pool.
func (s *Server) verifyToken(ctx context.Context) error {
	if s.authMode() != kvdpb.AccessState_RIGHTS_ON || tokenOf(ctx) == "" {
		return nil
	}
	c, err := s.clientOf(ctx)
	if err == nil {
		_, err = c.Admin().WhoAmI(ctx)
	}
	if errors.Is(err, client.ErrUnauthenticated) || errors.Is(err, errInvalidAuthToken) {
		return errInvalidAuthToken
	}
	return nil // other errors are left to the stream
}

// recheckLogin calls callState.recheckLogin for the request that ctx belongs to.
func recheckLogin(ctx context.Context) error {
	if state, ok := ctx.Value(callStateKey{}).(*callState); ok {
		return state.recheckLogin(ctx)
	}
	return nil
}

// mapLoginError returns the error to send to the caller. Callers without credentials get errUserEmpty, because
// errInvalidAuthToken would make their clients try to renew a token.
func (v *callState) mapLoginError(err error) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if !errors.Is(err, errInvalidAuthToken) {
		return err
	}
	if v.login.Token == "" && v.login.User == "" {
		return errUserEmpty
	}
	v.loginRejected = true
	return err
}

// release releases the client and the reserved memory.
func (v *callState) release() {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.response.Close()
	if v.releaseClient != nil {
		v.releaseClient(v.loginRejected)
	}
}

// authMode returns whether the cluster enforces permissions.
func (s *Server) authMode() kvdpb.AccessState_Rights {
	if s.node == nil {
		return kvdpb.AccessState_RIGHTS_OFF
	}
	return s.node.Rights()
}

// loginWithToken returns the login of a request's caller, with the given token.
func (s *Server) loginWithToken(ctx context.Context, token string) (gateway.Login, error) {
	login, err := gateway.ResolveLogin(ctx, s.node, credentialsOf(ctx, token))
	return login, toEtcdError(err)
}

// credentialsOf returns the credentials of a request's caller, with the given token.
func credentialsOf(ctx context.Context, token string) gateway.Credentials {
	creds := gateway.Credentials{Token: token}
	if p, ok := peer.FromContext(ctx); ok {
		creds.Certificate, _ = p.AuthInfo.(grpctls.Info)
		if p.Addr != nil {
			creds.Addr = p.Addr.String()
		}
	}
	return creds
}

// hostOf returns the host of a request's caller.
func hostOf(ctx context.Context) string {
	return share.HostOf(credentialsOf(ctx, "" /* token */).Addr)
}

// tokenOf returns the token in the request metadata. Clients obtain it from Authenticate.
func tokenOf(ctx context.Context) string {
	for _, key := range []string{"token", "authorization"} {
		if values := metadata.ValueFromIncomingContext(ctx, key); len(values) > 0 {
			return strings.TrimPrefix(values[0], "Bearer ")
		}
	}
	return ""
}
