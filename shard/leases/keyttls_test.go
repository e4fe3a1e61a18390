package leases

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/logpb"
)

// TestRenewalWhileTTLBecomesLease: another request turns a key's TTL into a lease during its first renewal. The key still
// lives for a full TTL after the renewal that is acknowledged.
func TestRenewalWhileTTLBecomesLease(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		const ttl = 10 * time.Second
		s.Shard(1).Depose()
		s.Shard(1).LeaseClock = s.lessors[1].ClockMs
		r := s.observe()
		put := func(op *logpb.Put) { s.mustExecute(1, &logpb.Command{Op: &logpb.Command_Put{Put: op}}) }

		key := s.KeyOnShard(1, 0)
		put(&logpb.Put{Key: key, Value: []byte("x"), Ttl: &logpb.KeyTTL{TtlMs: uint64(ttl.Milliseconds())}})
		v, _, err := r.Store().Get(t.Context(), key, 0 /* rev */)
		if err != nil || v.Expiry == nil {
			t.Fatal(v, err)
		}
		time.Sleep(ttl - time.Second)

		r.beforeLinearize = func() { put(&logpb.Put{Key: s.KeyOnShard(1, 1), Lease: v.Lease}) }
		if renewed, _ := s.renew(v.Lease); renewed == Unconfirmed {
			s.mustRenew(v.Lease)
		}

		time.Sleep(ttl - time.Second)
		if s.Shard(1).Get(t, key) == "" {
			t.Errorf("the key has expired within %v of its renewal, want at least %v", ttl-time.Second, ttl)
		}
	})
}
