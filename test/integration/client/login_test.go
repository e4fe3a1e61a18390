package client_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// newCA returns a new CA whose certificate is three years old.
func newCA(t *testing.T) *ca.Authority {
	t.Helper()
	a, err := ca.New(time.Now().AddDate(-3, 0, 0))
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// serverCredentials returns the credentials of a port with a certificate of node n1 that was issued at the given time.
// If plaintext is set, the port also accepts connections without TLS.
func serverCredentials(t *testing.T, a *ca.Authority, since time.Time, plaintext bool) credentials.TransportCredentials {
	t.Helper()
	f, err := a.IssueNode("n1", nil, since)
	if err != nil {
		t.Fatal(err)
	}
	src, err := secure.Open(secure.Config{Node: "n1", Read: func() (secure.Files, error) { return f, nil }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(src.Close)
	return grpctls.ServerCredentials(secure.Port{TLS: src.ConfigFromClients(secure.ProtoHTTP2), AllowsPlaintext: func() bool { return plaintext }})
}

// writeTemp writes a temporary file, and returns its path.
func writeTemp(t *testing.T, name string, data []byte) string {
	t.Helper()
	name = filepath.Join(t.TempDir(), name)
	if err := os.WriteFile(name, data, 0o600); err != nil {
		t.Fatal(err)
	}
	return name
}

// caFile returns the path of a file with the certificate of a CA.
func caFile(t *testing.T, a *ca.Authority) string { return writeTemp(t, "ca.crt", a.TrustedPEM()) }

// TestTLS: a client uses TLS with a directory, with the CA file, or with a custom configuration. If certificates are the
// reason why it cannot reach a node, requests fail immediately with an error that says so.
func TestTLS(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		a, other := newCA(t), newCA(t)
		var written []string
		serve := func(name string, creds credentials.TransportCredentials) {
			t.Cleanup(f.startNode(name, &fakeNode{creds: creds, clusterMap: newClusterMap("c", 1, 2, name), onBatch: acknowledgeWrites(5, &written)}))
		}
		serve("both", serverCredentials(t, a, time.Now(), true))
		serve("only", serverCredentials(t, a, time.Now(), false))
		serve("expired", serverCredentials(t, a, time.Now().AddDate(-2, 0, 0), false))
		serve("early", serverCredentials(t, a, time.Now().AddDate(0, 0, 2), false))
		serve("plain", nil)

		pool := x509.NewCertPool()
		pool.AddCert(a.SigningCertificate())
		for _, c := range []struct {
			name, node string
			cfg        client.Config
			want       []string // parts of the error; nil: the put succeeds
		}{
			{"file of the CA", "only", client.Config{TLSDir: caFile(t, a)}, nil},
			{"folder", "both", client.Config{TLSDir: filepath.Dir(caFile(t, a))}, nil},
			{"own configuration", "only", client.Config{TLS: &tls.Config{RootCAs: pool}}, nil},
			{"plaintext where allowed", "both", client.Config{}, nil},
			{"plaintext", "only", client.Config{}, []string{"only:7400", "requires TLS"}},
			{"node without TLS", "plain", client.Config{TLSDir: caFile(t, a)}, []string{"plain:7400", "does not use TLS"}},
			{"another CA", "only", client.Config{TLSDir: caFile(t, other)}, []string{"only:7400", "node n1 was signed by", "kvctl cert show"}},
			{"own configuration with another CA", "only", client.Config{TLS: &tls.Config{RootCAs: x509.NewCertPool()}}, []string{"node n1 was signed by"}},
			{"expired", "expired", client.Config{TLSDir: caFile(t, a)}, []string{"node n1 expired on", "kvctl cert renew"}},
			{"certificate from the future", "early", client.Config{TLSDir: caFile(t, a)}, nil},
		} {
			cl, done := f.connect(c.cfg, c.node)
			began := time.Now()
			_, err := cl.Put(timeoutContext(t, time.Minute), "k", nil)
			elapsed := time.Since(began)
			done()

			if (err != nil) != (len(c.want) > 0) || (err != nil && !errors.Is(err, client.ErrUnavailable)) || elapsed > 100*time.Millisecond {
				t.Errorf("%s, after %v: %v", c.name, elapsed, err)
				continue
			}
			for _, part := range c.want {
				if !strings.Contains(err.Error(), part) {
					t.Errorf("%s: %v, want %q in it", c.name, err, part)
				}
			}
		}
	})
}

// tokenAuthenticator returns an authenticate function for fake nodes that accepts only calls with the token.
func tokenAuthenticator(token *string) func(context.Context) error {
	return func(ctx context.Context) error {
		if md, _ := metadata.FromIncomingContext(ctx); len(md["authorization"]) == 1 && md["authorization"][0] == "Bearer "+*token {
			return nil
		}
		return rpcError(codes.Unauthenticated, &kvdpb.Error{Reason: kvdpb.Reason_REASON_UNAUTHENTICATED, Message: "unknown token"})
	}
}

// TestCallsWithWrongToken: requests without a token, or with a wrong one, fail immediately.
func TestCallsWithWrongToken(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		a, token := newCA(t), "kvd_good"
		var written []string
		defer f.startNode("n1", &fakeNode{
			creds:        serverCredentials(t, a, time.Now(), false),
			authenticate: tokenAuthenticator(&token),
			clusterMap:   newClusterMap("c", 1, 2, "n1"),
			onBatch:      acknowledgeWrites(5, &written),
		})()

		for _, c := range []struct {
			name string
			cfg  client.Config
			want error
		}{
			{"token", client.Config{Token: token}, nil},
			{"file", client.Config{TokenFile: writeTemp(t, "token", []byte(token+"\n"))}, nil},
			{"none", client.Config{}, client.ErrUnauthenticated},
			{"wrong", client.Config{Token: "kvd_bad"}, client.ErrUnauthenticated},
		} {
			c.cfg.TLSDir = caFile(t, a)
			cl, done := f.connect(c.cfg, "n1")
			began := time.Now()
			_, err := cl.Put(timeoutContext(t, time.Minute), "k", nil)
			if elapsed := time.Since(began); !errors.Is(err, c.want) || errors.Is(err, client.ErrUnavailable) || elapsed > 100*time.Millisecond {
				t.Errorf("%s: %v after %v", c.name, err, elapsed)
			}
			done()
		}
	})
}

