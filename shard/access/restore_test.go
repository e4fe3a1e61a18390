package access

import (
	"bytes"
	"maps"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestRestore: restored records can be loaded, and a corrupt backup is rejected.
func TestRestore(t *testing.T) {
	backup := &kvdpb.AccessRecords{
		State:  &kvdpb.AccessState{Rights: kvdpb.AccessState_RIGHTS_ON, LastUser: 7},
		Roles:  []*kvdpb.Role{{Name: "shop", Grants: []*kvdpb.Grant{{Kind: kvdpb.Grant_KIND_READ, Prefix: []byte("shop/")}}}},
		Users:  []*kvdpb.User{{Name: "root", Id: 7, Roles: []string{"admin"}}, {Name: "cart", Id: 5, Roles: []string{"shop"}}},
		Tokens: []*kvdpb.Token{{Id: "0123456789", User: "cart", UserId: 5, Hash: bytes.Repeat([]byte{1}, 32)}},
	}
	restore := func(from *kvdpb.AccessRecords) ([]RecordWrite, error) {
		writes, _, err := PrepareChange(Records{}, &kvdpb.AccessChange{What: &kvdpb.AccessChange_Restore{Restore: from}}, time.Now())
		return writes, err
	}

	writes, err := restore(backup)
	if err != nil {
		t.Fatal(err)
	}
	stored := map[string][]byte{}
	for _, w := range writes {
		stored[w.Key] = w.Value
	}
	records, err := DecodeRecords(9, maps.All(stored))
	if err != nil || len(records.Users()) != 2 || len(records.Roles()) != 1 || len(records.Tokens()) != 1 || records.State.LastUser != 7 {
		t.Errorf("loaded again: %+v, %v", records, err)
	}

	if _, _, err := PrepareChange(records, &kvdpb.AccessChange{What: &kvdpb.AccessChange_Restore{Restore: backup}}, time.Now()); err == nil {
		t.Error("a cluster with users takes others")
	}

	for name, corrupt := range map[string]func(r *kvdpb.AccessRecords){
		"a user without an id":   func(r *kvdpb.AccessRecords) { r.Users[1].Id = 0 },
		"two users with one id":  func(r *kvdpb.AccessRecords) { r.Users[1].Id = 7 },
		"a user without a name":  func(r *kvdpb.AccessRecords) { r.Users[1].Name = "" },
		"a name with a slash":    func(r *kvdpb.AccessRecords) { r.Users[1].Name = "a/b" },
		"a token without a hash": func(r *kvdpb.AccessRecords) { r.Tokens[0].Hash = nil },
		"a role without a name":  func(r *kvdpb.AccessRecords) { r.Roles[0].Name = "" },
	} {
		broken := proto.CloneOf(backup)
		corrupt(broken)
		if _, err := restore(broken); err == nil || !strings.Contains(err.Error(), "corrupt") {
			t.Errorf("%s: %v", name, err)
		}
	}
}
