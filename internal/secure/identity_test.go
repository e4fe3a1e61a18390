package secure_test

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"net/url"
	"reflect"
	"strings"
	"testing"
	"unicode"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
)

func fuzzServerConfig(f *testing.F) *tls.Config {
	a, err := ca.New(caStart)
	if err != nil {
		f.Fatal(err)
	}
	files, err := a.IssueNode("n1", nil, caStart)
	if err != nil {
		f.Fatal(err)
	}
	s, err := secure.Open(secure.Config{Node: "n1", WallClock: newClock(caStart).now, Read: func() (secure.Files, error) { return files, nil }})
	if err != nil {
		f.Fatal(err)
	}
	f.Cleanup(s.Close)
	return s.ConfigFromClients("h2")
}

func newCertificate(common string, hosts []string, uris ...string) (*x509.Certificate, error) {
	cert := &x509.Certificate{Subject: pkix.Name{CommonName: common}, DNSNames: hosts}
	for _, text := range uris {
		uri, err := url.Parse(text) // as crypto/x509 does
		if err != nil {
			return nil, err
		}
		cert.URIs = append(cert.URIs, uri)
	}
	return cert, nil
}

// TestNames: a certificate belongs to one node or user, or has names that a user's record can list.
func TestNames(t *testing.T) {
	for _, c := range []struct {
		common  string
		hosts   []string
		uris    []string
		want    secure.Identity
		wantErr string // what the error says; empty: none
	}{
		{uris: []string{"kvd:node/n1"}, want: secure.Identity{Node: "n1"}},
		{uris: []string{"kvd:user/alice"}, want: secure.Identity{User: "alice"}},
		{uris: []string{"kvd:user/J%C3%B6rg%20M"}, want: secure.Identity{User: "Jörg M"}},
		{common: "root", hosts: []string{"db1"}, uris: []string{"kvd:node/n1", "spiffe://x/root"}, want: secure.Identity{Node: "n1"}},
		{
			common: "kube-apiserver",
			hosts:  []string{"API.example.com"},
			uris:   []string{"spiffe://x/ns/a", "https://example.com"},
			want:   secure.Identity{Names: []string{"spiffe://x/ns/a", "dns:api.example.com", "cn:kube-apiserver"}},
		},
		{common: "kvd:user/root", want: secure.Identity{Names: []string{"cn:kvd:user/root"}}},
		{common: "a\nb", hosts: []string{""}, uris: []string{"spiffe://x/%61", "spiffe://u@x/a", "spiffe://x:1/a", "spiffe:a"}},
		{uris: []string{"kvd:node/n1", "kvd:node/n2"}, wantErr: "node n1 and node n2"},
		{uris: []string{"kvd:node/n1", "kvd:user/alice"}, wantErr: "expected one name"},
		{uris: []string{"kvd:node/"}, wantErr: "expected kvd:node/NAME"},
		{uris: []string{"kvd:node/a/b"}, wantErr: "expected kvd:node/NAME"},
		{uris: []string{"kvd:node/a%2Fb"}, wantErr: "expected kvd:node/NAME"},
		{uris: []string{"kvd:node/%6E1"}, wantErr: "expected kvd:node/NAME"},
		{uris: []string{"kvd:node/n1?x"}, wantErr: "expected kvd:node/NAME"},
		{uris: []string{"kvd:node/n1#x"}, wantErr: "expected kvd:node/NAME"},
		{uris: []string{"kvd://node/n1"}, wantErr: "expected kvd:node/NAME"},
		{uris: []string{"kvd:node/a%0Ab"}, wantErr: "expected kvd:node/NAME"},
		{uris: []string{"kvd:admin/alice"}, wantErr: "expected kvd:node/NAME"},
		{uris: []string{"kvd:user/" + strings.Repeat("a", secure.MaxNameBytes+1)}, wantErr: "expected kvd:node/NAME"},
	} {
		cert, err := newCertificate(c.common, c.hosts, c.uris...)
		if err != nil {
			t.Fatal(err)
		}

		got, err := secure.IdentityOf(cert)
		if c.wantErr != "" {
			if err == nil || !strings.Contains(err.Error(), c.wantErr) {
				t.Errorf("%q: %v, %v, want an error with %q", c.uris, got, err, c.wantErr)
			}
			continue
		}
		if err != nil || !reflect.DeepEqual(got, c.want) {
			t.Errorf("%q: %+v, %v, want %+v", c.uris, got, err, c.want)
		}
	}
}

// FuzzNames: each name has a single spelling, so that certificates with different names never belong to the same node or
// user. All names are printable.
func FuzzNames(f *testing.F) {
	f.Add("", "", "kvd:node/n1", "kvd:user/alice")
	f.Add("root", "db1.example.com", "spiffe://x/a", "kvd:user/%C3%B6")
	f.Add("\x00", "a b", "KVD:node/n1", "kvd:node/%zz")

	f.Fuzz(func(t *testing.T, common, host, a, b string) {
		cert, err := newCertificate(common, []string{host}, a, b)
		if err != nil {
			return
		}
		identity, err := secure.IdentityOf(cert)
		if err != nil {
			if !reflect.DeepEqual(identity, secure.Identity{}) {
				t.Fatalf("%+v alongside the error %v", identity, err)
			}
			return
		}

		if identity.Node != "" || identity.User != "" {
			uri, err := identity.URI()
			if err != nil || (uri.String() != cert.URIs[0].String() && uri.String() != cert.URIs[1].String()) {
				t.Fatalf("%q, %q are of %v, whose name is %v: %v", a, b, identity, uri, err)
			}
			if (identity.Node != "") == (identity.User != "") || identity.Names != nil {
				t.Fatalf("%q, %q are of %+v", a, b, identity)
			}
		}
		for _, name := range identity.Names {
			kind, rest, _ := strings.Cut(name, ":")
			if !strings.Contains("spiffe dns cn", kind) || rest == "" || strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) }) {
				t.Fatalf("%q is a name", name)
			}
		}
	})
}

// TestCertificateNames: CheckForeignName accepts exactly the names that certificates of other CAs can have.
func TestCertificateNames(t *testing.T) {
	for name, ok := range map[string]bool{
		"cn:kube-apiserver-etcd-client": true, "dns:db1.example.com": true, "spiffe://example.com/cart": true,
		"": false, "cart": false, "cn:": false, "dns:DB1": false, "dns:10.0.0.1": false, "cn:a\nb": false,
		"spiffe:cart": false, "spiffe://Example.com/cart": false, "spiffe://example.com/%41": false, "kvd:user/cart": false,
	} {
		if err := secure.CheckForeignName(name); (err == nil) != ok {
			t.Errorf("%q: %v", name, err)
		}
	}
}