// remoteConn pretends to lead to another host, because the client sends its token to the local machine even without
// TLS.
type remoteConn struct{ net.Conn }

func (remoteConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 7400} }

// TestNoTokenWithoutTLS: the client does not send its token over a network without TLS.
func TestNoTokenWithoutTLS(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		a, token := newCA(t), "kvd_good"
		var written []string
		n := &fakeNode{
			creds:        serverCredentials(t, a, time.Now(), true),
			authenticate: tokenAuthenticator(&token),
			clusterMap:   newClusterMap("c", 1, 2, "n1"),
			onBatch:      acknowledgeWrites(5, &written),
		}
		defer f.startNode("n1", n)()

		for _, dir := range []string{"", caFile(t, a)} {
			var want error
			if dir == "" {
				want = secure.ErrTokenInClear
			}
			cl, err := client.New(client.Config{
				Endpoints: []string{clientAddr("n1")},
				Token:     token,
				TLSDir:    dir,
				Dial: func(ctx context.Context, addr string) (net.Conn, error) {
					conn, err := f.net.Host(clientHost).Dial(ctx, addr)
					return remoteConn{conn}, err
				},
			})
			if err != nil {
				t.Fatal(err)
			}

			began := time.Now()
			if _, err := cl.Put(timeoutContext(t, time.Minute), "k", nil); !errors.Is(err, want) || time.Since(began) > 100*time.Millisecond {
				t.Errorf("with the TLS folder %q: %v after %v", dir, err, time.Since(began))
			}
			if len(n.metadataByMethod) > 0 && want != nil {
				t.Errorf("the client sent calls: %v", n.metadataByMethod)
			}
			cl.Close()
		}
	})
}

// TestTokenFileChanges: a client notices a new token in its file: soon by itself, and immediately when the old token is
// rejected. It reopens its streams with the new token, and a watch misses no change.
func TestTokenFileChanges(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		token := "kvd_one"
		file := writeTemp(t, "token", []byte(token))
		var written []string
		n := &fakeNode{authenticate: tokenAuthenticator(&token), clusterMap: newClusterMap("c", 1, 1, "n1"), onBatch: acknowledgeWrites(5, &written)}
		var after []uint64 // start revisions of the watches
		n.onWatch = func(req *kvdpb.WatchRequest) []*kvdpb.WatchResponse {
			create := req.GetCreate()
			if create == nil {
				return nil
			}
			after = append(after, create.After)
			return []*kvdpb.WatchResponse{
				{Joined: []uint64{create.Watch}, Complete: create.After},
				{
					Complete: create.After + 1,
					Events:   []*kvdpb.WatchEvent{{Watches: []uint64{create.Watch}, Kv: &kvdpb.KeyValue{Key: []byte("k"), ModRevision: create.After + 1}}},
				},
			}
		}
		defer f.startNode("n1", n)()

		cl, done := f.connect(client.Config{TokenFile: file}, "n1")
		defer done()
		put := func(want error) {
			t.Helper()
			if _, err := cl.Put(timeoutContext(t, time.Minute), "k", nil); !errors.Is(err, want) {
				t.Errorf("put: %v", err)
			}
		}
		put(nil)

		ctx, stop := context.WithCancel(timeoutContext(t, time.Hour))
		defer stop()
		seen := make(chan uint64, 10)
		go func() {
			defer close(seen)
			for u, err := range cl.Watch(ctx, client.FromRevision(2)) {
				if err != nil {
					return
				}
				for _, e := range u.Events {
					seen <- e.KV.ModRevision
				}
			}
		}()
		if rev := <-seen; rev != 2 {
			t.Errorf("the first event of the watch has revision %d, want 2", rev)
		}

		writeToken := func(to string) {
			if err := os.WriteFile(file, []byte(to), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		writeToken("kvd_two")
		time.Sleep(time.Minute) // the node still accepts the first token
		n.withLock(func() {
			if streams := n.metadataByMethod[kvdpb.KV_Watch_FullMethodName]; len(streams) < 2 {
				t.Errorf("the client has opened %d watch streams, want one for each token", len(streams))
			}
		})

		token = "kvd_two"
		put(nil)
		token = "kvd_three"
		put(client.ErrUnauthenticated)
		writeToken("kvd_three")
		put(nil)

		stop()
		for range seen {
		}
	})
}

