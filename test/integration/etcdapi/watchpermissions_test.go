package etcdapi

import (
	"slices"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// TestWatchPermissions: a watch is canceled when its user loses read permission, and new watches are denied.
func TestWatchPermissions(t *testing.T) {
	const want = "rpc error: code = PermissionDenied desc = etcdserver: permission denied" // as etcd has it
	g := startSecureNode(t)
	if _, err := g.admin.Admin().SetAccessMode(t.Context(), client.AccessOn); err != nil {
		t.Fatal(err)
	}

	w := openWatches(t.Context(), t, g.dial(t, "alice"))
	if resp := w.create(&etcdpb.WatchCreateRequest{Key: []byte("k")}); resp.Canceled {
		t.Fatalf("a watch with read permission got the response %v", resp)
	}

	_, err := g.admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "app", Revoke: []client.Permission{{Kind: "read", Prefix: "{etcd/default"}}})
	if err != nil {
		t.Fatal(err)
	}
	if resp := w.next(); resp.WatchId != 0 || !resp.Canceled || resp.CancelReason != want {
		t.Errorf("after the right was revoked, the watch returned %v", resp)
	}
	if resp := w.create(&etcdpb.WatchCreateRequest{Key: []byte("k")}); resp.WatchId != -1 || !resp.Canceled || resp.CancelReason != want {
		t.Errorf("without permission, a watch got the response %v", resp)
	}
}

// TestPermissionsOnPrefix: a user with permissions on a prefix can read, write, watch and lease its keys. Access to other
// keys is denied.
func TestPermissionsOnPrefix(t *testing.T) {
	g := startSecureNode(t)
	_, err := g.admin.Admin().UpdateRole(t.Context(), client.RoleChange{
		Name:   "app",
		Grant:  []client.Permission{{Kind: "read", Prefix: "{etcd/default/1}kapp/"}, {Kind: "write", Prefix: "{etcd/default/1}kapp/"}},
		Revoke: []client.Permission{{Kind: "read", Prefix: "{etcd/default"}, {Kind: "write", Prefix: "{etcd/default"}},
	})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := g.admin.Admin().SetAccessMode(t.Context(), client.AccessOn); err != nil {
		t.Fatal(err)
	}

	c := g.dial(t, "alice")
	first := c.put(t, "app/a", "1")
	c.put(t, "app/a", "2")
	old, err := c.KV.Range(t.Context(), &etcdpb.RangeRequest{Key: []byte("app/"), RangeEnd: []byte("app0"), Revision: first})
	if err != nil || len(old.Kvs) != 1 || string(old.Kvs[0].Value) != "1" {
		t.Errorf("a read at revision %d returned %v, %v", first, old, err)
	}

	w := openWatches(t.Context(), t, c)
	if resp := w.create(&etcdpb.WatchCreateRequest{Key: []byte("app/a"), StartRevision: first}); resp.Canceled {
		t.Fatalf("a watch from revision %d got the response %v", first, resp)
	}
	if got, want := w.nextEvents(0, 2), []string{"put app/a=1", "put app/a=2"}; !slices.Equal(got, want) {
		t.Errorf("the watch returned %q, want %q", got, want)
	}
	if resp := w.create(&etcdpb.WatchCreateRequest{Key: []byte("b"), StartRevision: first}); resp.WatchId != -1 || !resp.Canceled {
		t.Errorf("a watch of keys without permission got the response %v", resp)
	}
	w.send(progressRequest)
	if resp := w.next(); len(resp.Events) > 0 || resp.Canceled {
		t.Errorf("the progress is %v", resp)
	}

	lease, err := c.Lease.LeaseGrant(t.Context(), &etcdpb.LeaseGrantRequest{TTL: 60})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("app/leased"), Lease: lease.ID}); err != nil {
		t.Error(err)
	}
	if resp, err := c.Lease.LeaseLeases(t.Context(), &etcdpb.LeaseLeasesRequest{}); err != nil || len(resp.Leases) != 1 {
		t.Errorf("the leases are %v, %v", resp, err)
	}
	if _, err := c.Lease.LeaseRevoke(t.Context(), &etcdpb.LeaseRevokeRequest{ID: lease.ID}); err != nil {
		t.Error(err)
	}
}
