package access_test

import (
	"fmt"
	"maps"
	"runtime"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
)

var now = time.Date(2026, 12, 20, 7, 30, 0, 0, time.UTC)

// recordStore stands for the meta shard, which stores the records.
type recordStore struct {
	t        *testing.T
	records  map[string][]byte
	revision uint64

	applied access.Records // follows the writes, as a replica of the meta shard does
	fetched access.Records // follows applied, as other nodes do
}

func newRecordStore(t *testing.T) *recordStore {
	return &recordStore{t: t, records: make(map[string][]byte)}
}

func (s *recordStore) load() access.Records {
	s.t.Helper()
	r, err := load(s.revision, s.records)
	if err != nil {
		s.t.Fatal(err)
	}
	return r
}

func load(revision uint64, records map[string][]byte) (access.Records, error) {
	return access.DecodeRecords(revision, maps.All(records))
}

func (s *recordStore) rules() *access.Rules { return access.NewRules(s.fetched) }

// change applies a change, and returns its notes.
func (s *recordStore) change(c *kvdpb.AccessChange) (string, error) {
	s.t.Helper()
	before := s.applied
	writes, notes, err := access.PrepareChange(before, c, now)
	if reloaded := s.load(); !equal(before, reloaded) {
		s.t.Fatalf("%v modifies the records that it is given", c)
	}
	if err != nil {
		return "", err
	}
	if len(writes) > 0 && writes[0].Key != access.StateKey {
		s.t.Fatalf("%v writes %s before the state", c, writes[0].Key)
	}

	for _, w := range writes {
		s.records[w.Key] = w.Value
		if w.Value == nil {
			delete(s.records, w.Key)
		}
	}
	if len(writes) > 0 {
		s.revision += 10
		s.follow(writes)
	}
	return strings.Join(notes, "; "), nil
}

// follow updates the incremental copies, and compares them with the stored records.
func (s *recordStore) follow(writes []access.RecordWrite) {
	s.t.Helper()
	var err error
	s.applied, err = s.applied.Apply(s.revision, writes)
	if err != nil {
		s.t.Fatal(err)
	}
	s.fetched, err = s.fetched.FromPeer(s.applied.ForPeer(s.fetched.Revision))
	if err != nil {
		s.t.Fatal(err)
	}

	if stored := s.load(); !equal(s.applied, stored) || !equal(s.fetched, stored) {
		s.t.Fatalf("after %v, the incremental records differ from the stored ones", writes)
	}
}

func equal(a, b access.Records) bool {
	toMessage := func(r access.Records) proto.Message {
		return &kvdpb.GetAccessResponse{State: r.State, Roles: r.Roles(), Users: r.Users(), Tokens: r.Tokens()}
	}
	return a.Revision == b.Revision && proto.Equal(toMessage(a), toMessage(b))
}

func (s *recordStore) mustChange(c *kvdpb.AccessChange) string {
	s.t.Helper()
	notes, err := s.change(c)
	if err != nil {
		s.t.Fatalf("%v: %v", c, err)
	}
	return notes
}

func (s *recordStore) expectRejected(c *kvdpb.AccessChange, want string) {
	s.t.Helper()
	if _, err := s.change(c); err == nil || !strings.Contains(err.Error(), want) {
		s.t.Fatalf("%v: error %v, want %q", c, err, want)
	}
}

func grantToRole(name string, grants ...*kvdpb.Grant) *kvdpb.AccessChange {
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_Role{Role: &kvdpb.RoleChange{Name: name, Grant: grants}}}
}

func revoke(name string, grants ...*kvdpb.Grant) *kvdpb.AccessChange {
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_Role{Role: &kvdpb.RoleChange{Name: name, Revoke: grants}}}
}

func deleteRole(name string) *kvdpb.AccessChange {
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_DeleteRole{DeleteRole: name}}
}

func userChange(c *kvdpb.UserChange) *kvdpb.AccessChange {
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_User{User: c}}
}

func addUser(name string, roles ...string) *kvdpb.AccessChange {
	return userChange(&kvdpb.UserChange{Name: name, Create: true, AddRoles: roles})
}

func disable(name string, yes bool) *kvdpb.AccessChange {
	return userChange(&kvdpb.UserChange{Name: name, Disabled: &yes})
}

func deleteUser(name string) *kvdpb.AccessChange {
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_DeleteUser{DeleteUser: name}}
}

