package grpcapi

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestQuotaText: the error names the full quota, and a command that raises it.
func TestQuotaText(t *testing.T) {
	for _, c := range []struct {
		use  *kvdpb.QuotaUse
		want string
	}{
		{&kvdpb.QuotaUse{Quota: &kvdpb.Quota{Prefix: []byte("shop/"), Bytes: 10 << 30, Keys: 100}, Bytes: 10 << 30, Keys: 99},
			"shop/ is full (10 GiB of 10 GiB): delete keys until 5% of the quota is free, or raise it with `kvctl quota set --bytes=20GiB shop/`"},
		{&kvdpb.QuotaUse{Quota: &kvdpb.Quota{Prefix: []byte("it's"), Bytes: 1536, Keys: 100}, Bytes: 7, Keys: 100},
			"it's is full (100 of 100 keys): delete keys until 5% of the quota is free, or raise it with `kvctl quota set --keys=200 --raw-prefix 'it'\\''s'`"},
		{&kvdpb.QuotaUse{Quota: &kvdpb.Quota{Prefix: []byte("a"), Bytes: 1536}, Bytes: 1600, Keys: 9},
			"a is full (1.6 KiB of 1.5 KiB): delete keys until 5% of the quota is free, or raise it with `kvctl quota set --bytes=3.1KiB --raw-prefix a`"},
	} {
		if got := quotaFullText(c.use); got != c.want {
			t.Errorf("got  %s\nwant %s", got, c.want)
		}
	}
}
