package access_test

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
)

func quota(prefix string, keys, bytes int) *kvdpb.AccessChange {
	c := &kvdpb.QuotaChange{Prefix: []byte(prefix)}
	if keys >= 0 {
		c.Keys = new(uint64(keys))
	}
	if bytes >= 0 {
		c.Bytes = new(uint64(bytes))
	}
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_Quota{Quota: c}}
}

func removeQuota(prefix string) *kvdpb.AccessChange {
	return &kvdpb.AccessChange{What: &kvdpb.AccessChange_Quota{Quota: &kvdpb.QuotaChange{Prefix: []byte(prefix), Remove: true}}}
}

// TestQuotas: a change leaves limits that it does not name as they are. Quotas need neither administrators nor users.
func TestQuotas(t *testing.T) {
	s := newRecordStore(t)
	want := func(want string) {
		t.Helper()
		var quotas []string
		for _, q := range s.rules().Quotas() {
			quotas = append(quotas, fmt.Sprintf("%s %d %d", q.Prefix, q.Keys, q.Bytes))
		}
		if got := strings.Join(quotas, ", "); got != want {
			t.Errorf("quotas %q, want %q", got, want)
		}
	}

	s.expectRejected(quota("", 1, 1), "specify a prefix")
	s.expectRejected(quota("shop/", 0, 0), "specify --keys or --bytes")
	s.expectRejected(quota(strings.Repeat("x", 5000), 1, 1), "keys are limited to 4096")
	s.expectRejected(removeQuota("shop/"), "there is no quota for shop/")

	s.mustChange(quota("shop/", 5, -1))
	s.mustChange(quota("app", 1, -1))
	s.mustChange(quota("shop/", -1, 7))
	s.mustChange(quota("shop/eu/", 3, 3))
	want("app 1 0, shop/ 5 7, shop/eu/ 3 3")

	s.mustChange(quota("shop/", 0, -1))
	s.expectRejected(quota("shop/", -1, 0), "`kvctl quota remove shop/`")
	s.mustChange(removeQuota("app"))
	want("shop/ 0 7, shop/eu/ 3 3")

	backup := s.load().Backup()
	s = newRecordStore(t)
	s.mustChange(&kvdpb.AccessChange{What: &kvdpb.AccessChange_Restore{Restore: backup}})
	want("shop/ 0 7, shop/eu/ 3 3")

	for i := len(s.rules().Quotas()); i < access.MaxQuotas; i++ {
		s.mustChange(quota(fmt.Sprintf("%d/", i), 1, -1))
	}
	s.expectRejected(quota("one more/", 1, 1), "quotas has been reached")
	s.mustChange(quota("shop/", 1, 1))
}

// TestCorruptQuotas: FindQuota relies on the order of quotas, so unsorted records are rejected.
func TestCorruptQuotas(t *testing.T) {
	for _, prefixes := range [][]string{{""}, {"b", "a"}, {"a", "a"}} {
		state := new(kvdpb.AccessState)
		for _, prefix := range prefixes {
			state.Quotas = append(state.Quotas, &kvdpb.Quota{Prefix: []byte(prefix), Keys: 1})
		}
		value, err := proto.Marshal(state)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := load(1, map[string][]byte{access.StateKey: value}); err == nil || !strings.Contains(err.Error(), "is corrupt") {
			t.Errorf("quotas for %q: %v", prefixes, err)
		}
	}
}
