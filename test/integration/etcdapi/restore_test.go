package etcdapi

import (
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server"
)

// TestRestoreKeyspace: a backup has a keyspace that was deleted and created again since. Restoring the backup replaces
// the new keyspace only if it is empty. The port of the replaced keyspace then reports that the node needs a restart.
func TestRestoreKeyspace(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "admin.sock")
	node := startNode(t, Options{ChangeNode: func(c *server.Config) {
		c.ListenEtcd += "," + anyAddr + "=events"
		c.AdminSocket = socket
	}})
	admin, cl := kvdClient(t, client.Config{Endpoints: []string{"unix:" + socket}}), kvdClient(t, client.Config{Endpoints: []string{node.ClientAddr()}})
	created, err := cl.Admin().CreateKeyspace(t.Context(), "events", 0)
	if err != nil {
		t.Fatal(err)
	}

	const old = "{etcd/events/7}"
	backup, err := cl.Admin().BackupAccess(t.Context())
	if err != nil || !strings.Contains(string(backup), created.Tag) {
		t.Fatalf("the backup has no %s: %s, %v", created.Tag, backup, err)
	}
	backup = []byte(strings.Replace(string(backup), created.Tag, old, 1))

	// restore restores the backup, waits until the keyspace has the given tag, and returns the notes.
	restore := func(tag string) (notes string) {
		t.Helper()
		changed, err := admin.Admin().RestoreAccess(t.Context(), backup)
		if err != nil {
			t.Fatal(err)
		}
		for ctx := timeoutContext(t); ; time.Sleep(time.Millisecond) { // the cluster map changes after the response
			m, err := cl.Admin().ClusterMap(ctx)
			if err != nil {
				t.Fatalf("the keyspace does not get the tag %s: %v", tag, err)
			}
			if m.Spaces[1].Tag == tag {
				return strings.Join(changed.Notes, "\n")
			}
		}
	}

	events := Dial(t, node.EtcdAddrs()[1])
	if _, err := events.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("a")}); err != nil {
		t.Fatal(err)
	}
	if notes := restore(created.Tag); !strings.Contains(notes, "in use") {
		t.Errorf("for a keyspace in use, the notes are %q", notes)
	}

	if _, err := events.KV.DeleteRange(t.Context(), &etcdpb.DeleteRangeRequest{Key: []byte("a")}); err != nil {
		t.Fatal(err)
	}
	if notes := restore(old); !strings.Contains(notes, "restart "+node.Name()) {
		t.Errorf("for an empty keyspace, the notes are %q", notes)
	}
	_, err = events.KV.Range(t.Context(), &etcdpb.RangeRequest{Key: []byte("a")})
	if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "restart node") {
		t.Errorf("a read at the port of the replaced keyspace: %v", err)
	}
}