func addToken(userName, id string, hash []byte) *kvdpb.AccessChange {
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_AddToken{AddToken: &kvdpb.Token{User: userName, Id: id, Hash: hash}}}
}

func revokeToken(id string) *kvdpb.AccessChange {
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_RevokeToken{RevokeToken: id}}
}

func setAuthMode(to kvdpb.AccessState_Rights) *kvdpb.AccessChange {
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_Rights{Rights: to}}
}

func grant(kind kvdpb.Grant_Kind, prefix string) *kvdpb.Grant {
	return &kvdpb.Grant{Kind: kind, Prefix: []byte(prefix)}
}

const (
	kindRead  = kvdpb.Grant_KIND_READ
	kindWrite = kvdpb.Grant_KIND_WRITE
)

// The grants of a queue permission get no advice on their prefixes, which the user has not chosen.
func TestQueueGrantsHaveNoNotes(t *testing.T) {
	s := newRecordStore(t)
	for _, permission := range []string{"queue", "queue-push", "queue-delay"} {
		for _, name := range []string{"jobs", "{shop}orders"} {
			if notes := s.mustChange(grantToRole(permission, kvdpb.QueueGrants(permission, name)...)); notes != "" {
				t.Errorf("%s %s: got the notes %q, want none", permission, name, notes)
			}
		}
	}
}

func TestRoles(t *testing.T) {
	s := newRecordStore(t)
	s.mustChange(grantToRole("app", grant(kindRead, "app")))
	s.mustChange(grantToRole("app", grant(kindWrite, "app/"), grant(kindWrite, "app/"), grant(kindWrite, "app-")))
	s.expectRejected(grantToRole("view,admin", grant(kindRead, "a/")), "contains a comma")
	s.mustChange(grantToRole("all", grant(kindRead, "")))
	if got := s.load().Roles()[1].Grants; len(got) != 3 {
		t.Fatalf("grants %v", got)
	}

	s.mustChange(addUser("cart", "app"))
	s.expectRejected(deleteRole("app"), "revoke it from cart first")
	s.expectRejected(revoke("app", grant(kindRead, "x")), "has no grant read x: it has read app, write app/, write app-")
	s.expectRejected(revoke("none", grant(kindRead, "x")), "there is no role")
	s.expectRejected(grantToRole("admin", grant(kindRead, "x")), "built in")
	s.expectRejected(grantToRole("a/b"), "must not contain /")
	s.expectRejected(grantToRole("x", grant(kvdpb.Grant_KIND_VIEW, "x")), "takes no prefix")
	s.expectRejected(grantToRole("x", grant(0, "x")), "does not support")
	s.expectRejected(grantToRole("x", &kvdpb.Grant{Kind: kindRead, Exact: true}), "needs the key")
	s.expectRejected(grantToRole("x", grant(kindRead, strings.Repeat("x", 5000))), "keys are limited to")

	s.mustChange(userChange(&kvdpb.UserChange{Name: "cart", RemoveRoles: []string{"app"}}))
	s.mustChange(deleteRole("app"))
	s.expectRejected(deleteRole("app"), "there is no role")
	if len(s.load().Roles()) != 1 {
		t.Fatal("the role is still there")
	}
}

// TestRevokeCreate: in a role from an earlier release, a grant to write also stands for the one to create keys, which
// queues need. Revoking the right to create removes it, and leaves grants on other prefixes.
func TestRevokeCreate(t *testing.T) {
	s := newRecordStore(t)
	s.mustChange(grantToRole("app", grant(kindWrite, "a/"), grant(kindWrite, "b/")))
	s.mustChange(revoke("app", grant(kvdpb.Grant_KIND_CREATE, "a/")))
	s.expectRejected(revoke("app", grant(kvdpb.Grant_KIND_CREATE, "a/")), "it has write b/")
}

