package web

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/test/harness/testnode"
)

// secureNode pretends that authentication is enabled, and that all certificates belong to ann until they are rejected.
type secureNode struct {
	*embed.Node
	certificatesRejected atomic.Bool
}

func (*secureNode) Rights() kvdpb.AccessState_Rights { return kvdpb.AccessState_RIGHTS_ON }

func (n *secureNode) UserOf(context.Context, grpctls.Info) (string, error) {
	if n.certificatesRejected.Load() {
		return "", nil
	}
	return "ann", nil
}

// startSecureNode starts a node that treats each call as if its caller had a certificate, unless the call has the header
// Anonymous.
func startSecureNode(t *testing.T) (*secureNode, string) {
	t.Helper()
	mux := http.NewServeMux()
	cfg := testnode.Config(t)
	cfg.Web = func(*server.Node) http.Handler { return mux }
	node := &secureNode{Node: testnode.Open(t, cfg)}

	pages, err := node.OpenWeb(node)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(pages.Close)
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Anonymous") == "" {
			r.TLS = &tls.ConnectionState{PeerCertificates: []*x509.Certificate{{NotBefore: time.Unix(1, 0)}}}
		}
		pages.ServeHTTP(w, r)
	})
	return node, node.HTTPAddr()
}

// TestRejectedCertificate: a watch ends once its caller's certificate is rejected.
func TestRejectedCertificate(t *testing.T) {
	node, addr := startSecureNode(t)
	changes := watch(t, addr, "key=a&initial")
	call(t, http.MethodPut, addr, "/v1/keys/a", "1").wantStatus(t, http.StatusOK)
	if e := changes.next(t); e["event"] != "put" {
		t.Fatalf("the first event is %v", e)
	}

	c, err := client.New(client.Config{Endpoints: node.ClientAddrs()})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	node.certificatesRejected.Store(true)
	call(t, http.MethodGet, addr, "/v1/keys/a", "").wantStatus(t, http.StatusForbidden)
	if _, err := c.Put(t.Context(), "a", []byte("secret")); err != nil {
		t.Fatal(err)
	}
	if e := changes.next(t); e["event"] != "error" {
		t.Errorf("after the certificate was rejected, the watch returned %v", e)
	}
}

// TestAnonymousLargeBody: only callers with a login may send a large body, because the node has to keep it in memory.
func TestAnonymousLargeBody(t *testing.T) {
	_, addr := startSecureNode(t)
	call(t, http.MethodPut, addr, "/v1/keys/a", "short", "Anonymous", "yes").wantStatus(t, http.StatusOK) // access control of the cluster is off
	call(t, http.MethodPut, addr, "/v1/keys/a", strings.Repeat("v", 1<<20), "Anonymous", "yes").wantStatus(t, http.StatusUnauthorized)
}