// TestOldCertificateRevoked: once nodes reject the certificate of a running client, it authenticates with the new one in
// its directory.
func TestOldCertificateRevoked(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		a, dir := newCA(t), t.TempDir()
		var revokedBefore time.Time
		authenticate := func(ctx context.Context) error {
			if p, _ := peer.FromContext(ctx); !p.AuthInfo.(grpctls.Info).IssuedAt.Before(revokedBefore) {
				return nil
			}
			return rpcError(codes.Unauthenticated, &kvdpb.Error{Reason: kvdpb.Reason_REASON_UNAUTHENTICATED, Message: "old certificate"})
		}

		var written []string
		n := &fakeNode{
			creds:        serverCredentials(t, a, time.Now(), false),
			authenticate: authenticate,
			clusterMap:   newClusterMap("c", 1, 1, "n1"),
			onBatch:      acknowledgeWrites(5, &written),
		}
		defer f.startNode("n1", n)()

		renew := func() {
			time.Sleep(time.Minute)
			files, err := a.IssueUser("alice", time.Now())
			if err := errors.Join(err, cluster.WriteCertificates(dir, files)); err != nil {
				t.Fatal(err)
			}
		}
		renew()

		cl, done := f.connect(client.Config{TLSDir: dir}, "n1")
		defer done()
		put := func(phase string, want error) {
			t.Helper()
			if _, err := cl.Put(timeoutContext(t, time.Minute), "k", nil); !errors.Is(err, want) {
				t.Errorf("a put %s: %v", phase, err)
			}
		}

		put("with the first certificate", nil)
		renew()
		n.withLock(func() { revokedBefore = time.Now() })
		put("after the first certificate was replaced and revoked", nil)

		n.withLock(func() { revokedBefore = time.Now().Add(time.Second) })
		put("with a revoked certificate", client.ErrUnauthenticated)
		renew()
		put("after the second certificate was revoked and replaced", nil)
	})
}

// TestTokenFileOptional: with TokenFileOptional, a client can start before its token file exists. It uses the token
// once the file is there.
func TestTokenFileOptional(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		token, file := "kvd_one", filepath.Join(t.TempDir(), "token")
		var written []string
		defer f.startNode("n1", &fakeNode{
			authenticate: tokenAuthenticator(&token),
			clusterMap:   newClusterMap("c", 1, 1, "n1"),
			onBatch:      acknowledgeWrites(5, &written),
		})()

		if _, err := client.New(client.Config{Endpoints: []string{"n1:7400"}, TokenFile: file}); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("without the file: %v", err)
		}

		cl, done := f.connect(client.Config{TokenFile: file, TokenFileOptional: true}, "n1")
		defer done()
		if _, err := cl.Put(timeoutContext(t, time.Minute), "k", nil); !errors.Is(err, client.ErrUnauthenticated) {
			t.Errorf("a put without a token: %v", err)
		}

		if err := os.WriteFile(file, []byte(token), 0o600); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		if _, err := cl.Put(timeoutContext(t, time.Minute), "k", nil); err != nil {
			t.Error(err)
		}
	})
}

// TestOnlyAdminSocket: if the only endpoint is the socket for administrators, which serves no keys, calls fail with an
// error that suggests HOST:PORT.
func TestOnlyAdminSocket(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, _ *fakeNetwork) {
		cl, err := client.New(client.Config{Endpoints: []string{"unix:" + filepath.Join(t.TempDir(), "admin.sock")}})
		if err != nil {
			t.Fatal(err)
		}
		defer cl.Close()
		began := time.Now()
		_, putErr := cl.Put(timeoutContext(t, time.Minute), "k", nil)
		_, mapErr := cl.Admin().ClusterMap(timeoutContext(t, time.Minute))
		for _, err := range []error{putErr, mapErr} {
			if !errors.Is(err, client.ErrUnavailable) || !strings.Contains(err.Error(), "HOST:PORT") || time.Since(began) > time.Second {
				t.Errorf("after %v: %v", time.Since(began), err)
			}
		}
	})
}
