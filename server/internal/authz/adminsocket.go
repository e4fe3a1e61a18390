package authz

import (
	"context"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/server/internal/connlimit"
)

// SocketCredentials returns credentials that identify the operating system user at the other end of a Unix socket.
func SocketCredentials() credentials.TransportCredentials {
	return socketCredentials{insecure.NewCredentials()}
}

type socketCredentials struct {
	credentials.TransportCredentials
}

// socketPeer is the user at the other end of a Unix socket.
type socketPeer struct {
	credentials.CommonAuthInfo
	name string
}

// AuthType implements credentials.AuthInfo.
func (socketPeer) AuthType() string { return "socket" }

// ServerHandshake implements credentials.TransportCredentials.
func (socketCredentials) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	info := socketPeer{
		CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.NoSecurity},
		name:           connlimit.SocketUser(conn),
	}
	return conn, info, nil
}

// Clone implements credentials.TransportCredentials.
func (u socketCredentials) Clone() credentials.TransportCredentials { return u }

// InterceptSocketCall logs in every caller as an administrator, because only the owner of the socket can open it.
// It denies requests whose connection did not use [SocketCredentials].
func (a *Authenticator) InterceptSocketCall(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return nil, errUnauthorized
	}
	user, ok := p.AuthInfo.(socketPeer)
	if !ok {
		return nil, errUnauthorized
	}

	l := &Login{
		auth:          a,
		socketUser:    user.name,
		addr:          user.name,
		clientVersion: MetadataValue(ctx, ClientVersionKey),
	}
	return handler(context.WithValue(ctx, loginKey{}, l), req)
}
