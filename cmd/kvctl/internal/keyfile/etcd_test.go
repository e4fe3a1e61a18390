package keyfile

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/etcdfile"
)

// A lease in an etcd snapshot becomes a TTL. Locks and keys with unknown leases do not.
func TestEtcdLeaseAsTTL(t *testing.T) {
	long := etcdfile.Lease{ID: 0x7f, TTL: time.Hour, Left: 10 * time.Minute}
	for _, test := range []struct {
		key   string
		lease etcdfile.Lease
		want  time.Duration
	}{
		{"event", long, long.Left},
		{"lock/7f", long, 0},
		{"session", etcdfile.Lease{ID: 1, TTL: time.Minute, Left: time.Minute}, time.Minute},
		{"unknown", etcdfile.Lease{ID: 2}, 0},
	} {
		e := newEtcdEntry(etcdfile.Key{Name: test.key, Leased: true, Lease: test.lease})
		if left := max(time.Until(e.Expires), 0).Round(time.Minute); left != test.want || e.Leased != (test.want == 0) {
			t.Errorf("%s: got %v left and leased = %t, want %v left", test.key, left, e.Leased, test.want)
		}
	}
}
