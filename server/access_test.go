package server_test

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// accessClient returns a client of the service Access at a client port, or at a socket with the address unix:PATH.
func accessClient(t *testing.T, addr string, opts ...grpc.DialOption) kvdpb.AccessClient {
	t.Helper()
	conn, err := grpc.NewClient(addr, append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(wire.Codec{}), grpc.MaxCallRecvMsgSize(server.MaxMessageBytes)))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return kvdpb.NewAccessClient(conn)
}

// contextWithToken returns the context of calls with a token.
func contextWithToken(t *testing.T, token string) context.Context {
	return metadata.AppendToOutgoingContext(testContext(t), "authorization", "Bearer "+token)
}

func addUserRequest(c *kvdpb.UserChange) *kvdpb.ChangeAccessRequest {
	c.Create = true
	return &kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_User{User: c}}}
}

func setAuthModeRequest(to kvdpb.AccessState_Rights) *kvdpb.ChangeAccessRequest {
	return &kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_Rights{Rights: to}}}
}

func revokeTokenRequest(id string) *kvdpb.ChangeAccessRequest {
	return &kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_RevokeToken{RevokeToken: id}}}
}

// logText is a log in memory.
type logText struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logText) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *logText) contains(text string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return bytes.Contains(l.text.Bytes(), []byte(text))
}

// TestFirstAndLastAdministrator creates a new cluster's first administrator, enables authentication, loses the only token,
// and regains access through the socket. No token appears in the node's log or data.
func TestFirstAndLastAdministrator(t *testing.T) {
	dir, log := t.TempDir(), new(logText)
	cfg := singleNodeConfig(dir)
	cfg.AdminSocket = filepath.Join(dir, "admin.sock")
	cfg.Logger = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	n := openNode(t, cfg)
	eventually(t, n.Ready)
	socket, port := accessClient(t, "unix:"+cfg.AdminSocket), accessClient(t, n.ClientAddr())
	if info, err := os.Stat(cfg.AdminSocket); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the socket: %v, error %v", info, err)
	}

	me, err := socket.WhoAmI(testContext(t), new(kvdpb.WhoAmIRequest))
	if err != nil || me.Credential != "socket" || me.Node != "n1" || len(me.Grants) != 1 {
		t.Errorf("by the socket: %v, error %v", me, err)
	}

	// The first unauthenticated caller cannot take over the cluster.
	root := addUserRequest(&kvdpb.UserChange{Name: "root", AddRoles: []string{"admin"}, Token: new(kvdpb.Token)})
	_, err = port.ChangeAccess(testContext(t), root)
	wantReason(t, err, kvdpb.Reason_REASON_DENIED)
	created, err := socket.ChangeAccess(testContext(t), root)
	if err != nil || len(created.Nodes) != 1 || created.Token == "" || !strings.Contains(created.Token, created.TokenId) {
		t.Fatalf("%v, error %v", created, err)
	}

	enableAuth := setAuthModeRequest(kvdpb.AccessState_RIGHTS_ON)
	_, err = socket.ChangeAccess(testContext(t), enableAuth)
	if e := wantReason(t, err, kvdpb.Reason_REASON_REFUSED); !strings.Contains(e.GetMessage(), "to prevent a lockout") {
		t.Errorf("error %v", err)
	}
	if _, err := port.ChangeAccess(contextWithToken(t, created.Token), enableAuth); err != nil {
		t.Fatal(err)
	}
	_, err = port.GetAccess(testContext(t), new(kvdpb.GetAccessRequest))
	wantReason(t, err, kvdpb.Reason_REASON_UNAUTHENTICATED)
	known, err := port.WhoAmI(contextWithToken(t, created.Token), new(kvdpb.WhoAmIRequest))
	if err != nil || known.User != "root" || known.Node != "n1" {
		t.Fatalf("with a token: %v, error %v", known, err)
	}

	// Unauthenticated callers get no information about the cluster, and their headers are ignored.
	for _, h := range []*kvdpb.Header{nil, {Cluster: 1}, {Revision: 2 * known.Header.Revision}} {
		stranger, err := port.WhoAmI(testContext(t), &kvdpb.WhoAmIRequest{Header: h})
		if err != nil || stranger.User != "anonymous" || stranger.Header != nil || stranger.Node != "" {
			t.Errorf("without credentials, with %v: %v, error %v", h, stranger, err)
		}
	}

	access, err := port.GetAccess(contextWithToken(t, created.Token), new(kvdpb.GetAccessRequest))
	if err != nil || len(access.Tokens) != 1 || access.Tokens[0].Id != created.TokenId || len(access.Tokens[0].Hash) != 0 {
		t.Errorf("%v, error %v", access, err)
	}
	callers, err := port.GetCallers(contextWithToken(t, created.Token), new(kvdpb.GetCallersRequest))
	if err != nil || len(callers.Callers) != 1 || callers.Callers[0].User != "anonymous" || callers.Callers[0].Refused == 0 || callers.Callers[0].Example == "" {
		t.Errorf("%v, error %v", callers, err)
	}

	// Only the response that creates a token may contain it.
	_, err = port.ChangeAccess(contextWithToken(t, created.Token), addUserRequest(&kvdpb.UserChange{Name: created.Token}))
	wantReason(t, err, kvdpb.Reason_REASON_INVALID)
	if _, err := socket.ChangeAccess(testContext(t), revokeTokenRequest(created.Token)); err != nil {
		t.Fatal(err)
	}
	_, err = port.GetAccess(contextWithToken(t, created.Token), new(kvdpb.GetAccessRequest))
	wantReason(t, err, kvdpb.Reason_REASON_UNAUTHENTICATED)

	reissued, err := socket.ChangeAccess(testContext(t), &kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{
		What: &kvdpb.AccessChange_AddToken{AddToken: &kvdpb.Token{User: "root"}},
	}})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := port.GetAccess(contextWithToken(t, reissued.Token), new(kvdpb.GetAccessRequest)); err != nil {
		t.Error(err)
	}

	closeNode(t, n)
	for _, token := range []string{created.Token, reissued.Token} {
		secret := token[14:]
		if log.contains(secret) {
			t.Error("a token is in the node's log")
		}
		if path := findFileWith(t, dir, secret); path != "" {
			t.Errorf("a token is in %s", path)
		}
	}
	if findFileWith(t, dir, reissued.TokenId) == "" {
		t.Error("the search finds nothing that is there")
	}
}

