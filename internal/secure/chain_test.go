package secure_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
)

// issueChain returns the files of node n1 with a root, an intermediate and a leaf that expire at the given times. All
// chains have the same keys.
func issueChain(t *testing.T, expiries [3]time.Time) secure.Files {
	var encoded [3][]byte
	var parent *x509.Certificate
	var signer ed25519.PrivateKey
	for i, expiry := range expiries {
		key := ed25519.NewKeyFromSeed(fmt.Appendf(nil, "%032d", i))
		cert := &x509.Certificate{
			Subject:               pkix.Name{CommonName: fmt.Sprint("level ", i)},
			NotBefore:             caStart,
			NotAfter:              expiry,
			IsCA:                  i < 2,
			BasicConstraintsValid: true,
		}
		switch i {
		case 0:
			parent, signer = cert, key
		case 2:
			cert.URIs = []*url.URL{{Scheme: "kvd", Opaque: "node/n1"}}
		}

		der, err := x509.CreateCertificate(rand.Reader, cert, parent, key.Public(), signer)
		if err != nil {
			t.Fatal(err)
		}
		encoded[i] = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
		parent, signer = cert, key
	}

	der, err := x509.MarshalPKCS8PrivateKey(signer)
	if err != nil {
		t.Fatal(err)
	}
	return secure.Files{CA: encoded[0], Certificate: append(encoded[2], encoded[1]...), Key: pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})}
}

// TestChainExpiry: whichever certificate of a chain expires first causes a warning, and a valid replacement loads both
// before and after that, even if the old root remains in the file.
func TestChainExpiry(t *testing.T) {
	soon, late := caStart.AddDate(1, 0, 0), caStart.AddDate(5, 0, 0)
	for first := range 3 {
		for want, offset := range map[string]time.Duration{"expires on": -time.Hour, "expired on": time.Hour} {
			t.Run(fmt.Sprint(first, " ", want), func(t *testing.T) {
				expiries := [3]time.Time{late, late, late}
				renewed := issueChain(t, expiries)
				expiries[first] = soon
				files, clock := issueChain(t, expiries), newClock(caStart)
				source := openSource(t, secure.Config{Node: "n1", WallClock: clock.now, Read: func() (secure.Files, error) { return files, nil }})
				if got := source.Expires(); !got.Equal(soon) {
					t.Errorf("got expiry %v, want %v", got, soon)
				}
				clock.set(soon.Add(offset))
				if err := source.Warning(); err == nil || !strings.Contains(err.Error(), want) {
					t.Errorf("got warning %v, want %q", err, want)
				}

				renewed.CA = append(files.CA, renewed.CA...)
				files = renewed
				if err := source.Reload(); err != nil {
					t.Fatal(err)
				}
				if err := source.Warning(); err != nil {
					t.Errorf("got warning %v after the renewal, want none", err)
				}
			})
		}
	}
}

// TestCAExpiryWithoutCertificate: a client with a token is warned about its copy of the CA, which nodes cannot see.
func TestCAExpiryWithoutCertificate(t *testing.T) {
	soon, late := caStart.AddDate(1, 0, 0), caStart.AddDate(5, 0, 0)
	files, clock := secure.Files{CA: issueChain(t, [3]time.Time{soon, late, late}).CA}, newClock(caStart)
	source := openSource(t, secure.Config{WallClock: clock.now, Read: func() (secure.Files, error) { return files, nil }})
	for want, offset := range map[string]time.Duration{"expires on": -time.Hour, "expired on": time.Hour} {
		clock.set(soon.Add(offset))
		if err := source.Warning(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got warning %v, want %q", err, want)
		}
	}

	files.CA = append(files.CA, issueChain(t, [3]time.Time{late, late, late}).CA...)
	if err := source.Reload(); err != nil {
		t.Fatal(err)
	}
	if err := source.Warning(); err != nil {
		t.Errorf("got warning %v after the renewal, want none", err)
	}
}
