package ca_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
)

var caStart = time.Date(2030, 6, 1, 12, 0, 0, 0, time.UTC)

const (
	secretA = "0f3a91c2d4e5f60718293a4b5c6d7e8f0f3a91c2d4e5f60718293a4b5c6d7e8f"
	secretB = "b0b0c1c2d4e5f60718293a4b5c6d7e8f0f3a91c2d4e5f60718293a4b5c6d7e8f"
)

func deriveAuthority(t *testing.T, key string) *ca.Authority {
	t.Helper()
	a, err := ca.DeriveFromKey([]byte(key))
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// trusts reports whether the CA certificates of a verify a certificate signed by signer.
func trusts(t *testing.T, a, signer *ca.Authority) bool {
	t.Helper()
	f, err := signer.IssueNode("n1", nil, caStart)
	if err != nil {
		t.Fatal(err)
	}
	f.CA = a.TrustedPEM()
	s, err := secure.Open(secure.Config{Node: "n1", Read: func() (secure.Files, error) { return f, nil }, WallClock: func() time.Time { return caStart }})
	if err == nil {
		s.Close()
	}
	return err == nil
}

// TestClusterKey: nodes with the same key have the same CA, and can replace the key in steps.
func TestClusterKey(t *testing.T) {
	a := deriveAuthority(t, secretA+"\n")
	if !bytes.Equal(a.TrustedPEM(), deriveAuthority(t, secretA).TrustedPEM()) {
		t.Error("two nodes have different CAs")
	}

	b := deriveAuthority(t, secretB)
	if trusts(t, a, b) || trusts(t, b, a) {
		t.Error("clusters with different keys trust each other")
	}

	twoKeys := deriveAuthority(t, secretB+"\n"+secretA+"\n") // signs with b
	if !trusts(t, twoKeys, a) || !trusts(t, twoKeys, b) || trusts(t, a, twoKeys) || !trusts(t, b, twoKeys) {
		t.Error("of two keys, the first signs, and both are trusted")
	}

	for key, wantErr := range map[string]string{
		"":                               "no cluster key",
		"secret":                         "at least 32",
		secretA + "\nsecret":             "cluster key 2",
		strings.Repeat(secretA+"\n", 17): "at most 16",
	} {
		if _, err := ca.DeriveFromKey([]byte(key)); err == nil || !strings.Contains(err.Error(), wantErr) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%.20q: %v, want %q, and no secret", key, err, wantErr)
		}
	}
}

// keyFile returns a file with a cluster key, and a function that overwrites it.
func keyFile(t *testing.T, key string) (string, func(string)) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "cluster.key")
	write := func(key string) {
		if err := os.WriteFile(file, []byte(key), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write(key)
	return file, write
}

// openClusterKeySource returns a Source with the certificates that a node derives from a cluster key.
func openClusterKeySource(t *testing.T, file, node string, now time.Time) *secure.Source {
	t.Helper()
	s, err := secure.Open(secure.Config{Node: node, WallClock: func() time.Time { return now }, Read: ca.ClusterKeyIssuer(file, node, []string{"10.0.0.1"})})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

// TestClusterKeyChanges: a node accepts new keys in the documented steps. If its peers would reject it with the new key,
// it keeps the old one, and the error names the likely cause.
func TestClusterKeyChanges(t *testing.T) {
	file, write := keyFile(t, secretA)
	s := openClusterKeySource(t, file, "n1", caStart)
	for _, invalid := range []struct{ key, wantErr string }{
		{"short", "5 characters"},
		{secretB + "\n", "first make all nodes trust"},
		{secretA + secretB + "\n", "cluster key 1 is as long as several"},
		{"\ufeff" + secretA + "\n" + secretB + "\n", "byte-order mark"},
	} {
		write(invalid.key)
		if err := s.Reload(); err == nil || !strings.Contains(err.Error(), invalid.wantErr) || !strings.Contains(err.Error(), file) || s.Warning() == nil {
			t.Errorf("%.20q: %v, want %q and the file; warning %v", invalid.key, err, invalid.wantErr, s.Warning())
		}
	}

	for _, step := range []string{secretA + "\n" + secretB, secretB + "\r\n" + secretA + "\r\n", secretB} {
		write(step)
		if err := errors.Join(s.Reload(), s.Warning()); err != nil {
			t.Errorf("a documented step: %v", err)
		}
	}
}

// TestClusterKeysOfEarlierReleases: files that earlier releases accepted result in the same secrets as there. Other
// encodings are converted to UTF-8 first.
func TestClusterKeysOfEarlierReleases(t *testing.T) {
	utf16 := func(text string) string {
		data := []byte{0xff, 0xfe}
		for _, c := range []byte(text) {
			data = append(data, c, 0)
		}
		return string(data)
	}
	as := func(key string) string { return string(deriveAuthority(t, key).TrustedPEM()) }

	for _, c := range []struct{ name, file, as string }{
		{"line ends of Windows", secretB + "\r\n" + secretA + "\r\n", secretB + " " + secretA},
		{"UTF-16", utf16(secretB + "\r\n" + secretA + "\r\n"), secretB + " " + secretA},
	} {
		if got := deriveAuthority(t, c.file); string(got.TrustedPEM()) != as(c.as) || got.Hint != "" {
			t.Errorf("%s: other secrets, or a doubt: %q", c.name, got.Hint)
		}
	}

	for name, key := range map[string]string{
		"byte-order mark": "\ufeff" + secretA, "UTF-16 without a line end": utf16(secretA),
		"twice as long": secretA + secretB, "no text": strings.Repeat("\xf0\x00\x01\xff", 8),
	} {
		// This is how all releases derive the CA from the bytes of the file.
		raw, err := hkdf.Key(sha256.New, []byte(key), nil, "kvd cluster CA 0", 32)
		if err != nil {
			t.Fatal(err)
		}
		want, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), raw)
		if err != nil {
			t.Fatal(err)
		}
		if got := deriveAuthority(t, key); !want.PublicKey.Equal(got.SigningCertificate().PublicKey) || (got.Hint == "") != (name == "no text") {
			t.Errorf("%s: the secret is another one than on released nodes, or the doubt is wrong: %q", name, got.Hint)
		}
	}
}

