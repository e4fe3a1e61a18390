package leases

import (
	"context"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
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

// level5Replica rejects the command for the TTLs of keys, which would stop a replica of 1.1.0.
type level5Replica struct {
	Replica
	t           *testing.T
	beforeStore func() // called once
}

func (r *level5Replica) Store() *store.Store {
	if before := r.beforeStore; before != nil {
		r.beforeStore = nil
		before()
	}
	return r.Replica.Store()
}

func (r *level5Replica) Propose(ctx context.Context, g *logpb.Group, above uint64) ([]fsm.Outcome, error) {
	if g.Commands[0].GetLease().GetGrantForKeys() != nil {
		r.t.Error("got a command of feature level 6, although no key has a stored TTL")
	}
	return r.Replica.Propose(ctx, g, above)
}

// TestRenewalWhileLeaseArrives: a lease that arrives with its slot during a renewal is not mistaken for the TTL of a key.
func TestRenewalWhileLeaseArrives(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		lease := s.grant(time.Minute)
		r := &level5Replica{Replica: s.Shard(2), t: t}
		r.beforeStore = func() { s.StartMove(t, 1, 2, slot.OfLease(lease)).Finish() }
		s.Shard(2).Depose()
		s.lessors[2].replica = r
		s.Shard(2).Elect()

		ttls, err := s.lessors[2].KeepAlive(t.Context(), []uint64{lease})
		if err != nil || ttls[0] == 0 {
			t.Errorf("got %v, %v, want a live lease", ttls, err)
		}
	})
}
