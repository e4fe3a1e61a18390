package grpctls

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/internal/secure"
)

// Info describes the peer of a connection (credentials.AuthInfo, in peer.Peer).
type Info struct {
	credentials.CommonAuthInfo
	Peer     secure.Identity // empty without a certificate
	IssuedAt time.Time       // NotBefore of the peer's certificate
}

// AuthType implements credentials.AuthInfo.
func (i Info) AuthType() string { return protocol(i.SecurityLevel == credentials.PrivacyAndIntegrity) }

// HasTLS reports whether the connection has TLS.
func (i Info) HasTLS() bool { return i.SecurityLevel == credentials.PrivacyAndIntegrity }

// protocol returns the name of the security protocol, which gRPC compares.
func protocol(secured bool) string {
	if secured {
		return "tls"
	}
	return "insecure"
}

// ClientCredentials returns the credentials of a client. configure, such as Source.ConfigToServer, returns the TLS
// configuration for a host. If it is nil, the client uses plaintext.
func ClientCredentials(configure func(host string) *tls.Config) credentials.TransportCredentials {
	return client{configure: configure}
}

type client struct {
	oneSided
	configure func(host string) *tls.Config
}

// ClientHandshake implements credentials.TransportCredentials.
func (c client) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if c.configure == nil {
		return &plainConn{Conn: WithPooledReads(conn)}, InfoOf(conn), nil
	}

	host, _, err := net.SplitHostPort(authority)
	if err != nil {
		host = authority // without a port
	}
	secured, err := secure.HandshakeAsClient(ctx, conn, c.configure(host))
	if err != nil {
		return nil, nil, err
	}
	return newTLSConn(secured), InfoOf(secured), nil
}

func (c client) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: protocol(c.configure != nil)}
}

func (c client) Clone() credentials.TransportCredentials { return c }

// ServerCredentials returns the credentials of a port. They also work for connections from secure.Listen, which have
// completed their handshake.
func ServerCredentials(port secure.Port) credentials.TransportCredentials { return server{port: port} }

type server struct {
	oneSided
	port secure.Port
}

// ServerHandshake implements credentials.TransportCredentials. It needs no timeout, because the gRPC server has set a
// deadline.
func (s server) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	accepted, err := s.port.Accept(context.Background(), conn)
	if errors.Is(err, io.EOF) {
		// Health checks cause an EOF. Unwrap it, so that gRPC does not log it.
		err = io.EOF
	}
	if err != nil {
		return nil, nil, err
	}
	return WithPooledReads(newTLSConn(accepted)), InfoOf(accepted), nil
}

func (s server) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: protocol(true /* secured */)}
}

func (s server) Clone() credentials.TransportCredentials { return s }

// oneSided provides failing stubs for the methods that belong to the other side of a connection.
type oneSided struct{}

var errWrongSide = errors.New("grpctls: these credentials are for the other end")

func (oneSided) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errWrongSide
}

func (oneSided) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errWrongSide
}

// OverrideServerName is deprecated in gRPC.
func (oneSided) OverrideServerName(string) error { return errWrongSide }

// InfoOf returns the Info of a connection, after its handshake.
func InfoOf(conn net.Conn) Info {
	info := Info{
		CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.NoSecurity},
		Peer:           secure.PeerOf(conn),
	}
	if secured, ok := conn.(interface{ ConnectionState() tls.ConnectionState }); ok {
		info.SecurityLevel = credentials.PrivacyAndIntegrity
		if chain := secured.ConnectionState().PeerCertificates; len(chain) > 0 {
			info.IssuedAt = chain[0].NotBefore
		}
	}
	return info
}

// checkTLSRequired adds the address to the error of secure.CheckTLSRequired.
func checkTLSRequired(conn net.Conn, resp []byte) error {
	if err := secure.CheckTLSRequired(resp); err != nil {
		return fmt.Errorf("%s: %w", conn.RemoteAddr(), err)
	}
	return nil
}