// TestClusterKeyIgnoresClocks: with a cluster key, nodes and clients can connect whatever their clocks show. This
// includes nodes of early releases, which limit the validity of their certificates.
func TestClusterKeyIgnoresClocks(t *testing.T) {
	file, _ := keyFile(t, secretA)
	const days = 24 * time.Hour
	accurate := openClusterKeySource(t, file, "n1", caStart)
	dated, err := deriveAuthority(t, secretA).IssueNode("n2", nil, caStart)
	if err != nil {
		t.Fatal(err)
	}

	for _, off := range []time.Duration{-3 * time.Hour, 3 * time.Hour, -33 * days, 33 * days, -60 * 365 * days, 60 * 365 * days} {
		skewed := openClusterKeySource(t, file, "n2", caStart.Add(off))
		if err := errors.Join(skewed.Warning(), skewed.Reload()); err != nil {
			t.Errorf("%v: %v", off, err)
		}

		chain := func(s *secure.Source) tls.ConnectionState {
			cert, err := s.ConfigFromNodes().GetCertificate(nil)
			if err != nil {
				t.Fatal(err)
			}
			return tls.ConnectionState{PeerCertificates: []*x509.Certificate{cert.Leaf}}
		}
		released, err := secure.ParseCertificates(dated.Certificate)
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(accurate.ConfigToNode("n2").VerifyConnection(chain(skewed)), skewed.ConfigToNode("n1").VerifyConnection(chain(accurate)),
			skewed.ConfigToServer("db1").VerifyConnection(chain(accurate)),
			skewed.ConfigToNode("n2").VerifyConnection(tls.ConnectionState{PeerCertificates: released})); err != nil {
			t.Errorf("%v: %v", off, err)
		}

		// Nodes of earlier releases and other clients check the validity.
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(deriveAuthority(t, secretA).TrustedPEM())
		if _, err := chain(skewed).PeerCertificates[0].Verify(x509.VerifyOptions{DNSName: "10.0.0.1", Roots: roots, CurrentTime: caStart}); err != nil {
			t.Errorf("%v: other clients: %v", off, err)
		}
	}
}

// TestClientsThatCheckHostNames: curl and browsers compare a certificate with the host name. They accept a node's certificate.
func TestClientsThatCheckHostNames(t *testing.T) {
	a, err := ca.New(caStart)
	if err != nil {
		t.Fatal(err)
	}
	f, err := a.IssueNode("n1", []string{"10.0.0.1", "db1.example.com", "::1"}, caStart)
	if err != nil {
		t.Fatal(err)
	}
	pair, err := tls.X509KeyPair(f.Certificate, f.Key)
	if err != nil {
		t.Fatal(err)
	}

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(f.CA)
	for host, want := range map[string]bool{"10.0.0.1": true, "db1.example.com": true, "::1": true, "10.0.0.2": false, "n1": false} {
		if _, err := pair.Leaf.Verify(x509.VerifyOptions{DNSName: host, Roots: roots, CurrentTime: caStart}); (err == nil) != want {
			t.Errorf("%s: %v", host, err)
		}
	}

	for _, host := range []string{"", "db1:7400", "a b", "https://db1"} {
		if _, err := a.IssueNode("n1", []string{host}, caStart); err == nil || !strings.Contains(err.Error(), "invalid host") {
			t.Errorf("host %q: %v", host, err)
		}
	}
	for _, name := range []string{"", "..", "a/b", "a\nb", strings.Repeat("a", 65)} {
		if _, err := a.IssueUser(name, caStart); err == nil {
			t.Errorf("user %q has a certificate", name)
		}
	}
}