func TestLastAdministrator(t *testing.T) {
	s := newRecordStore(t)
	authOn, authOff := setAuthMode(kvdpb.AccessState_RIGHTS_ON), setAuthMode(kvdpb.AccessState_RIGHTS_OFF)
	s.expectRejected(authOn, "there is no administrator")
	s.mustChange(setAuthMode(kvdpb.AccessState_RIGHTS_OBSERVE))
	s.mustChange(addUser("anonymous", "admin"))
	s.expectRejected(authOn, "there is no administrator") // anonymous cannot log in
	s.mustChange(addUser("root", "admin"))
	s.mustChange(authOn)

	last := "root is the last administrator"
	s.expectRejected(disable("root", true), last)
	s.expectRejected(deleteUser("root"), last)
	s.expectRejected(userChange(&kvdpb.UserChange{Name: "root", RemoveRoles: []string{"admin"}}), last)

	s.mustChange(grantToRole("boss", grant(kvdpb.Grant_KIND_ADMIN, "")))
	s.mustChange(addUser("eve", "boss"))
	s.mustChange(disable("root", true))
	s.expectRejected(revoke("boss", grant(kvdpb.Grant_KIND_ADMIN, "")), "eve is the last")
	s.mustChange(authOff)
	s.mustChange(deleteUser("eve"))
	s.expectRejected(authOn, "there is no administrator")
}

// TestReadOnly: in a read-only cluster, only administrators may write and lock.
func TestReadOnly(t *testing.T) {
	s := newRecordStore(t)
	readOnly := func(yes bool) *kvdpb.AccessChange {
		return &kvdpb.AccessChange{What: &kvdpb.AccessChange_ReadOnly{ReadOnly: yes}}
	}
	create, lock := kvdpb.Grant_KIND_CREATE, kvdpb.Grant_KIND_LOCK

	s.mustChange(grantToRole("shop", grant(kindRead, ""), grant(kindWrite, "shop/"), grant(create, "new/"), grant(lock, "")))
	s.mustChange(addUser("shop", "shop", "operate"))
	s.mustChange(addUser("root", "admin"))
	s.mustChange(setAuthMode(kvdpb.AccessState_RIGHTS_ON))

	for _, yes := range []bool{true, false, true} {
		s.mustChange(readOnly(yes))
		for name, wantAllowed := range map[string]bool{"shop": !yes, "root": true} {
			u, err := s.rules().UserByName(name)
			if err != nil {
				t.Fatal(err)
			}
			for kind, key := range map[kvdpb.Grant_Kind]string{kindWrite: "shop/1", create: "new/1", lock: "any"} {
				if kind == create && name == "root" {
					continue // write permission includes it
				}
				if allowed := u.MayAccess(kind, []byte(key)); allowed != wantAllowed {
					t.Errorf("read-only %t: %s may %v: %t", yes, name, kind, allowed)
				}
			}
			if !u.MayAccess(kindRead, []byte("shop/1")) || !u.MayUseLeases() {
				t.Errorf("read-only %t: %s may not read, or have leases", yes, name)
			}
		}
	}

	s.expectRejected(setAuthMode(kvdpb.AccessState_RIGHTS_OFF), "read-only")
}

func TestUsersAndTokens(t *testing.T) {
	s := newRecordStore(t)
	s.mustChange(addUser("cart"))
	s.expectRejected(addUser("cart"), "already")
	s.expectRejected(addUser("x", "none"), "there is no role")
	s.expectRejected(disable("none", true), "there is no user")
	s.expectRejected(addToken("none", "0123456789", make([]byte, 32)), "there is no user")
	s.expectRejected(addToken("cart", "short", make([]byte, 32)), "no id and hash")

	text, id, hash := access.NewToken()
	s.mustChange(addToken("cart", id, hash))
	if u, _, err := s.rules().UserByToken(text, now); err != nil || u.Name != "cart" {
		t.Fatalf("user %v, error %v", u, err)
	}
	s.expectRejected(addToken("cart", id, hash), "already")
	s.expectRejected(revokeToken(text), "specify its ID")
	if notes := s.mustChange(deleteUser("cart")); notes != "tokens revoked for cart: 1" {
		t.Errorf("notes %q", notes)
	}
	s.expectRejected(revokeToken(id), "there is no token")
	s.mustChange(addUser("cart"))
	if u := s.load().Users()[0]; u.Id != 2 {
		t.Errorf("a user of the same name has id %d again", u.Id)
	}
}

// TestRepeatedChange: a node sends a request again if the reply was lost. The change must not be made twice.
func TestRepeatedChange(t *testing.T) {
	s := newRecordStore(t)
	c := addUser("cart")
	c.Id = 7
	s.mustChange(c)
	before := s.load()
	s.mustChange(c)
	if !equal(before, s.load()) {
		t.Fatal("a repeated change is made twice")
	}
	for i := range 200 {
		c := disable("cart", i%2 == 0)
		c.Id = uint64(100 + i)
		s.mustChange(c)
	}
	if n := len(s.load().State.Recent); n != 64 {
		t.Fatalf("%d ids of changes are kept", n)
	}
}

