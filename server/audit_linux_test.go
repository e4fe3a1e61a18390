package server_test

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestFullAuditDisk: a node that cannot write its audit log stays available, and warns administrators who change
// permissions.
func TestFullAuditDisk(t *testing.T) {
	cfg := singleNodeConfig(t.TempDir())
	cfg.AdminSocket = filepath.Join(cfg.DataDir, "admin.sock")
	cfg.AuditLog = "/dev/full"
	cfg.AuditLevel = "all"
	n := openNode(t, cfg)
	eventually(t, n.Ready)
	kv := kvdpb.NewKVClient(dial(t, n.ClientAddr()))
	for range 100 {
		if _, err := kv.Put(testContext(t), putReq("k", "v")); err != nil {
			t.Fatal(err)
		}
	}
	made, err := accessClient(t, "unix:"+cfg.AdminSocket).
		ChangeAccess(testContext(t), addUserRequest(&kvdpb.UserChange{Name: "root", AddRoles: []string{"admin"}}))
	if err != nil || !strings.Contains(strings.Join(made.Notes, "\n"), "no space left on device") {
		t.Errorf("notes are %q, %v", made.GetNotes(), err)
	}
	status, err := kvdpb.NewClusterClient(dial(t, n.ClientAddr())).NodeStatus(testContext(t), new(kvdpb.NodeStatusRequest))
	if warnings := strings.Join(status.GetWarnings(), "\n"); !strings.Contains(warnings, "the audit log cannot be written") {
		t.Errorf("warnings = %q, %v, want one about the audit log", warnings, err)
	}
}