// TestUserIsNoServer: a client that verifies the CA but not the host name does not accept the certificate of a user as that
// of a server. Nodes still accept older certificates of users that allow both usages.
func TestUserIsNoServer(t *testing.T) {
	a := deriveAuthority(t, secretA)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(a.TrustedPEM())
	leaf := func(f secure.Files, err error) *x509.Certificate {
		t.Helper()
		pair, parseErr := tls.X509KeyPair(f.Certificate, f.Key)
		if err := errors.Join(err, parseErr); err != nil {
			t.Fatal(err)
		}
		return pair.Leaf
	}

	user, node := leaf(a.IssueUser("alice", caStart)), leaf(a.IssueNode("n1", nil, caStart))
	for _, c := range []struct {
		name   string
		cert   *x509.Certificate
		server bool
	}{
		{"a user", user, false}, {"a user, renewed", leaf(a.Renew(user, caStart)), false},
		{"a node", node, true}, {"a node, renewed", leaf(a.Renew(node, caStart)), true},
		{"a server", leaf(a.IssueServer([]string{"db1"}, caStart)), true},
	} {
		for usage, want := range map[x509.ExtKeyUsage]bool{x509.ExtKeyUsageServerAuth: c.server, x509.ExtKeyUsageClientAuth: true} {
			_, err := c.cert.Verify(x509.VerifyOptions{Roots: roots, CurrentTime: caStart, KeyUsages: []x509.ExtKeyUsage{usage}})
			if (err == nil) != want {
				t.Errorf("%s, usage %d: %v", c.name, usage, err)
			}
		}
	}

	data, err := a.Key()
	if err != nil {
		t.Fatal(err)
	}
	block, _ := pem.Decode(data)
	key, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	if err != nil {
		t.Fatal(err)
	}

	released := *user
	released.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	der, err := x509.CreateCertificate(nil, &released, a.SigningCertificate(), user.PublicKey, key)
	if err != nil {
		t.Fatal(err)
	}
	old, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}

	file, _ := keyFile(t, secretA)
	for _, cert := range []*x509.Certificate{old, user} {
		if err := openClusterKeySource(t, file, "n1", caStart).ConfigFromClients().
			VerifyConnection(tls.ConnectionState{PeerCertificates: []*x509.Certificate{cert}}); err != nil {
			t.Errorf("a node rejects a user with usages %v: %v", cert.ExtKeyUsage, err)
		}
	}
}

// TestRenew: a renewed certificate has the same names as the old one, and is not valid longer than the CA.
func TestRenew(t *testing.T) {
	created, err := ca.New(caStart)
	if err != nil {
		t.Fatal(err)
	}
	key, err := created.Key()
	if err != nil {
		t.Fatal(err)
	}
	other := deriveAuthority(t, secretA)
	a, err := ca.Load(append(other.TrustedPEM(), created.TrustedPEM()...), key) // the one of the key is used to sign
	if err != nil {
		t.Fatal(err)
	}

	leaf := func(f secure.Files, err error) *x509.Certificate {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		certs, err := secure.ParseCertificates(f.Certificate)
		if err != nil {
			t.Fatal(err)
		}
		return certs[0]
	}

	old := leaf(a.IssueNode("n1", []string{"10.0.0.1", "db1"}, caStart))
	late := caStart.Add(ca.Lifetime - 24*time.Hour)
	renewed := leaf(a.Renew(old, late))
	identity, err := secure.IdentityOf(renewed)
	if err != nil || identity.Node != "n1" || renewed.VerifyHostname("10.0.0.1") != nil || renewed.VerifyHostname("db1") != nil {
		t.Errorf("renewed for %v, %v, %v: %v", identity, renewed.IPAddresses, renewed.DNSNames, err)
	}
	if !renewed.NotAfter.Equal(created.SigningCertificate().NotAfter) {
		t.Errorf("it ends %v, and the CA %v", renewed.NotAfter, created.SigningCertificate().NotAfter)
	}

	for _, now := range []time.Time{time.Unix(0, 0), caStart.Add(ca.Lifetime + time.Hour)} {
		if _, err := a.Renew(old, now); err == nil || !strings.Contains(err.Error(), "fix the clock") {
			t.Errorf("the CA signs at %v: %v", now, err)
		}
	}
	if _, err := ca.Load(other.TrustedPEM(), key); err == nil {
		t.Error("a CA is loaded with another one's key")
	}
}

// TestStartOfValidity: the validity of a user's certificate begins exactly when it was issued, so that older ones can be
// rejected. A server's begins earlier, for clients whose clocks are behind.
func TestStartOfValidity(t *testing.T) {
	a := deriveAuthority(t, secretA)
	user, err := a.IssueUser("cart", caStart)
	if err != nil {
		t.Fatal(err)
	}
	node, err := a.IssueNode("n1", []string{"db1"}, caStart)
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		files secure.Files
		from  time.Time
	}{{user, caStart}, {node, caStart.Add(-time.Hour)}} {
		certs, err := secure.ParseCertificates(c.files.Certificate)
		if err != nil || !certs[0].NotBefore.Equal(c.from) {
			t.Errorf("%v begins at %v, want %v; error %v", certs[0].URIs, certs[0].NotBefore, c.from, err)
		}
	}
}
