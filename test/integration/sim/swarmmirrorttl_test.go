package sim

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
)

// expireKeysDuringFaults writes keys with short TTLs, and renews some. None may leave the standby before its TTL has elapsed,
// even while the mirror is down, and all must be gone in the end.
func (s *swarm) expireKeysDuringFaults(m *runningMirror) {
	const (
		prefix = "expiring/"
		maxTTL = 40 * time.Second
	)
	cl, rng := s.connect("expiring"), s.random(prefix)
	var deadlines, ttls sync.Map // by key

	s.duringFaults(func(ctx context.Context) {
		for i := 0; sleepFor(ctx, durationBelow(rng, 3*time.Second)); i++ {
			callCtx, cancel := context.WithTimeout(ctx, s.callTimeout())
			key, ttl := fmt.Sprint(prefix, i), (client.MinLeaseTTL + durationBelow(rng, maxTTL)).Truncate(time.Millisecond)
			ttls.Store(key, ttl)
			deadlines.Store(key, time.Now().Add(ttl))
			_, _ = cl.Put(callCtx, key, nil, client.WithTTL(ttl))
			if kv, err := cl.Get(callCtx, fmt.Sprint(prefix, i-rng.IntN(20))); err == nil && rng.IntN(3) == 0 {
				_, _ = cl.KeepAlive(callCtx, kv.Lease)
			}
			cancel()
		}
	})

	var watcher routines
	watcher.begin(s.t.Context())
	watcher.run(func(ctx context.Context) {
		for update, err := range m.target.Watch(ctx, client.Prefix(prefix)) {
			if ctx.Err() == nil {
				s.report(err)
			}
			for _, e := range update.Events {
				deadline, _ := deadlines.Load(e.KV.Key)
				if early := time.Until(deadline.(time.Time)); e.Deleted && early > 0 {
					s.report(fmt.Errorf("%q has left the standby %v before its TTL elapsed", e.KV.Key, early))
				}
				ttl, _ := ttls.Load(e.KV.Key)
				if got := e.KV.Expiry; got != nil && !got.Leased && got.TTL < ttl.(time.Duration) {
					s.report(fmt.Errorf("%q has a TTL of %v in the standby, want at least %v", e.KV.Key, got.TTL, ttl))
				}
			}
		}
	})

	s.atEnd(cleanupPhase, func(_ context.Context, cl *client.Client) error {
		defer watcher.stop()
		ctx := s.deadline(recoverTimeout + 2*maxTTL)
		for {
			page, err := cl.RangePage(ctx, client.Prefix(prefix))
			if err != nil {
				return fmt.Errorf("wait for the source's keys to expire: %w", err)
			}
			if len(page.KVs) == 0 {
				m.awaitCopied(page.Revision)
				break
			}
			time.Sleep(time.Second)
		}

		page, err := m.target.RangePage(s.deadline(recoverTimeout), client.Prefix(prefix))
		if len(page.KVs) > 0 {
			return fmt.Errorf("the standby still has %d expired keys, such as %q", len(page.KVs), page.KVs[0].Key)
		}
		return err
	})
}

// checkNoLingeringTTLs checks that the keys with TTLs that only a promoted standby has, of any workload, are about to expire.
func checkNoLingeringTTLs(ctx context.Context, source, standby *client.Client) error {
	for kv, err := range standby.Range(ctx, client.IncludeReserved(), client.KeysOnly()) {
		if err != nil {
			return err
		}
		if kv.Expiry == nil || kv.Expiry.Left() <= time.Minute {
			continue
		}
		if _, err := source.Get(ctx, kv.Key); err != nil {
			return errors.Join(err, fmt.Errorf("the standby keeps %q for another %v", kv.Key, kv.Expiry.Left()))
		}
	}
	return nil
}
