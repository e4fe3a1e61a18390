package access_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
)

// FuzzToken: only the exact token logs in, and no error message contains the secret.
func FuzzToken(f *testing.F) {
	text, id, hash := access.NewToken()
	s := access.NewRecords(1, &kvdpb.AccessRecords{
		State:  &kvdpb.AccessState{LastUser: 1},
		Users:  []*kvdpb.User{{Name: "cart", Id: 1}},
		Tokens: []*kvdpb.Token{{Id: id, User: "cart", UserId: 1, Hash: hash}},
	})
	b := access.NewRules(s)
	for _, seed := range []string{"", "kvd_", text, text[1:], text + "x", strings.ToLower(text), text[:20] + "x" + text[21:]} {
		f.Add(seed, byte(0))
	}

	f.Fuzz(func(t *testing.T, in string, position byte) {
		if found, ok := access.FindTokenID([]byte(in + text + in)); !ok || found != id {
			t.Fatalf("the token between %q is not found", in)
		}
		if redacted := access.RedactTokens(text[:14] + text + "."); redacted != text[:14]+id+"." {
			t.Fatalf("redacted to %q", redacted)
		}

		flipped := []byte(text)
		flipped[int(position)%len(text)] ^= 1 + position/128
		for _, login := range []string{in, string(flipped)} {
			u, _, err := b.UserByToken(login, now)
			switch {
			case (err == nil) != (login == text):
				t.Fatalf("%q: user %v, error %v", login, u, err)
			case err != nil && !errors.Is(err, access.ErrLogin):
				t.Fatalf("error %v", err)
			case err != nil && len(login) > 20 && strings.Contains(err.Error(), login[14:]):
				t.Fatalf("%q is in a message: %v", login, err)
			}
		}
	})
}

// FuzzRecords: a node either rejects corrupt records when it loads them, or it can use and change them.
func FuzzRecords(f *testing.F) {
	encode := func(m proto.Message) []byte {
		data, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		return data
	}

	state := encode(&kvdpb.AccessState{LastUser: 1, Rights: kvdpb.AccessState_RIGHTS_ON})
	role := encode(&kvdpb.Role{Name: "shop", Grants: []*kvdpb.Grant{grant(kindRead, "shop/"), {Kind: 99}, {Kind: -1}}})
	cart := encode(&kvdpb.User{Name: "cart", Id: 1, Roles: []string{"shop", "none", "admin"}, Certificates: []string{"cn:cart"}})
	f.Add("shop", role, "cart", cart, state)
	f.Add("shop", role, "eve", cart, state)
	f.Add("", []byte{}, "", []byte{}, []byte{})

	f.Fuzz(func(t *testing.T, roleName string, role []byte, userName string, user, state []byte) {
		r, err := load(1, map[string][]byte{"sec/role/" + roleName: role, "sec/user/" + userName: user, access.StateKey: state})
		if err != nil {
			return
		}
		if r.Users()[0].Name != userName {
			t.Fatalf("%q is under the key of %q", r.Users()[0].Name, userName)
		}

		u, err := access.NewRules(r).UserByName(userName)
		if err == nil {
			for kind := range kvdpb.Grant_KIND_BACKUP + 9 {
				u.DescribeGrants(kind, nil, nil)
				if u.MayAccessRange(kind-2, nil, nil) && !u.MayAccess(kind-2, []byte("x")) {
					t.Fatalf("%v may do %v with everything, but not with x", r.Users()[0], kind-2)
				}
			}
		}

		writes, _, err := access.PrepareChange(r, deleteUser(userName), now)
		if err == nil && !slices.ContainsFunc(writes, func(w access.RecordWrite) bool { return w.Key == "sec/user/"+userName && w.Value == nil }) {
			t.Fatalf("%q is not deleted: %v", userName, writes)
		}
	})
}
