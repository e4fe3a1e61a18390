package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
)

// neverRenewed starts the values of keys whose leases are granted, but never renewed.
const neverRenewed = "never renewed "

// shareLeasesDuringFaults attaches keys to the lease IDs of keys with a TTL, which makes the cluster grant these leases. The
// outcomes do not matter, because the source is the oracle. Call revoke after the faults.
func (s *swarm) shareLeasesDuringFaults(prefix string) (revoke func(context.Context, *client.Client)) {
	cl, rng := s.connect("lease-sharer"), s.random(prefix)
	seen := make(map[uint64]bool)
	s.duringFaults(func(ctx context.Context) {
		for sleepFor(ctx, durationBelow(rng, 12*time.Second)) {
			ctx, cancel := context.WithTimeout(ctx, s.callTimeout())
			key := fmt.Sprintf("%s{shared%d}", prefix, rng.IntN(2))
			value := fmt.Sprint(neverRenewed, rng.Uint32())
			s.ttlElapses.Store(value, time.Now().Add(month).Truncate(time.Millisecond))
			_, _ = cl.Put(ctx, key, []byte(value), client.WithTTL(month))
			if kv, err := cl.Get(ctx, key); err == nil {
				seen[kv.Lease] = true
				_, _ = cl.Put(ctx, key+"attached", kv.Value, client.WithLease(kv.Lease))
			}
			cancel()
		}
	})

	return func(ctx context.Context, cl *client.Client) {
		for _, lease := range slices.Sorted(maps.Keys(seen)) {
			if err := cl.Revoke(ctx, lease); !errors.Is(err, client.ErrLeaseNotFound) {
				s.report(err)
			}
		}
	}
}

// compareGroups checks that two keys share a lease in a successor exactly if they did in its source.
func (want observedState) compareGroups(got observedState) error {
	for a := range want.expiries {
		for b := range want.expiries {
			shared := want.keys[a].Lease == want.keys[b].Lease
			if sharedNow := got.keys[a].Lease == got.keys[b].Lease; sharedNow != shared {
				return fmt.Errorf("%q and %q share a lease in the successor: %t, want %t", a, b, sharedNow, shared)
			}
		}
	}
	return nil
}
