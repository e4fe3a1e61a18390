package ca

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net"
	"net/url"
	"regexp"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
)

const (
	// Lifetime is how long a CA is valid. LeafLifetime applies to the certificates that it signs.
	Lifetime     = 10 * 365 * 24 * time.Hour
	LeafLifetime = 365 * 24 * time.Hour
	// clockSlack is how far the clocks of other hosts may be behind when they see a new certificate.
	clockSlack = time.Hour
)

// Types of PEM blocks.
const (
	pemCertificate = "CERTIFICATE"
	pemKey         = "PRIVATE KEY"
)

// Authority signs certificates.
type Authority struct {
	cert       *x509.Certificate
	key        *ecdsa.PrivateKey
	trustedPEM []byte // cert and the other trusted CAs
	// Hint describes a possible mistake in the cluster key; usually empty.
	Hint string
}

// New creates a CA that is valid from now on.
func New(now time.Time) (*Authority, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	serial, err := newSerial()
	if err != nil {
		return nil, err
	}
	return selfSigned(key, serial, now.Add(-clockSlack), now.Add(Lifetime))
}

// selfSigned creates the certificate of a CA. The same arguments always result in the same certificate.
func selfSigned(key *ecdsa.PrivateKey, serial *big.Int, from, to time.Time) (*Authority, error) {
	public, err := key.PublicKey.Bytes()
	if err != nil {
		return nil, err
	}

	id := sha256.Sum256(public)
	template := &x509.Certificate{
		SerialNumber:          serial,
		Subject:               pkix.Name{CommonName: fmt.Sprintf("kvd CA %x", id[:4])},
		NotBefore:             from,
		NotAfter:              to,
		IsCA:                  true,
		BasicConstraintsValid: true,
		MaxPathLenZero:        true,
		KeyUsage:              x509.KeyUsageCertSign,
		SubjectKeyId:          id[:20],
	}

	// Without a source of randomness, the signature is deterministic.
	der, err := x509.CreateCertificate(nil /* rand */, template, template, key.Public(), key)
	if err != nil {
		return nil, err
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, err
	}
	return &Authority{cert: cert, key: key, trustedPEM: encode(pemCertificate, der)}, nil
}

// Load loads a CA from its PEM files. It trusts all of the certificates, and signs with the one that matches key.
func Load(certificates, key []byte) (*Authority, error) {
	certs, err := secure.ParseCertificates(certificates)
	if err != nil {
		return nil, err
	}

	block, _ := pem.Decode(key)
	if block == nil || block.Type != pemKey {
		return nil, errors.New("no PEM-encoded private key (PKCS #8) found")
	}
	parsed, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	if err != nil {
		return nil, err
	}
	private, ok := parsed.(*ecdsa.PrivateKey)
	if !ok {
		return nil, fmt.Errorf("unsupported key type %T: expected ECDSA", parsed)
	}

	for _, cert := range certs {
		if private.PublicKey.Equal(cert.PublicKey) && cert.IsCA {
			return &Authority{cert: cert, key: private, trustedPEM: certificates}, nil
		}
	}
	return nil, errors.New("the key does not match any of the CA's certificates")
}

// TrustedPEM returns all trusted CA certificates in PEM.
func (a *Authority) TrustedPEM() []byte { return a.trustedPEM }

// SigningCertificate returns the CA certificate that is used to sign.
func (a *Authority) SigningCertificate() *x509.Certificate { return a.cert }

// Trusts reports whether a certificate was signed by one of the trusted CAs, even if it has expired.
func (a *Authority) Trusts(cert *x509.Certificate) bool {
	signers, err := secure.ParseCertificates(a.trustedPEM)
	if err != nil {
		return false
	}
	return slices.ContainsFunc(signers, func(signer *x509.Certificate) bool {
		return cert.CheckSignatureFrom(signer) == nil
	})
}

// Key returns the private key of the CA in PEM.
func (a *Authority) Key() ([]byte, error) { return encodeKey(a.key) }

// IssueNode creates a certificate for a node and the host names and addresses at which it is reachable. Only third-party
// clients verify the hosts.
func (a *Authority) IssueNode(name string, hosts []string, now time.Time) (secure.Files, error) {
	t, err := identityTemplate(secure.Identity{Node: name}, hosts)
	if err != nil {
		return secure.Files{}, err
	}
	return a.issue(t, now)
}

// IssueUser creates a certificate for a user.
func (a *Authority) IssueUser(name string, now time.Time) (secure.Files, error) {
	t, err := identityTemplate(secure.Identity{User: name}, nil /* hosts */)
	if err != nil {
		return secure.Files{}, err
	}
	return a.issue(t, now)
}