func TestCorruptRecords(t *testing.T) {
	s := newRecordStore(t)
	s.mustChange(addUser("cart", "view"))
	valid := s.records

	for name, corrupt := range map[string]func(map[string][]byte){
		"sec/state":     func(r map[string][]byte) { delete(r, access.StateKey) },
		"sec/user/cart": func(r map[string][]byte) { r["sec/user/cart"] = []byte{1, 2, 3} },
		"sec/user/eve":  func(r map[string][]byte) { r["sec/user/eve"] = r["sec/user/cart"] },
		"sec/token/x":   func(r map[string][]byte) { r["sec/token/x"] = nil },
		"sec/other/x":   func(r map[string][]byte) { r["sec/other/x"] = nil },
		"invalid":       func(r map[string][]byte) { r[access.StateKey] = nil },
	} {
		corrupted := maps.Clone(valid)
		corrupt(corrupted)
		if _, err := load(1, corrupted); err == nil || !strings.Contains(err.Error(), name) {
			t.Errorf("corrupt %s: error %v", name, err)
		}
	}

	if r, err := load(9, nil); err != nil || r.Revision != 0 {
		t.Errorf("no records: %v, error %v", r, err)
	}
}

// TestCertificates: a certificate belongs to one user at most, and a user's old certificates can be rejected.
func TestCertificates(t *testing.T) {
	s := newRecordStore(t)
	s.mustChange(userChange(&kvdpb.UserChange{Name: "cart", Create: true, AddCertificates: []string{"cn:cart", "dns:cart.example.com"}}))
	s.mustChange(userChange(&kvdpb.UserChange{Name: "eve", Create: true, AddCertificates: []string{"cn:eve"}}))
	s.expectRejected(userChange(&kvdpb.UserChange{Name: "eve", AddCertificates: []string{"cn:cart"}}), "is assigned to user cart")
	s.expectRejected(userChange(&kvdpb.UserChange{Name: "eve", AddCertificates: []string{"cart"}}), "expected cn:NAME")
	s.mustChange(userChange(&kvdpb.UserChange{Name: "cart", RefuseOldCertificates: true}))

	for _, c := range []struct {
		identity secure.Identity
		issued   time.Time
		want     string // name of the user, or part of the error
	}{
		{secure.Identity{User: "eve"}, now.Add(-time.Hour), "eve"},
		{secure.Identity{User: "cart"}, now, "issued to cart before"},
		{secure.Identity{User: "cart"}, now.Add(time.Second), "cart"},
		{secure.Identity{Names: []string{"dns:x", "cn:cart"}}, now.Add(time.Second), "cart"},
		{secure.Identity{Names: []string{"cn:cart", "cn:eve"}}, now.Add(time.Second), "valid for two users, cart and eve"},
		{secure.Identity{Names: []string{"cn:stranger"}}, now, "no user for the certificate"},
		{secure.Identity{Node: "cart"}, now, "no user for the certificate"},
		{secure.Identity{}, now, "no user for the certificate"},
	} {
		u, err := s.rules().UserByCertificate(c.identity, c.issued)
		if (err == nil && u.Name != c.want) || (err != nil && !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%v: user %v, error %v, want %q", c.identity, u, err, c.want)
		}
	}
}