// findFileWith returns a file below a directory that contains a text.
func findFileWith(t *testing.T, dir, text string) (found string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		data, err := os.ReadFile(path)
		if bytes.Contains(data, []byte(text)) {
			found = path
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return found
}

// TestChangeWithoutMajority: without a majority, users cannot be changed, and the node reports that immediately.
func TestChangeWithoutMajority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := sim.Start(t, sim.Config{})
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		admin := accessClient(t, "passthrough:///"+net.JoinHostPort("n3", sim.AdminPort), grpc.WithContextDialer(c.Net.Host("admin").Dial))
		changed, err := admin.ChangeAccess(testContext(t), addUserRequest(&kvdpb.UserChange{Name: "cart"}))
		if err != nil || len(changed.Nodes) != 3 {
			t.Fatalf("%v, error %v", changed, err)
		}

		c.StopNode("n1")
		c.StopNode("n2")
		eventually(t, func() error {
			_, err := admin.ChangeAccess(testContext(t), addUserRequest(&kvdpb.UserChange{Name: "late"}))
			if e := errorDetail(err); e.GetReason() != kvdpb.Reason_REASON_UNAVAILABLE || !strings.Contains(e.Message, "requires a quorum") {
				return errors.Join(errNotYet, err)
			}
			return nil
		})
		if me, err := admin.GetAccess(testContext(t), new(kvdpb.GetAccessRequest)); err != nil || len(me.Users) != 1 {
			t.Errorf("%v, error %v", me, err)
		}
	})
}

