package cluster

import (
	"context"
	"crypto/tls"
	"net"
	"strings"

	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
)

// SocketPrefix marks an endpoint as the path of an admin socket. Admin sockets only manage users, roles and tokens.
const SocketPrefix = "unix:"

// openCerts returns the certificates in Config.TLSDir, or nil if it is empty.
func openCerts(cfg *Config) (*secure.Source, error) {
	if cfg.TLSDir == "" {
		return nil, nil
	}
	return secure.Open(secure.Config{Read: secure.DirReader(cfg.TLSDir), Logger: cfg.Logger})
}

// tlsConfig returns a function that builds the TLS configuration for a host, or nil if the client uses plaintext.
func (c *Cluster) tlsConfig() func(host string) *tls.Config {
	switch {
	case c.certs != nil:
		return c.certs.ConfigToServer
	case c.cfg.TLS != nil:
		return func(host string) *tls.Config { return secure.ConfigToServer(c.cfg.TLS, host) }
	default:
		return nil
	}
}

// linkCredentials performs the TLS handshake of a link, and records why it failed.
type linkCredentials struct {
	credentials.TransportCredentials
	link *link
}

func (l *link) credentials() credentials.TransportCredentials {
	if l.node().adminSocket != "" {
		return linkCredentials{grpctls.ClientCredentials(nil), l} // plaintext
	}
	return linkCredentials{grpctls.ClientCredentials(l.node().cluster.tlsConfig()), l}
}

// Clone implements credentials.TransportCredentials.
func (h linkCredentials) Clone() credentials.TransportCredentials { return h }

// ClientHandshake implements credentials.TransportCredentials.
func (h linkCredentials) ClientHandshake(
	ctx context.Context, _ string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	secured, info, err := h.TransportCredentials.ClientHandshake(ctx, h.link.node().addr, conn)
	h.link.private.Store(err == nil && isPrivate(conn, info))
	exposesToken := err == nil && h.link.node().login().token != "" && !h.link.private.Load()
	if exposesToken {
		_ = conn.Close()
		err = secure.ErrTokenInClear
	}

	if err != nil {
		h.link.setConnectErr(err)
		if source := h.link.node().cluster.certs; source != nil {
			_ = source.Reload() // the files may have been renewed; Reload logs its own errors
		}
		return nil, nil, err
	}
	return &greetingCheckConn{Conn: grpctls.WithPooledReads(secured), link: h.link}, info, nil
}

// isPrivate reports whether the connection is safe from eavesdropping on the network.
func isPrivate(conn net.Conn, info credentials.AuthInfo) bool {
	if i, ok := info.(grpctls.Info); ok && i.HasTLS() {
		return true
	}
	switch addr := conn.RemoteAddr(); addr.Network() {
	case "unix", "pipe":
		return true
	default:
		return secure.IsLoopback(addr.String())
	}
}

// adminSocketPath returns the path of an endpoint that is an administrator socket, or "".
func adminSocketPath(endpoint string) string {
	path, ok := strings.CutPrefix(endpoint, SocketPrefix)
	if !ok {
		return ""
	}
	return strings.TrimPrefix(path, "//") // the form unix:///PATH
}

// CertificateWarning returns a problem with the client's certificates that an operator should fix, or nil.
func (c *Cluster) CertificateWarning() error {
	if c.certs == nil {
		return nil
	}
	return c.certs.Warning()
}
