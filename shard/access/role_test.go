package access_test

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestZnodeGrant: a grant on a znode covers its subtree and no sibling. A stored prefix keeps its meaning, and can be revoked.
func TestZnodeGrant(t *testing.T) {
	const app = "{zookeeper/default}n/app"
	s := newRecordStore(t)
	wantReadable := func(subtree, sibling bool) {
		t.Helper()
		u, err := s.rules().UserByName("app")
		if err != nil {
			t.Fatal(err)
		}
		for key, want := range map[string]bool{app: subtree, app + "\x00c": subtree, app + "/a/b": subtree, app + "-billing": sibling} {
			if got := u.MayAccess(kindRead, []byte(key)); got != want {
				t.Errorf("may read %q: got %t, want %t", key, got, want)
			}
		}
	}

	s.mustChange(restoreFrom(&kvdpb.AccessRecords{Roles: []*kvdpb.Role{{Name: "app", Grants: []*kvdpb.Grant{grant(kindRead, app)}}}}))
	s.mustChange(addUser("app", "app"))
	wantReadable(true, true)
	s.mustChange(revoke("app", grant(kindRead, app)))
	wantReadable(false, false)

	if notes := s.mustChange(grantToRole("app", grant(kindRead, app))); notes != "" {
		t.Errorf("got the notes %q, want none", notes)
	}
	wantReadable(true, false)
	s.mustChange(revoke("app", grant(kindRead, app)))
	wantReadable(false, false)
	s.expectRejected(revoke("app", grant(kindRead, app)), "has no grant")
}
