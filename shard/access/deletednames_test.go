package access_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
)

var (
	alex         = secure.Identity{User: "alex"}
	externalAlex = secure.Identity{Names: []string{"cn:alex"}}
)

func addExternalUser(name, certificate string) *kvdpb.AccessChange {
	return userChange(&kvdpb.UserChange{Name: name, Create: true, AddCertificates: []string{certificate}})
}

func restoreFrom(records *kvdpb.AccessRecords) *kvdpb.AccessChange {
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_Restore{Restore: records}}
}

func replaceWith(records *kvdpb.AccessRecords, target *recordStore) *kvdpb.AccessChange {
	records = proto.CloneOf(records)
	records.State.Changes = target.load().State.GetChanges()
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_Replace{Replace: records}}
}

// withoutAlex returns a store whose only user has been deleted.
func withoutAlex(t *testing.T) *recordStore {
	s := newRecordStore(t)
	s.mustChange(addExternalUser("alex", "cn:alex"))
	s.mustChange(deleteUser("alex"))
	return s
}

// wantOnlyNewCertificates checks that an identity is accepted only from the second after the deletion on.
func (s *recordStore) wantOnlyNewCertificates(identity secure.Identity) {
	s.t.Helper()
	for _, issued := range []time.Time{now.Add(-time.Hour), now} {
		if _, err := s.rules().UserByCertificate(identity, issued); err == nil {
			s.t.Errorf("the deleted user's certificate of %v from %v is accepted", identity, issued)
		}
	}
	if _, err := s.rules().UserByCertificate(identity, now.Add(time.Second)); err != nil {
		s.t.Errorf("a new certificate of %v: %v", identity, err)
	}
}

// TestDeletedNames: whoever gets a name of a deleted user accepts only later certificates. Other users are unaffected.
func TestDeletedNames(t *testing.T) {
	s := withoutAlex(t)
	s.mustChange(addUser("alex"))
	s.wantOnlyNewCertificates(alex)
	s.mustChange(addExternalUser("other", "cn:alex"))
	s.wantOnlyNewCertificates(externalAlex)
	s.mustChange(deleteUser("other"))

	s.mustChange(addUser("bob"))
	if _, err := s.rules().UserByCertificate(secure.Identity{User: "bob"}, now.Add(-time.Hour)); err != nil {
		t.Errorf("an old certificate of an unrelated user: %v", err)
	}

	grantName := &kvdpb.UserChange{Name: "bob", AddCertificates: []string{"cn:alex"}}
	s.expectRejected(userChange(grantName), "kvctl user revoke --old-certificates bob")
	s.mustChange(userChange(&kvdpb.UserChange{Name: "bob", RefuseOldCertificates: true}))
	s.mustChange(userChange(grantName))
	s.wantOnlyNewCertificates(externalAlex)
}

// TestDeletedNamesInCopies: neither a restore nor a mirror forgets a deletion, whichever cluster has made it.
func TestDeletedNamesInCopies(t *testing.T) {
	afterDeletion := withoutAlex(t).load().Backup()

	restored := newRecordStore(t)
	restored.mustChange(restoreFrom(afterDeletion))
	restored.mustChange(addUser("alex"))
	restored.wantOnlyNewCertificates(alex)

	standby := newRecordStore(t)
	standby.mustChange(replaceWith(afterDeletion, standby))
	standby.mustChange(replaceWith(&kvdpb.AccessRecords{State: new(kvdpb.AccessState)}, standby))
	standby.mustChange(addUser("alex"))
	standby.wantOnlyNewCertificates(alex)

	source := newRecordStore(t)
	source.mustChange(addUser("alex"))
	rolledBack := withoutAlex(t)
	rolledBack.mustChange(restoreFrom(source.load().Backup()))
	rolledBack.wantOnlyNewCertificates(alex)

	merged := newRecordStore(t)
	merged.mustChange(userChange(&kvdpb.UserChange{Name: "alex", Create: true, RefuseOldCertificates: true}))
	merged.mustChange(restoreFrom(&kvdpb.AccessRecords{Roles: []*kvdpb.Role{{Name: "other"}}, Merge: true}))
	merged.wantOnlyNewCertificates(alex)

	changes := []*kvdpb.AccessChange{addUser("alex", "admin"), addExternalUser("other", "cn:alex")}
	initial, err := access.NewInitial(changes, true /* awaitRestore */, now)
	if err != nil {
		t.Fatal(err)
	}
	writes, err := initial.Writes(false /* requireTLS */)
	if err != nil {
		t.Fatal(err)
	}
	awaiting := newRecordStore(t)
	for _, w := range writes {
		awaiting.records[w.Key] = w.Value
	}
	awaiting.revision = 1
	awaiting.follow(writes)
	awaiting.mustChange(restoreFrom(afterDeletion))
	awaiting.wantOnlyNewCertificates(alex)
	awaiting.wantOnlyNewCertificates(externalAlex)
}

// TestDeletedNamesAreBounded: a deletion that no longer fits the list still counts, and existing users keep their certificates.
func TestDeletedNamesAreBounded(t *testing.T) {
	s := newRecordStore(t)
	s.mustChange(addUser("bob"))
	for i := range 100 {
		s.mustChange(addExternalUser("job", fmt.Sprint("cn:", i, strings.Repeat("x", 2000))))
		s.mustChange(deleteUser("job"))
	}
	s.mustChange(addUser("alex"))
	s.mustChange(addExternalUser("zoe", "cn:zoe"+strings.Repeat("x", 2000)))
	s.mustChange(deleteUser("zoe"))

	deleted := s.load().State.Deleted
	if size := proto.Size(deleted); size > 140<<10 {
		t.Errorf("the list has %d bytes, want about 128 KiB", size)
	}
	dropped := "cn:zoe" + strings.Repeat("x", 2000)
	if _, found := deleted.Find(dropped); found {
		t.Fatal("the test needs a name that was dropped")
	}
	s.mustChange(addExternalUser("next", dropped))
	s.wantOnlyNewCertificates(secure.Identity{Names: []string{dropped}})
	if _, err := s.rules().UserByCertificate(secure.Identity{User: "bob"}, now.Add(-time.Hour)); err != nil {
		t.Errorf("an old certificate of an existing user: %v", err)
	}
}
