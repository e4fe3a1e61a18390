package archive

import (
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/proto/revision"
)

// FuzzLeaseRecord: a record of TTLs is either reported as corrupt, or its TTLs survive being stored and read again.
func FuzzLeaseRecord(f *testing.F) {
	const lease = `{"id":"18446744073709551615","ttl_ns":7200000000000,"expires":"2030-01-02T03:04:05.6Z","owner":"app"}`
	for _, seed := range []string{
		"", "null", "[null]", "[" + lease, "[" + lease + "]", "[" + lease + "," + lease + "]", `[{"id":7}]`,
		`[{"id":"1","ttl_ns":-1,"expires":"9999-12-31T23:59:59Z","key_ttl":true}]`,
	} {
		f.Add([]byte(seed))
	}

	f.Fuzz(func(t *testing.T, data []byte) {
		ctx, a := t.Context(), New(FolderStore(t.TempDir()))
		base := &Manifest{Cluster: "c", LeaseRecords: []string{recordName(1, data)}}
		if err := a.putRecord(ctx, base.Cluster, leaseDir, 1, data); err != nil {
			t.Fatal(err)
		}
		leases, err := a.Leases(ctx, base, nil)
		if errors.As(err, new(*CorruptError)) {
			return
		}
		if err != nil {
			t.Fatalf("got %v, want a CorruptError", err)
		}

		base.LeaseRecords, err = a.putLeases(ctx, base.Cluster, 2, leases)
		if err != nil {
			t.Fatal(err)
		}
		reread, err := a.Leases(ctx, base, nil)
		if err != nil {
			t.Fatal(err)
		}
		for id, want := range leases {
			got := reread[id]
			got.Expires, want.Expires = got.Expires.UTC(), want.Expires.UTC()
			if got != want && !want.Expires.IsZero() {
				t.Errorf("got %+v, want %+v", got, want)
			}
		}
	})
}

// A lagging follower of 1.1.0 stored leases only before the base that needs them. A restore finds those that are still
// alive, and does not depend on the other records before its base.
func TestLeasesBeforeBase(t *testing.T) {
	ctx, a := t.Context(), New(FolderStore(t.TempDir()))
	base := &Manifest{Cluster: "c", Revision: revision.FromTime(time.Now())}
	earlier := base.Revision - revision.FromDuration(time.Hour)
	stored := follow.Leases{
		1: {ID: 1, KeyTTL: true, Expires: time.Now().Add(time.Hour)},
		2: {ID: 2, KeyTTL: true, Expires: time.Now().Add(-time.Minute)},
	}
	if _, err := a.putLeases(ctx, base.Cluster, earlier, stored); err != nil {
		t.Fatal(err)
	}
	if err := a.putRecord(ctx, base.Cluster, leaseDir, earlier+1, []byte("corrupt")); err != nil {
		t.Fatal(err)
	}

	leases, err := a.Leases(ctx, base, []Segment{{From: earlier, To: base.Revision + 1}})
	if err != nil {
		t.Fatal(err)
	}
	if len(leases) != 1 || leases[1].ID != 1 {
		t.Errorf("got the leases %v, want only lease 1", leases)
	}
}
