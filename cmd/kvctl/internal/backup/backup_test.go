package backup

import (
	"context"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestNoBackup: scripts can see by the exit status that there is no backup yet.
func TestNoBackup(t *testing.T) {
	empty := t.TempDir()
	for _, place := range []string{empty, filepath.Join(empty, "missing")} {
		for _, command := range []string{"verify", "list"} {
			status, out, errs := clitest.Run(t, program, "backup", command, place)
			if status != cli.ExitNotFound || out != "" || !strings.Contains(errs, "no backup in "+place) {
				t.Errorf("%s %s: status %d, stdout %q, stderr %q", command, place, status, out, errs)
			}
		}
	}
}

// TestRestoreIntoPrefix: with --into, keys keep their names relative to their old directory.
func TestRestoreIntoPrefix(t *testing.T) {
	for _, c := range []struct{ prefix, into, key, want string }{
		{"users/", "", "users/1", "users/1"},
		{"users/", "old/", "users/1", "old/1"},
		{"users/", "old-", "users/1", "old-1"},
		{"item/2", "r/", "item/20", "r/20"},
		{"item/2", "r/", "item/2", "r/2"},
		{"item", "r/", "item/2", "r/item/2"},
		{"item/2", "r/x", "item/20", "r/x0"},
	} {
		f := prefixFlags{prefix: c.prefix, into: c.into}
		if got := f.targetPrefix() + strings.TrimPrefix(c.key, c.prefix); got != c.want {
			t.Errorf("--prefix %s --into %s: %s becomes %s, want %s", c.prefix, c.into, c.key, got, c.want)
		}
	}
}

// TestFolderOfOtherMachine: the name of a backup in alerts, HOST:/DIR, is rejected as a path. Otherwise a second backup
// would begin in a new local directory.
func TestFolderOfOtherMachine(t *testing.T) {
	for place, other := range map[string]bool{"web1:/backups/kvd": true, "/backups": false, "./web1:/backups": false, "backups": false} {
		_, err := new(backupFlags).openArchive(place)
		if (err != nil) != other || (other && !strings.Contains(err.Error(), "run this command on that host with /backups/kvd")) {
			t.Errorf("%s: %v", place, err)
		}
	}
}

// forgetfulNode is a node whose history is compacted all the time, except for what is held.
type forgetfulNode struct {
	kvdpb.UnimplementedKVServer
	kvdpb.UnimplementedBackupServer
	historyHeld atomic.Bool
}

func (f *forgetfulNode) HoldHistory(context.Context, *kvdpb.HoldHistoryRequest) (*kvdpb.HoldHistoryResponse, error) {
	f.historyHeld.Store(true)
	return &kvdpb.HoldHistoryResponse{Header: &kvdpb.ResponseHeader{Revision: 2, Epoch: 1, Shard: 1}, Since: 2}, nil
}

func (f *forgetfulNode) Range(*kvdpb.RangeRequest, grpc.ServerStreamingServer[kvdpb.RangeResponse]) error {
	msg, reason := "all that there is to read here", kvdpb.Reason_REASON_REFUSED
	if !f.historyHeld.Load() {
		msg, reason = "the history was compacted", kvdpb.Reason_REASON_COMPACTED
	}
	st, err := status.New(codes.FailedPrecondition, msg).WithDetails(&kvdpb.Error{Reason: reason, Course: kvdpb.Course_COURSE_FINAL, Message: msg})
	if err != nil {
		return err
	}
	return st.Err()
}

// TestBackupHoldsFirst: 'kvctl compact' does not abort a backup that has just started.
func TestBackupHoldsFirst(t *testing.T) {
	node := new(forgetfulNode)
	addr := clitest.StartNode(t, func(s *grpc.Server) {
		kvdpb.RegisterKVServer(s, node)
		kvdpb.RegisterBackupServer(s, node)
	})
	if _, _, errs := clitest.Run(t, program, "backup", "create", t.TempDir(), "--endpoints", addr); !strings.Contains(errs, "all that there is") {
		t.Errorf("it has said %q", errs)
	}
}

// TestBackupProgress: the progress has no size while all keys are still buffered.
func TestBackupProgress(t *testing.T) {
	for stored, want := range map[int64]string{0: "7 keys", 2048: "7 keys  2.0 KiB stored"} {
		if got := backupProgressText(7, stored); got != want {
			t.Errorf("with %d bytes: got %q, want %q", stored, got, want)
		}
	}
}

// TestAccessRejectsPrefix: users and roles cannot be restored by prefix, and neither flag is silently ignored.
func TestAccessRejectsPrefix(t *testing.T) {
	status, _, errs := clitest.Run(t, program, "backup", "restore", t.TempDir(), "--access", "--prefix=a/")
	if status != cli.ExitUsage {
		t.Errorf("got status %d and %q, want a usage error", status, errs)
	}
}
