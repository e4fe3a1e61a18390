package server_test

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/server"
)

// TestTLSWithoutUsers: a cluster without users can require TLS. Only callers with a certificate of the cluster can undo
// that. An empty change is rejected.
func TestTLSWithoutUsers(t *testing.T) {
	a := newAuthority(t)
	files, err := a.IssueNode("n1", []string{"127.0.0.1"}, time.Now())
	cfg := plaintextClusterConfig(t)
	cfg.TLSDir = writeCertificates(t, files, err)
	n := openNode(t, cfg)
	eventually(t, n.Ready)

	open := func(files secure.Files, err error) kvdpb.AccessClient {
		source, err := secure.Open(secure.Config{Read: secure.DirReader(writeCertificates(t, files, err))})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(source.Close)
		return accessClientOverTLS(t, n.ClientAddr(), grpctls.ClientCredentials(source.ConfigToServer))
	}
	files, err = a.IssueUser("alice", time.Now())
	alice := open(files, err)
	stranger := open(secure.Files{CA: files.CA}, nil)
	set := func(to kvdpb.AccessState_TLS) *kvdpb.ChangeAccessRequest {
		return &kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_Tls{Tls: to}}}
	}

	if me, err := alice.WhoAmI(testContext(t), new(kvdpb.WhoAmIRequest)); err != nil || me.User != "anonymous" ||
		me.Credential != "the certificate of user alice, which does not identify a user" || !me.Tls {
		t.Errorf("%v, error %v", me, err)
	}
	_, err = alice.ChangeAccess(testContext(t), new(kvdpb.ChangeAccessRequest))
	wantReason(t, err, kvdpb.Reason_REASON_INVALID)
	if _, err := alice.ChangeAccess(testContext(t), set(kvdpb.AccessState_TLS_REQUIRE)); err != nil {
		t.Error(err)
	}
	_, err = stranger.ChangeAccess(testContext(t), set(kvdpb.AccessState_TLS_ALLOW))
	wantReason(t, err, kvdpb.Reason_REASON_DENIED)
	if _, err := alice.ChangeAccess(testContext(t), set(kvdpb.AccessState_TLS_ALLOW)); err != nil {
		t.Error(err)
	}
}

// TestPlaintextAPICallersAreListed: plaintext callers of the HTTP API are listed among the clients that requiring TLS
// would lock out.
func TestPlaintextAPICallersAreListed(t *testing.T) {
	a := newAuthority(t)
	files, err := a.IssueNode("n1", []string{"127.0.0.1"}, time.Now())
	cfg := plaintextClusterConfig(t)
	cfg.TLSDir = writeCertificates(t, files, err)
	cfg.Web = func(*server.Node) http.Handler { return http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}) }
	n := openNode(t, cfg)

	req, err := http.NewRequestWithContext(testContext(t), http.MethodGet, "http://"+n.HTTPAddr()+"/v1/keys/a", nil)
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("User-Agent", "script")
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()

	source, err := secure.Open(secure.Config{Read: secure.DirReader(writeCertificates(t, secure.Files{CA: files.CA}, nil))})
	if err != nil {
		t.Fatal(err)
	}
	defer source.Close()
	list, err := accessClientOverTLS(t, n.ClientAddr(), grpctls.ClientCredentials(source.ConfigToServer)).GetCallers(testContext(t), new(kvdpb.GetCallersRequest))
	if err != nil {
		t.Fatal(err)
	}
	if !slices.ContainsFunc(list.Callers, func(c *kvdpb.Caller) bool { return c.Plaintext && c.Version == "script" }) {
		t.Errorf("%s got a response without TLS, and the callers are %v", resp.Status, list.Callers)
	}
}

func accessClientOverTLS(t *testing.T, addr string, creds credentials.TransportCredentials) kvdpb.AccessClient {
	t.Helper()
	conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(creds), grpc.WithDefaultCallOptions(grpc.ForceCodecV2(wire.Codec{})))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return kvdpb.NewAccessClient(conn)
}
