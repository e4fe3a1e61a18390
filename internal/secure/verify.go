package secure

import (
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"time"
)

// peerPolicy defines what a role requires of the peer's certificate, beyond a valid chain to the CA.
type peerPolicy struct {
	optional bool // the peer may have no certificate
	check    func(peer Identity, cert *x509.Certificate) error
}

// verify decides whether a peer is accepted. It is the only function that does, for all roles.
func (s *credentials) verify(chain []*x509.Certificate, policy peerPolicy, now time.Time) error {
	if len(chain) == 0 {
		if policy.optional {
			return nil
		}
		return &causeError{ErrNoCertificate,
			"the peer presented no certificate: nodes need one signed by this cluster's CA ('kvctl cert create-node')"}
	}

	peer, err := IdentityOf(chain[0])
	if err != nil {
		return &causeError{ErrWrongName, err.Error()}
	}
	if _, err := s.verifyChain(chain, now); err != nil {
		return err
	}
	return policy.check(peer, chain[0])
}

// verifyChain returns the chains from the first certificate to a trusted CA, or an error if there is no valid one.
func (s *credentials) verifyChain(chain []*x509.Certificate, now time.Time) ([][]*x509.Certificate, error) {
	cert := chain[0]
	opts := s.verifyOptions(chain, now)
	paths, rejection := cert.Verify(opts)
	if rejection == nil {
		return paths, nil
	}

	// The certificate is rejected. To find out why, verify it again as of the beginning of its validity: if it was valid
	// then, it has expired.
	name := ownerText(cert)
	opts.CurrentTime = cert.NotBefore
	paths, err := cert.Verify(opts)
	switch {
	case errors.As(err, new(x509.UnknownAuthorityError)):
		issuer := caName(cert.Issuer.CommonName, cert.Issuer.String())
		text := fmt.Sprintf("the certificate of %s was signed by %q, but %s trusts %s: "+
			"use the %s of this cluster (compare them with 'kvctl cert show')",
			name, issuer, s.files.Location, s.caNames(), CAFile)
		if s.files.Hint != "" {
			text += "; " + s.files.Hint
		}
		return nil, &causeError{ErrUnknownCA, text}
	case err != nil:
		return nil, &causeError{ErrInvalid, fmt.Sprintf("the certificate of %s was rejected: %v", name, err)}
	case issuedByClusterKey(paths[0]):
		return paths, nil
	}

	if err := checkNotExpired(cert, "the certificate of "+name, renewHint, now); err != nil {
		return nil, err
	}
	return nil, &causeError{ErrExpired, fmt.Sprintf("the CA that signed the certificate of %s is not valid at %s: %v",
		name, clockText(now), rejection)}
}

// verifyOptions returns the options for verifying a chain. A certificate is accepted even before its validity begins: only
// its CA can have issued it, and otherwise a host whose clock is behind would be locked out.
func (s *credentials) verifyOptions(chain []*x509.Certificate, now time.Time) x509.VerifyOptions {
	if from := chain[0].NotBefore; now.Before(from) {
		now = from
	}

	opts := x509.VerifyOptions{
		Roots:         s.pool,
		Intermediates: x509.NewCertPool(),
		CurrentTime:   now,
		// Key usages are ignored, because public CAs no longer issue client certificates.
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	}
	for _, c := range chain[1:] {
		opts.Intermediates.AddCert(c)
	}
	return opts
}

// The CA of a cluster key is always valid, so that TLS does not depend on clocks.
var (
	ClusterKeyCAStart = time.Date(1950, 1, 1, 0, 0, 0, 0, time.UTC)
	ClusterKeyCAEnd   = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC) // means "no expiry" in RFC 5280
)

// issuedByClusterKey reports whether a node has issued the certificate itself, with a cluster key. Such certificates never
// expire. Nodes of earlier releases limit theirs to a month, by their own clocks, so the limit is ignored.
func issuedByClusterKey(chain []*x509.Certificate) bool {
	owner, err := IdentityOf(chain[0])
	if err != nil || owner.Node == "" {
		return false
	}
	root := chain[len(chain)-1]
	return root.NotBefore.Equal(ClusterKeyCAStart) && root.NotAfter.Equal(ClusterKeyCAEnd)
}

// renewHint says how to renew a certificate. It can appear on any host, so it says where to run the command.
const renewHint = "renew it with 'kvctl cert renew DIR' on the host that has ca.key, and copy DIR back; no restart is needed"

// checkNotExpired returns an error if a certificate has expired. subject describes the certificate.
func checkNotExpired(cert *x509.Certificate, subject, hint string, now time.Time) error {
	if !now.After(cert.NotAfter) {
		return nil
	}
	return &causeError{ErrExpired, fmt.Sprintf("%s expired on %s, and the local time is %s: fix the clock, or %s",
		subject, clockText(cert.NotAfter), clockText(now), hint)}
}

// ownerText describes the owner of a certificate that was not verified yet.
func ownerText(cert *x509.Certificate) string {
	owner, err := IdentityOf(cert)
	if err != nil {
		return "an unknown identity"
	}
	return owner.String()
}

func (s *credentials) caNames() string {
	if len(s.roots) == 0 {
		return "others"
	}
	names := make([]string, len(s.roots))
	for i, root := range s.roots {
		names[i] = fmt.Sprintf("%q", caName(root.Subject.CommonName, root.Subject.String()))
	}
	return strings.Join(names, ", ")
}

func caName(common, full string) string {
	if common != "" {
		return common
	}
	return full
}

func clockText(t time.Time) string { return t.UTC().Format("2006-01-02 15:04 UTC") }

// requireNode requires the certificate of a node.
func requireNode(peer Identity, _ *x509.Certificate) error {
	if peer.Node == "" {
		return &causeError{ErrWrongName, peer.String() + " is not a node: this port accepts only certificates named kvd:node/NAME"}
	}
	return nil
}

// requireNodeName requires the certificate of the named node.
func requireNodeName(name string) func(Identity, *x509.Certificate) error {
	return func(peer Identity, cert *x509.Certificate) error {
		if err := requireNode(peer, cert); err != nil {
			return err
		}
		if name == "" || peer.Node != name {
			text := fmt.Sprintf("reached node %s instead of node %s: check the addresses that the nodes advertise", peer.Node, name)
			return &causeError{ErrWrongName, text}
		}
		return nil
	}
}

// requireServer requires the certificate of a node, or one for the host if it was not created for kvd.
func requireServer(host string) func(Identity, *x509.Certificate) error {
	return func(peer Identity, cert *x509.Certificate) error {
		switch {
		case peer.Node != "":
			return nil
		case peer.User != "":
			return &causeError{ErrWrongName, peer.String() + " responded instead of a node: check the address"}
		}

		if err := cert.VerifyHostname(host); host == "" || err != nil {
			text := fmt.Sprintf("the certificate is neither a node certificate (kvd:node/NAME) nor valid for host %q: %v", host, err)
			return &causeError{ErrWrongName, text}
		}
		return nil
	}
}

// requireUserName requires a name that can identify a user.
func requireUserName(peer Identity, _ *x509.Certificate) error {
	if peer.Node == "" && peer.User == "" && len(peer.Names) == 0 {
		return &causeError{ErrWrongName, "the certificate has no name: create one with 'kvctl cert create-client NAME'"}
	}
	return nil
}