// TestAdminSocketPath starts nodes with different files at the path of the socket.
func TestAdminSocketPath(t *testing.T) {
	dir := t.TempDir()
	path := func(name string) string { return filepath.Join(dir, name) }
	stale, err := net.ListenUnix("unix", &net.UnixAddr{Name: path("stale"), Net: "unix"})
	if err != nil {
		t.Fatal(err)
	}
	stale.SetUnlinkOnClose(false) // as if the process had been killed
	stale.Close()
	living, err := net.Listen("unix", path("living"))
	if err != nil {
		t.Fatal(err)
	}
	defer living.Close()
	if err := os.WriteFile(path("file"), nil, 0o600); err != nil {
		t.Fatal(err)
	}

	long := strings.Repeat("x", 100)
	for _, c := range []struct{ dataDir, socket, want string }{
		{"a", path("stale"), ""},
		{"b", path("new/socket"), ""},
		{"c", path("living"), "in use by another process"},
		{"d", path("file"), "is not a socket"},
		{"e", path(long), "the limit for a Unix socket"},
		{long, path(long + "/admin.sock"), ""}, // the default path: the node starts without the socket
	} {
		cfg := singleNodeConfig(path(c.dataDir))
		cfg.AdminSocket = c.socket
		n, err := server.Open(t.Context(), cfg)
		if err != nil {
			if c.want == "" || !strings.Contains(err.Error(), c.want) || !strings.Contains(err.Error(), "--admin-socket") {
				t.Errorf("%s: error %v, want %q", c.socket, err, c.want)
			}
			continue
		}

		if c.want != "" {
			t.Errorf("%s: it starts", c.socket)
		}
		closeNode(t, n)
		if _, err := os.Lstat(c.socket); !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, os.ErrInvalid) {
			t.Errorf("%s is left behind: %v", c.socket, err)
		}
	}

	if conn, err := net.DialTimeout("unix", path("living"), poll.Timeout()); err != nil {
		t.Errorf("the other process's socket is gone: %v", err)
	} else {
		conn.Close()
	}
}

// TestDisabledUserKeepsLocks: when a user is disabled, the response says which locks it keeps, and for how long.
func TestDisabledUserKeepsLocks(t *testing.T) {
	cfg := singleNodeConfig(t.TempDir())
	cfg.AdminSocket = filepath.Join(cfg.DataDir, "admin.sock")
	n := openNode(t, cfg)
	eventually(t, n.Ready)
	socket := accessClient(t, "unix:"+cfg.AdminSocket)

	created, err := socket.ChangeAccess(testContext(t), addUserRequest(&kvdpb.UserChange{Name: "cart", Token: new(kvdpb.Token)}))
	if err != nil {
		t.Fatal(err)
	}
	_, err = kvdpb.NewLockClient(dial(t, n.ClientAddr())).Write(contextWithToken(t, created.Token), &kvdpb.LockRequest{
		Attempt: &kvdpb.Attempt{ClientId: 7, Seq: 1, FirstRev: 1},
		Op:      &kvdpb.LockOp{Name: []byte("shop/open"), Op: &kvdpb.LockOp_Acquire{Acquire: &kvdpb.LockAcquire{TtlMs: 600_000}}},
	})
	if err != nil {
		t.Fatal(err)
	}

	disabled := true
	changed, err := socket.ChangeAccess(testContext(t), &kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{
		What: &kvdpb.AccessChange_User{User: &kvdpb.UserChange{Name: "cart", Disabled: &disabled}},
	}})
	const want = "leases held by cart, expiring within 10m0s: 1, with the locks shop/open. Run `kvctl lease revoke "
	if err != nil || len(changed.Notes) != 1 || !strings.HasPrefix(changed.Notes[0], want) {
		t.Errorf("%v, error %v, want the note %q", changed, err, want)
	}
}
