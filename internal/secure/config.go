package secure

import (
	"crypto/tls"
	"net"
)

// Protocols that are negotiated in the handshake (ALPN). A client that connects to a peer port fails there.
const (
	protoPeer  = "kvd-peer"
	ProtoHTTP2 = "h2"
	ProtoHTTP1 = "http/1.1"
)

// ConfigToNode returns the configuration for dialing the peer port of the named node.
func (s *Source) ConfigToNode(name string) *tls.Config {
	return s.clientConfig(peerPolicy{check: requireNodeName(name)}, protoPeer)
}

// ConfigFromNodes returns the configuration of a peer port. The handshake only proves that the peer is a node: the
// caller has to compare the name in its greeting with PeerOf.
func (s *Source) ConfigFromNodes() *tls.Config {
	cfg := s.serverConfig(peerPolicy{check: requireNode}, protoPeer)
	cfg.ClientAuth = tls.RequireAnyClientCert
	return cfg
}

// ConfigToServer returns the configuration for dialing a client port at a host name or address.
func (s *Source) ConfigToServer(host string) *tls.Config {
	cfg := s.clientConfig(peerPolicy{check: requireServer(host)}, ProtoHTTP2)
	cfg.ServerName = host
	return cfg
}

// ConfigFromClients returns the configuration of a client port or HTTP port. It accepts TLS 1.2, because some proxies
// and older libraries support nothing newer. kvd's own clients require TLS 1.3, so an attacker cannot downgrade them.
func (s *Source) ConfigFromClients(protocols ...string) *tls.Config {
	cfg := s.serverConfig(peerPolicy{optional: true, check: requireUserName}, protocols...)
	cfg.MinVersion = tls.VersionTLS12
	// These are the cipher suites that HTTP/2 allows. The TLS 1.3 suites are not configurable.
	cfg.CipherSuites = []uint16{
		tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
		tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
		tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
		tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
		tls.TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
		tls.TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
	}
	return cfg
}

// baseConfig returns the common part of all configurations. VerifyConnection replaces the verification by crypto/tls, which
// would require host names and key usages. Session tickets are disabled, because resumed connections would otherwise skip
// checks of the full handshake.
func (s *Source) baseConfig(policy peerPolicy, protocols []string) *tls.Config {
	return &tls.Config{
		MinVersion:                  tls.VersionTLS13,
		NextProtos:                  protocols,
		Time:                        s.cfg.WallClock,
		SessionTicketsDisabled:      true,
		DynamicRecordSizingDisabled: true,
		VerifyConnection: func(state tls.ConnectionState) error {
			return s.current.Load().verify(state.PeerCertificates, policy, s.cfg.WallClock())
		},
	}
}

func (s *Source) clientConfig(policy peerPolicy, protocols ...string) *tls.Config {
	cfg := s.baseConfig(policy, protocols)
	// VerifyConnection verifies the peer instead; see baseConfig.
	cfg.InsecureSkipVerify = true
	cfg.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		current := s.current.Load()
		if current.ownCertificate == nil {
			return new(tls.Certificate), nil
		}
		// Report an expired certificate here: the peer would reject it, but could not say why.
		return current.ownCertificate, current.checkExpiry(s.cfg.WallClock())
	}
	return cfg
}

func (s *Source) serverConfig(policy peerPolicy, protocols ...string) *tls.Config {
	cfg := s.baseConfig(policy, protocols)
	cfg.ClientAuth = tls.RequestClientCert
	cfg.GetCertificate = func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
		if cert := s.current.Load().ownCertificate; cert != nil {
			return cert, nil
		}
		return nil, ErrNoCertificate
	}
	return cfg
}

// PeerOf returns the identity of the peer of a connection, after the handshake. It is empty if the peer has no certificate,
// or if the connection has no TLS.
func PeerOf(conn net.Conn) Identity {
	c, ok := conn.(interface{ ConnectionState() tls.ConnectionState })
	if !ok {
		return Identity{}
	}
	state := c.ConnectionState()
	if !state.HandshakeComplete || len(state.PeerCertificates) == 0 {
		return Identity{}
	}

	identity, err := IdentityOf(state.PeerCertificates[0])
	if err != nil {
		return Identity{} // cannot happen, because verify rejects such a certificate
	}
	return identity
}
