package meta

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// TestQuotaSums: a quota is full when all shards together reach the limit, and stays full until 5 % of it is free.
func TestQuotaSums(t *testing.T) {
	withFakeCluster(t, 3, func(t *testing.T, c *fakeCluster) {
		set := func(keys uint64) {
			t.Helper()
			c.mustSend(&peerpb.MetaRequest{Op: &peerpb.MetaRequest_Access{Access: &peerpb.AccessRequest{
				Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_Quota{Quota: &kvdpb.QuotaChange{Prefix: []byte("a/"), Keys: &keys}}},
			}}})
		}
		set(100)

		report := func(shard uint32, uses ...*peerpb.PrefixUsage) *kvdpb.QuotaUse {
			t.Helper()
			time.Sleep(ReportInterval)
			reply := c.mustSend(&peerpb.MetaRequest{Op: &peerpb.MetaRequest_Report{Report: &peerpb.NodeReport{
				Replicas: []*peerpb.ReplicaReport{{Shard: shard, Term: 1, QuotaUsage: uses}},
			}}})
			if len(reply.Quotas.GetQuotas()) != 1 {
				t.Fatalf("the reply has quotas %v", reply.Quotas)
			}
			return reply.Quotas.Quotas[0]
		}
		keys := func(n uint64) *peerpb.PrefixUsage {
			return &peerpb.PrefixUsage{Prefix: []byte("a/"), Keys: n, Bytes: 2 * n}
		}

		if use := report(1, keys(50)); !use.Counting || use.Full || use.Keys != 50 {
			t.Errorf("before shard 2 has counted: %v", use)
		}
		for _, step := range []struct {
			keys uint64 // number of keys in shard 2
			full bool
		}{{49, false}, {50, true}, {45, true}, {44, false}, {49, false}, {60, true}} {
			if use := report(2, keys(step.keys)); use.Full != step.full || use.Counting || use.Keys != 50+step.keys || use.Bytes != 2*use.Keys {
				t.Errorf("with %d keys: %v", 50+step.keys, use)
			}
		}
		if use := report(2); !use.Full || use.Counting {
			t.Errorf("while a new leader counts: %v", use)
		}

		set(111)
		if use := report(2); use.Full {
			t.Errorf("after it was raised: %v", use)
		}
	})
}