// IssueServer creates a certificate that has only host names, as a CA that does not know kvd would.
func (a *Authority) IssueServer(hosts []string, now time.Time) (secure.Files, error) {
	t, err := template(hosts)
	if err != nil {
		return secure.Files{}, err
	}
	return a.issue(t, now)
}

// Renew creates a certificate with a new key for the same names and hosts as old.
func (a *Authority) Renew(old *x509.Certificate, now time.Time) (secure.Files, error) {
	t := &x509.Certificate{
		Subject:     old.Subject,
		URIs:        old.URIs,
		DNSNames:    old.DNSNames,
		IPAddresses: old.IPAddresses,
	}
	return a.issue(t, now)
}

// identityTemplate returns an unsigned certificate for a node or user.
func identityTemplate(identity secure.Identity, hosts []string) (*x509.Certificate, error) {
	t, err := template(hosts)
	if err != nil {
		return nil, err
	}
	uri, err := identity.URI()
	if err != nil {
		return nil, err
	}

	t.URIs = []*url.URL{uri}
	t.Subject.CommonName = identity.Node + identity.User
	return t, nil
}

func template(hosts []string) (*x509.Certificate, error) {
	t := new(x509.Certificate)
	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			t.IPAddresses = append(t.IPAddresses, ip)
			continue
		}
		if err := CheckHost(host); err != nil {
			return nil, err
		}
		t.DNSNames = append(t.DNSNames, host)
	}
	return t, nil
}

// CheckHost returns an error if a certificate cannot be issued for a host.
func CheckHost(host string) error {
	if net.ParseIP(host) == nil && !hostName.MatchString(host) {
		return fmt.Errorf("invalid host %q: expected a name such as db1.example.com or an IP address, without a port", host)
	}
	return nil
}

// hostName matches DNS names, and names of containers, which may contain underscores.
var hostName = regexp.MustCompile(`^(\*\.)?[A-Za-z0-9_]([A-Za-z0-9_.-]{0,251}[A-Za-z0-9_])?$`)

// issue signs a certificate that is valid from now, with its validity clamped to the CA's.
func (a *Authority) issue(cert *x509.Certificate, now time.Time) (secure.Files, error) {
	if now.Before(a.cert.NotBefore) || now.After(a.cert.NotAfter) {
		return secure.Files{}, fmt.Errorf("CA %q is valid from %s to %s, but the local time is %s: fix the clock, or create a new CA",
			a.cert.Subject.CommonName, formatDay(a.cert.NotBefore), formatDay(a.cert.NotAfter), formatDay(now))
	}

	cert.NotBefore, cert.NotAfter = now, now.Add(LeafLifetime)
	if len(cert.DNSNames)+len(cert.IPAddresses) > 0 {
		// Backdate server certificates, because third-party clients with a slow clock would reject them. User certificates need an
		// exact NotBefore, because an administrator can revoke all that were issued before a given time.
		cert.NotBefore = now.Add(-clockSlack)
	}

	if cert.NotBefore.Before(a.cert.NotBefore) {
		cert.NotBefore = a.cert.NotBefore
	}
	if cert.NotAfter.After(a.cert.NotAfter) {
		cert.NotAfter = a.cert.NotAfter
	}
	return a.sign(cert)
}

// sign creates a key, and a signed certificate for it.
func (a *Authority) sign(cert *x509.Certificate) (secure.Files, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return secure.Files{}, err
	}
	cert.SerialNumber, err = newSerial()
	if err != nil {
		return secure.Files{}, err
	}

	cert.KeyUsage = x509.KeyUsageDigitalSignature
	cert.BasicConstraintsValid = true
	cert.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	// Some clients, such as HAProxy, can verify the CA without the host name. They would accept a user as a server.
	if identity, err := secure.IdentityOf(cert); err != nil || identity.User == "" {
		cert.ExtKeyUsage = append(cert.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
	}

	der, err := x509.CreateCertificate(rand.Reader, cert, a.cert, key.Public(), a.key)
	if err != nil {
		return secure.Files{}, err
	}
	private, err := encodeKey(key)
	return secure.Files{CA: bytes.Clone(a.trustedPEM), Certificate: encode(pemCertificate, der), Key: private}, err
}

func formatDay(t time.Time) string { return t.UTC().Format(time.DateOnly) }

func newSerial() (*big.Int, error) {
	limit := new(big.Int).Lsh(big.NewInt(1), 127)
	return rand.Int(rand.Reader, limit)
}

func encode(kind string, der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
}

func encodeKey(key *ecdsa.PrivateKey) ([]byte, error) {
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	return encode(pemKey, der), nil
}
