package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/timing"
)

const pathLatchedDrop = "key of an ended lease waited for a latch"

// revokeUnderLatches checks that a revocation returns only once the lease's key is gone, although a latch delays its deletion.
func (s *swarm) revokeUnderLatches(ctx context.Context, cl *client.Client, _ int, rng *rand.Rand) {
	for i := 0; sleepFor(ctx, durationBelow(rng, 10*time.Second)); i++ {
		key := fmt.Sprint("latched/", i)
		ctx, cancel := context.WithTimeout(ctx, 2*s.callTimeout())
		if s.revokeUnderLatch(ctx, cl, key) == nil {
			if kv, err := cl.Get(ctx, key); err == nil {
				s.report(fmt.Errorf("%s still exists after its lease %d was revoked", key, kv.Lease))
			}
		}
		cancel()
	}
}

// revokeUnderLatch turns a key's TTL into a lease, latches the key, and revokes the lease. After an error, the key expires.
func (s *swarm) revokeUnderLatch(ctx context.Context, cl *client.Client, key string) error {
	if _, err := cl.Put(ctx, key, nil, client.WithTTL(s.shortTTL())); err != nil {
		return err
	}
	kv, err := cl.Get(ctx, key)
	if err != nil {
		return err
	}
	if _, err := cl.KeepAlive(ctx, kv.Lease); err != nil {
		return err
	}

	began := time.Now()
	latch, err := cl.Latch(ctx, 0 /* expected */, key)
	if err != nil {
		return err
	}
	defer latch.Release(ctx)

	err = cl.Revoke(ctx, kv.Lease)
	isOtherwiseFast := s.has(noFaults) && 20*s.commitTime() < timing.MinTxnLatch
	if err == nil && isOtherwiseFast && time.Since(began) >= timing.MinTxnLatch {
		s.reached(pathLatchedDrop)
	}
	return err
}
