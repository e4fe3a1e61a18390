package embed_test

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/testnode"
)

var anyServer = &tls.Config{InsecureSkipVerify: true}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func dial(t *testing.T, addr string) *grpc.ClientConn {
	conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(credentials.NewTLS(anyServer)))
	noError(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}

// startWithAuthentication returns a node with all gateways, and an administrator's token.
func startWithAuthentication(t *testing.T, auditLog string) (*embed.Node, string) {
	cfg := configWithGateways(t)
	cfg.AuditLog = auditLog
	cfg.AdminSocket = filepath.Join(cfg.DataDir, "admin.sock")
	cfg.ClusterKeyFile = filepath.Join(t.TempDir(), "cluster.key")
	noError(t, os.WriteFile(cfg.ClusterKeyFile, []byte(strings.Repeat("0123456789abcdef", 4)), 0o600))
	n := testnode.Start(t, cfg)

	socket, err := client.New(client.Config{Endpoints: []string{"unix:" + cfg.AdminSocket}})
	noError(t, err)
	defer socket.Close()
	root, err := socket.Admin().UpdateUser(t.Context(), client.UserChange{Name: "root", Create: true, AddRoles: []string{"admin"}, Token: new(client.NewToken)})
	noError(t, err)

	admin, err := client.New(client.Config{Endpoints: n.ClientAddrs(), Token: root.Token, TLS: anyServer})
	noError(t, err)
	defer admin.Close()
	_, err = admin.Admin().SetAccessMode(t.Context(), client.AccessOn)
	noError(t, err)
	return n, root.Token
}

// sendHTTP sends the body only if the server requests it, and reports whether it did.
func sendHTTP(t *testing.T, addr, request, token, body string) (response string, bodySent bool) {
	conn, err := tls.Dial("tcp", addr, anyServer)
	noError(t, err)
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(poll.Timeout()))

	fmt.Fprintf(conn, "%s HTTP/1.1\r\nHost: %s\r\nAuthorization: %s\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n", request, addr, token, len(body))
	for reader := bufio.NewReader(conn); ; bodySent = true {
		resp, err := http.ReadResponse(reader, nil)
		noError(t, err)
		text, _ := io.ReadAll(resp.Body)
		resp.Body.Close()
		if resp.StatusCode != http.StatusContinue {
			return fmt.Sprintf("%d %s", resp.StatusCode, text), bodySent
		}
		io.WriteString(conn, body)
	}
}

// TestLimits: each port rejects a large request unread if it lacks valid credentials, and undecoded if it has too many elements.
func TestLimits(t *testing.T) {
	auditLog := filepath.Join(t.TempDir(), "audit.log")
	n, token := startWithAuthentication(t, auditLog)
	const elements = 300_000

	list := "[" + strings.Repeat("{},", elements) + "{}]"
	for _, test := range []struct{ addr, request, body, wantMissing, wantInvalid, wantValid string }{
		{n.EtcdAddrs()[0], "POST /v3/kv/txn", `{"compare":` + list + "}", "user name is empty", "invalid auth token", "request is too large"},
		{n.HTTPAddr(), "POST /v1/txn", `{"if":` + list + "}", "401", "401", "too many elements"},
		{n.ConsulAddr(), "PUT /v1/txn", list, "403 Permission denied", "403 ACL not found", "413 the request has too many elements"},
	} {
		for sent, want := range map[string]string{"": test.wantMissing, "invalid": test.wantInvalid, token: test.wantValid} {
			got, bodySent := sendHTTP(t, test.addr, test.request, sent, test.body)
			if !strings.Contains(got, want) {
				t.Errorf("%s: got %.200q, want %q", test.request, got, want)
			}
			if bodySent != (sent == token) {
				t.Errorf("%s with the token %.7q: the body was read: %t", test.request, sent, bodySent)
			}
		}
		if got, _ := sendHTTP(t, test.addr, test.request, strings.Repeat("x", 80<<10), ""); !strings.HasPrefix(got, "431") {
			t.Errorf("%s with a large header: got %.200q, want 431", test.request, got)
		}
	}

	for size, want := range map[int]string{100 << 10: "400", 4 << 20: "413"} {
		got, _ := sendHTTP(t, n.HTTPAddr(), "POST /v1/txn", token, `{"`+strings.Repeat("x", size)+`": 1}`)
		if !strings.HasPrefix(got, want) || len(got) > 10<<10 {
			t.Errorf("a field name of %d bytes: got %.100q (%d bytes), want a short %s", size, got, len(got), want)
		}
	}

	for request, body := range map[string]string{"PUT /v1/txn": `[{"KV": {"Key": "k", "Verb": %q}}]`, "PUT /v1/session/create": `{"Behavior": %q}`} {
		got, _ := sendHTTP(t, n.ConsulAddr(), request, token, fmt.Sprintf(body, strings.Repeat("x", 50<<10)))
		if !strings.Contains(got, "xxx") || len(got) > 10<<10 {
			t.Errorf("%s: got %.100q (%d bytes), want a short error that quotes the field", request, got, len(got))
		}
	}

	kv, etcd := kvdpb.NewKVClient(dial(t, n.ClientAddr())), dial(t, n.EtcdAddrs()[0])
	for sent, want := range map[string]codes.Code{"invalid": codes.Unauthenticated, token: codes.InvalidArgument} {
		ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", sent)
		_, err := kv.Txn(ctx, &kvdpb.TxnRequest{Compares: slices.Repeat([]*kvdpb.Compare{{}}, elements)})
		if status.Code(err) != want {
			t.Errorf("Txn: got %v, want %v", err, want)
		}
		err = etcd.Invoke(ctx, "/etcdserverpb.KV/Txn", &etcdpb.TxnRequest{Compare: slices.Repeat([]*etcdpb.Compare{{}}, elements)}, new(etcdpb.TxnResponse))
		if status.Code(err) != want {
			t.Errorf("etcd Txn: got %v, want %v", err, want)
		}
	}

	// A transaction in a Batch message is decoded separately. Its field 3 has the comparisons.
	batch, err := kv.Batch(metadata.AppendToOutgoingContext(t.Context(), "authorization", token))
	noError(t, err)
	batch.Send(&kvdpb.BatchRequest{Id: 1, Writes: []*kvdpb.WriteOp{{Op: &kvdpb.WriteOp_Txn{Txn: bytes.Repeat([]byte{3<<3 | 2, 0}, elements)}}}})
	if _, err := batch.Recv(); !strings.Contains(fmt.Sprint(err), "too many elements") {
		t.Errorf("Batch: got %v, want too many elements", err)
	}

	// The log limits the rate of failed logins, so it may have only the first one.
	poll.Eventually(t, poll.Timeout(), 10*time.Millisecond, poll.True("a rejection in the audit log", func() bool {
		lines, _ := os.ReadFile(auditLog)
		return bytes.Contains(lines, []byte("etcd.Authenticate"))
	}))
}