// TestLimits: a change that exceeds a limit is rejected.
func TestLimits(t *testing.T) {
	full := &kvdpb.AccessRecords{State: &kvdpb.AccessState{LastUser: 1}, Users: []*kvdpb.User{{Name: "cart", Id: 1}}}
	for i := range access.MaxTokens {
		full.Tokens = append(full.Tokens, &kvdpb.Token{Id: fmt.Sprintf("%010d", i), User: "cart", UserId: 1, Hash: make([]byte, 32), Note: "the till in the shop"})
	}
	r := access.NewRecords(1, full)
	_, id, hash := access.NewToken()
	if _, _, err := access.PrepareChange(r, addToken("cart", id, hash), now); err == nil || !strings.Contains(err.Error(), "65536 tokens") {
		t.Errorf("one more token: error %v", err)
	}
	if writes, _, err := access.PrepareChange(r, deleteUser("cart"), now); err != nil || len(writes) != access.MaxTokens+2 {
		t.Errorf("%d records are written for a user with all tokens, error %v", len(writes), err)
	}
	full.Tokens = full.Tokens[1:]
	r = access.NewRecords(1, full)
	if _, _, err := access.PrepareChange(r, addToken("cart", id, hash), now); err != nil {
		t.Errorf("the last token: error %v", err)
	}

	s := newRecordStore(t)
	var grants []*kvdpb.Grant
	for i := range 200 {
		grants = append(grants, grant(kindRead, fmt.Sprintf("%04d", i)+strings.Repeat("x", 4000)+"/"))
	}
	s.expectRejected(grantToRole("long", grants...), "role long would be")
	for i := range 18 {
		s.mustChange(grantToRole(fmt.Sprint("long", i), grants[:120]...))
	}
	for i := 18; ; i++ {
		if _, err := s.change(grantToRole(fmt.Sprint("long", i), grants[:120]...)); err != nil {
			if !strings.Contains(err.Error(), "roles, users and tokens would total") {
				t.Error(err)
			}
			break
		}
	}
	s.mustChange(deleteRole("long0"))
}

// TestExpiredTokensAreDeleted: a program may make a short-lived token every hour, for years.
func TestExpiredTokensAreDeleted(t *testing.T) {
	s := newRecordStore(t)
	token := func(ends time.Time) *kvdpb.Token {
		_, id, hash := access.NewToken()
		return &kvdpb.Token{User: "ci", Id: id, Hash: hash, EndsMs: uint64(ends.UnixMilli())}
	}
	first := token(now.Add(time.Hour))
	s.mustChange(&kvdpb.AccessChange{What: &kvdpb.AccessChange_User{User: &kvdpb.UserChange{Name: "ci", Create: true, Token: first}}})

	for later, want := range map[time.Duration]int{20 * 24 * time.Hour: 2, 40 * 24 * time.Hour: 3} { // state, new token, and after 30 days the deleted one
		clock := now.Add(later)
		writes, _, err := access.PrepareChange(s.load(), &kvdpb.AccessChange{What: &kvdpb.AccessChange_AddToken{AddToken: token(clock.Add(time.Hour))}}, clock)
		if err != nil || len(writes) != want || (want == 3 && (writes[1].Key != "sec/token/"+first.Id || writes[1].Value != nil)) {
			t.Errorf("after %v: %v, error %v, want %d writes", later, writes, err, want)
		}
	}
}

// TestNoAdministratorToken: revoking the last token of an administrator gives a note, even if other users have tokens.
func TestNoAdministratorToken(t *testing.T) {
	s := newRecordStore(t)
	s.mustChange(addUser("root", "admin"))
	s.mustChange(addUser("ci"))
	ids := map[string]string{}
	for _, name := range []string{"root", "ci"} {
		_, id, hash := access.NewToken()
		s.mustChange(addToken(name, id, hash))
		ids[name] = id
	}
	s.mustChange(setAuthMode(kvdpb.AccessState_RIGHTS_ON))

	if notes := s.mustChange(revokeToken(ids["ci"])); notes != "" {
		t.Errorf("notes %q, and root has a token", notes)
	}
	notes := s.mustChange(revokeToken(ids["root"]))
	if !strings.Contains(notes, "no administrator has a valid token") || !strings.Contains(notes, "kvctl token add root") {
		t.Errorf("notes %q", notes)
	}

	if notes := s.mustChange(addUser("eve")); notes != "" {
		t.Errorf("notes %q for a later change", notes)
	}
}

