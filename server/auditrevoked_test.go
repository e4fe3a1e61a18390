package server_test

import (
	"path/filepath"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestAuditNamesRevokedCaller: the audit log names the user of a request whose token is revoked before the request completes.
func TestAuditNamesRevokedCaller(t *testing.T) {
	dir := t.TempDir()
	cfg := singleNodeConfig(dir)
	cfg.AdminSocket = filepath.Join(dir, "admin.sock")
	cfg.AuditLog = filepath.Join(t.TempDir(), "audit.log")
	n := openNode(t, cfg)
	eventually(t, n.Ready)
	addRoot := addUserRequest(&kvdpb.UserChange{Name: "root", AddRoles: []string{"admin"}, Token: new(kvdpb.Token)})
	root, err := accessClient(t, "unix:"+cfg.AdminSocket).ChangeAccess(testContext(t), addRoot)
	if err != nil {
		t.Fatal(err)
	}

	for _, req := range []*kvdpb.ChangeAccessRequest{setAuthModeRequest(kvdpb.AccessState_RIGHTS_ON), revokeTokenRequest(root.TokenId)} {
		if _, err := accessClient(t, n.ClientAddr()).ChangeAccess(contextWithToken(t, root.Token), req); err != nil {
			t.Fatal(err)
		}
	}

	lines := readAudit(t, cfg.AuditLog)
	last := lines[len(lines)-1]
	if got, want := last.User+" "+last.Cred, "root token:"+root.TokenId; got != want {
		t.Errorf("%q: got caller %q, want %q", last.What, got, want)
	}
}
