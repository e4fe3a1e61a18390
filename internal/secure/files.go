package secure

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"
)

// Names of the files in a directory of certificates. They are the same as in a Kubernetes secret of type tls.
const (
	CAFile          = "ca.crt"
	CertificateFile = "tls.crt"
	KeyFile         = "tls.key"
)

// Files are the contents of a directory of certificates, in PEM.
type Files struct {
	Location string // where they were read, for messages
	CA       []byte // one or more CA certificates, all of which are trusted
	// Certificate begins with the certificate of this end, to which Key belongs. A client may have neither.
	Certificate, Key []byte
	// Hint describes a possible mistake in the files, which does not make them invalid. It is added to errors about
	// untrusted peers.
	Hint string
}

func (f Files) equal(g Files) bool {
	return bytes.Equal(f.CA, g.CA) && bytes.Equal(f.Certificate, g.Certificate) && bytes.Equal(f.Key, g.Key)
}

// DirReader returns a Config.Read function that reads a directory. For clients without a certificate, dir may instead be a
// file that contains only the CA.
func DirReader(dir string) func() (Files, error) {
	return func() (Files, error) {
		f := Files{Location: dir}
		info, err := os.Stat(dir)
		if err != nil {
			return Files{}, err
		}
		if !info.IsDir() {
			f.CA, err = ReadPEM(dir)
			return f, err
		}

		parts := []struct {
			name string
			data *[]byte
		}{
			{CAFile, &f.CA},
			{CertificateFile, &f.Certificate},
			{KeyFile, &f.Key},
		}
		for _, part := range parts {
			data, err := ReadPEM(filepath.Join(dir, part.name))
			if errors.Is(err, fs.ErrNotExist) && part.name != CAFile {
				continue // the caller decides whether the file is needed
			}
			if err != nil {
				return Files{}, err
			}
			*part.data = data
		}
		return f, nil
	}
}

// credentials are the parsed Files.
type credentials struct {
	files          Files
	roots          []*x509.Certificate
	pool           *x509.CertPool
	ownCertificate *tls.Certificate    // nil for a client without a certificate
	chain          []*x509.Certificate // certificates in ownCertificate
	// trustPath is the path from ownCertificate to a CA; see longestLived. Without ownCertificate, it holds the last CA to
	// expire.
	trustPath []*x509.Certificate
	owner     Identity // owner of the first certificate
}

// oneDirHint is the advice if a file is missing, or does not belong to the others.
const oneDirHint = ": use the files from a single directory created by 'kvctl cert'"

// parseFiles returns an error if the files do not belong together. Expired certificates are accepted.
func parseFiles(f Files, now time.Time) (*credentials, error) {
	roots, err := ParseCertificates(f.CA)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", CAFile, err)
	}
	creds := &credentials{files: f, roots: roots, pool: x509.NewCertPool()}
	for _, root := range roots {
		creds.pool.AddCert(root)
	}

	switch {
	case len(f.Certificate) == 0 && len(f.Key) == 0:
		creds.trustPath = []*x509.Certificate{slices.MaxFunc(roots, byExpiry)}
		return creds, nil
	case len(f.Certificate) == 0:
		return nil, errors.New(CertificateFile + " is missing or empty" + oneDirHint)
	case len(f.Key) == 0:
		return nil, errors.New(KeyFile + " is missing or empty" + oneDirHint)
	}

	creds.chain, err = ParseCertificates(f.Certificate)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", CertificateFile, err)
	}
	pair, err := tls.X509KeyPair(f.Certificate, f.Key)
	if err != nil {
		return nil, keyMismatch(creds.chain, f.Key, err)
	}

	creds.owner, err = IdentityOf(creds.chain[0])
	if err != nil {
		return nil, fmt.Errorf("%s: %w", CertificateFile, err)
	}
	paths, err := creds.verifyChain(creds.chain, beforeExpiry(creds.chain[0], now))
	if err != nil {
		return nil, fmt.Errorf("%s cannot verify %s: %w", CAFile, CertificateFile, err)
	}

	creds.ownCertificate = &pair
	creds.trustPath = longestLived(paths)
	return creds, nil
}

// keyMismatch explains why a key does not match the first certificate of a chain. err is the generic error from
// crypto/tls.
func keyMismatch(chain []*x509.Certificate, key []byte, err error) error {
	if block, _ := pem.Decode(key); block != nil {
		encrypted := block.Type == "ENCRYPTED PRIVATE KEY" || block.Headers["DEK-Info"] != ""
		if encrypted {
			return fmt.Errorf("%s is password-protected, which is not supported: decrypt it with 'openssl pkey -in %s'",
				KeyFile, KeyFile)
		}
	}

	for i, cert := range chain[1:] {
		certPEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert.Raw})
		if _, err := tls.X509KeyPair(certPEM, key); err == nil {
			return fmt.Errorf("%s matches certificate %d in %s: that certificate must come first, before any CA certificates",
				KeyFile, i+2, CertificateFile)
		}
	}
	return fmt.Errorf("%s and %s do not match (%w)%s", CertificateFile, KeyFile, err, oneDirHint)
}

// beforeExpiry returns now, or the end of the certificate's validity if it has expired.
func beforeExpiry(cert *x509.Certificate, now time.Time) time.Time {
	if now.After(cert.NotAfter) {
		return cert.NotAfter
	}
	return now
}

func byExpiry(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

// longestLived returns the chain that stays valid longest, sorted by expiry. There are several if a CA was renewed or
// cross-signed.
func longestLived(chains [][]*x509.Certificate) []*x509.Certificate {
	for _, chain := range chains {
		slices.SortStableFunc(chain, byExpiry)
	}
	return slices.MaxFunc(chains, func(a, b []*x509.Certificate) int { return slices.CompareFunc(a, b, byExpiry) })
}

// pathAt returns the certificates that this end depends on, sorted by expiry.
func (s *credentials) pathAt(now time.Time) []*x509.Certificate {
	// The files may include a successor CA that was not yet valid when they were parsed.
	if s.ownCertificate != nil && now.After(s.trustPath[0].NotAfter) {
		if paths, err := s.verifyChain(s.chain, now); err == nil {
			return longestLived(paths)
		}
	}
	return s.trustPath
}

// describe names a certificate returned by pathAt, and says how to renew it.
func (s *credentials) describe(cert *x509.Certificate) (subject, hint string) {
	if s.ownCertificate == nil {
		return "the CA in " + s.files.Location, "install the cluster's renewed " + CAFile + "; no restart is needed"
	}

	subject = "the certificate in " + s.files.Location
	if cert.Equal(s.chain[0]) {
		return subject, renewHint
	}
	return fmt.Sprintf("the CA %q of %s", caName(cert.Subject.CommonName, cert.Subject.String()), subject),
		"install certificates from a renewed CA; no restart is needed"
}

// checkExpiry returns an error if this end's certificate or one of its CAs has expired.
func (s *credentials) checkExpiry(now time.Time) error {
	if s.ownCertificate == nil {
		return nil
	}
	first := s.pathAt(now)[0]
	subject, hint := s.describe(first)
	return checkNotExpired(first, subject, hint, now)
}

// Check returns an error if the files cannot be used now. Clients do not need a certificate of their own.
func (f Files) Check(now time.Time) error {
	creds, err := parseFiles(f, now)
	if err != nil {
		return fmt.Errorf("certificates in %s: %w", f.Location, err)
	}
	return creds.checkExpiry(now)
}