// TestChangeCostIsConstant: a change allocates about as much with ten times the users and tokens, on the leader, on a replica
// of the meta shard and on any other node.
func TestChangeCostIsConstant(t *testing.T) {
	allocated := func(users int) uint64 {
		all := &kvdpb.AccessRecords{State: &kvdpb.AccessState{LastUser: uint64(users)}}
		for i := range users {
			name := fmt.Sprint("user", i)
			all.Users = append(all.Users, &kvdpb.User{Name: name, Id: uint64(i + 1)})
			for k := range 10 {
				all.Tokens = append(all.Tokens, &kvdpb.Token{Id: fmt.Sprintf("%010d", 10*i+k), User: name, Hash: make([]byte, 32)})
			}
		}
		records := access.NewRecords(1, all)
		_, id, hash := access.NewToken()

		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		for _, change := range []*kvdpb.AccessChange{addToken("user7", id, hash), deleteUser("user8"), grantToRole("shop", grant(kindRead, "a/"))} {
			writes, _, err := access.PrepareChange(records, change, now)
			if err != nil {
				t.Fatal(err)
			}
			applied, err := records.Apply(records.Revision+1, writes)
			if err != nil {
				t.Fatal(err)
			}
			records, err = records.FromPeer(applied.ForPeer(records.Revision))
			if err != nil {
				t.Fatal(err)
			}
			if _, err := access.NewRules(records).UserByName("user7"); err != nil {
				t.Fatal(err)
			}
		}
		runtime.ReadMemStats(&after)
		return after.TotalAlloc - before.TotalAlloc
	}

	if few, many := allocated(400), allocated(4000); many > 2*few {
		t.Errorf("got %d bytes for changes among 40,000 tokens, want about %d as among 4,000", many, few)
	}
}

// TestPeerWithUnknownRevision: a node whose revision the peer has never had, as after a disaster recovery, gets all records.
// One that lags by several changes gets their sum.
func TestPeerWithUnknownRevision(t *testing.T) {
	s := newRecordStore(t)
	change := func(c *kvdpb.AccessChange) {
		if _, err := s.change(c); err != nil {
			t.Fatal(err)
		}
	}
	change(grantToRole("kept", grant(kindRead, "a/")))
	change(grantToRole("deleted", grant(kindRead, "b/")))
	lagging := s.applied
	lost := access.NewRecords(lagging.Revision+1, &kvdpb.AccessRecords{Roles: []*kvdpb.Role{{Name: "lost"}}})
	change(&kvdpb.AccessChange{What: &kvdpb.AccessChange_DeleteRole{DeleteRole: "deleted"}})
	change(grantToRole("added", grant(kindRead, "c/")))

	for _, have := range []access.Records{lagging, lost, s.applied} {
		got, err := have.FromPeer(s.applied.ForPeer(have.Revision))
		if err != nil || !equal(got, s.applied) {
			t.Errorf("from revision %d: got roles %v and error %v, want %v", have.Revision, got.Roles(), err, s.applied.Roles())
		}
	}
}

// TestRoleChangeReachesUsers: compiled permissions are shared between revisions, but each revision has its own grants.
func TestRoleChangeReachesUsers(t *testing.T) {
	s := newRecordStore(t)
	mayRead := func(rules *access.Rules) bool {
		u, err := rules.UserByName("cart")
		return err == nil && u.MayAccess(kindRead, []byte("b/1"))
	}
	s.mustChange(grantToRole("shop", grant(kindRead, "a/")))
	s.mustChange(addUser("cart", "shop"))
	before := s.fetched
	if mayRead(s.rules()) {
		t.Error("the user may read before the grant")
	}

	s.mustChange(grantToRole("shop", grant(kindRead, "b/")))
	if !mayRead(s.rules()) {
		t.Error("the user may not read after the grant")
	}
	if mayRead(access.NewRules(before)) {
		t.Error("the grant has changed an earlier revision")
	}
}

// TestExpiringTokens: a token counts in the last third of its lifetime, for at most 30 days, and only while it works.
func TestExpiringTokens(t *testing.T) {
	const day = 24 * time.Hour
	for _, c := range []struct {
		lifetime, remaining time.Duration
		disabled, want      bool
	}{
		{time.Hour, 21 * time.Minute, false, false},
		{time.Hour, 19 * time.Minute, false, true},
		{time.Hour, 19 * time.Minute, true, false},
		{time.Hour, 0, false, false},
		{365 * day, 31 * day, false, false},
		{365 * day, 29 * day, false, true},
	} {
		end := now.Add(c.remaining)
		rules := access.NewRules(access.NewRecords(1, &kvdpb.AccessRecords{
			Users: []*kvdpb.User{{Name: "cart", Id: 1, Disabled: c.disabled}},
			Tokens: []*kvdpb.Token{
				{Id: "permanent0", User: "cart", UserId: 1},
				{Id: "temporary0", User: "cart", UserId: 1, CreatedMs: uint64(end.Add(-c.lifetime).UnixMilli()), EndsMs: uint64(end.UnixMilli())},
			},
		}))
		if got := rules.ExpiringTokens(now); (len(got) == 1) != c.want || len(got) > 1 {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}
