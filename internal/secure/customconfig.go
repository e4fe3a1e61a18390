package secure

import (
	"crypto/tls"
	"crypto/x509"
	"time"
)

// ConfigToServer is like Source.ConfigToServer, for applications with their own TLS configuration. It trusts the RootCAs
// of that configuration, and also runs its verification functions.
func ConfigToServer(custom *tls.Config, host string) *tls.Config {
	cfg := custom.Clone()
	if cfg.ServerName == "" {
		cfg.ServerName = host
	}
	cfg.NextProtos = []string{ProtoHTTP2}
	if cfg.InsecureSkipVerify {
		// The application verifies the server itself, or has opted out of verification.
		return cfg
	}

	// crypto/tls would require the host name, which the certificates of nodes may not have.
	cfg.InsecureSkipVerify = true
	cfg.VerifyPeerCertificate = nil
	trusted := &credentials{
		files: Files{Location: "this application"},
		pool:  cfg.RootCAs,
	}
	policy := peerPolicy{check: requireServer(cfg.ServerName)}

	cfg.VerifyConnection = func(state tls.ConnectionState) error {
		now := time.Now()
		if custom.Time != nil {
			now = custom.Time()
		}

		if err := trusted.verify(state.PeerCertificates, policy, now); err != nil {
			return err
		}
		var err error
		state.VerifiedChains, err = trusted.verifyChain(state.PeerCertificates, now)
		if err != nil {
			return err
		}

		if custom.VerifyPeerCertificate != nil {
			if err := custom.VerifyPeerCertificate(rawCertificates(state.PeerCertificates), state.VerifiedChains); err != nil {
				return err
			}
		}
		if custom.VerifyConnection != nil {
			return custom.VerifyConnection(state)
		}
		return nil
	}
	return cfg
}

func rawCertificates(chain []*x509.Certificate) [][]byte {
	raw := make([][]byte, len(chain))
	for i, cert := range chain {
		raw[i] = cert.Raw
	}
	return raw
}
