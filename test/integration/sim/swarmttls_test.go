package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	pathTTLExtended = "TTL extended"
	pathTTLRenewed  = "TTL renewed through its lease ID"

	floodPrefix = "ttl-flood/"
)

var _ = registerFeatures(feature{
	name:     "ttl-flood",
	percent:  25,
	uses:     history.LeaseMemory,
	disturbs: fewDeletedKeys,
	paths:    []string{pathTTLExtended, pathTTLRenewed},
	start:    startTTLFlood,
})

// ttlFlood writes bursts of keys with short TTLs, and checks when and how each one disappears.
type ttlFlood struct {
	swarm *swarm

	mu    sync.Mutex // guards lives
	lives map[string]*ttlLife
}

// ttlLife is what the writer of a key knows about its expiry.
type ttlLife struct {
	earliest time.Time // zero while no write is acknowledged
	latest   time.Time // zero if the key has no bound on its delay
	deleted  time.Time // when the watch reported the deletion
}

func startTTLFlood(s *swarm) {
	f := &ttlFlood{swarm: s, lives: make(map[string]*ttlLife)}
	s.runClients("ttl-flood-watch", 1, func(ctx context.Context, cl *client.Client, _ int, _ *rand.Rand) { f.watch(ctx, cl) })
	s.runClients("ttl-flood", clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		for burst := 0; sleepFor(ctx, durationBelow(rng, s.paced(3*time.Second))); burst++ {
			keys := make([]string, oneOf(rng, 1, 1, 10, 10, 100, 100, 100, 1500))
			for i := range keys {
				keys[i] = fmt.Sprintf("%s%d/%d/%d", floodPrefix, number, burst, i)
			}
			ttl := s.shortTTL() + durationBelow(rng, 3*time.Second).Truncate(time.Millisecond)

			err := f.write(cl, keys, ttl)
			s.recorder.RecordCall("ttl-flood", number, history.CallPut, err)
			if err == nil && sleepFor(ctx, durationBelow(rng, ttl)) {
				f.extend(cl, keys[0], ttl, rng)
			}
		}
	})
	s.checkHistory(f.check)
}

// write puts keys in one transaction.
func (f *ttlFlood) write(cl *client.Client, keys []string, ttl time.Duration) error {
	var txn client.Txn
	for _, key := range keys {
		txn.Then = append(txn.Then, client.OpPut(key, nil, client.WithTTL(ttl)))
	}

	began := time.Now()
	_, err := cl.Txn(f.swarm.deadline(3*time.Second), txn)
	if err == nil {
		for _, key := range keys {
			f.update(key, func(l *ttlLife) { l.earliest, l.latest = began.Add(ttl), time.Now().Add(ttl) })
		}
	}
	return err
}

// extend restarts the TTL of a key, or writes the key without changing its TTL.
func (f *ttlFlood) extend(cl *client.Client, key string, ttl time.Duration, rng *rand.Rand) {
	ctx, began := f.swarm.deadline(3*time.Second), time.Now()
	kv, err := cl.Get(ctx, key)
	if err != nil {
		return
	}

	var earliest time.Time
	f.update(key, func(l *ttlLife) { earliest = l.earliest })
	if kv.Expiry == nil || kv.Expiry.At.Before(earliest.Add(-2*time.Millisecond)) {
		f.swarm.report(fmt.Errorf("%s reports the expiry %+v, want %v or later", key, kv.Expiry, earliest))
	}

	path := pathTTLRenewed
	switch rng.IntN(3) {
	case 0:
		_, _ = cl.Put(ctx, key, []byte("kept"), client.KeepTTL(), client.IfRevision(kv.ModRevision))
		return
	case 1:
		path = pathTTLExtended
		_, err = cl.SetTTL(ctx, key, ttl)
	default:
		_, err = cl.KeepAlive(ctx, kv.Lease)
	}

	f.update(key, func(l *ttlLife) {
		l.latest = time.Time{}
		if err == nil {
			l.earliest = began.Add(ttl)
			f.swarm.reached(path)
		}
	})
}

func (f *ttlFlood) update(key string, change func(*ttlLife)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.lives[key] == nil {
		f.lives[key] = new(ttlLife)
	}
	change(f.lives[key])
}

// watch records the deletions. If it loses its history, it continues from the present.
func (f *ttlFlood) watch(ctx context.Context, cl *client.Client) {
	for sleepFor(ctx, time.Millisecond) {
		for update, err := range cl.Watch(ctx, client.Prefix(floodPrefix), client.DeletesOnly()) {
			if err != nil {
				f.swarm.report(f.swarm.disturbed().CheckLoss(history.Resumed, err))
				sleepFor(ctx, time.Second)
				break
			}
			for _, e := range update.Events {
				f.update(e.KV.Key, func(l *ttlLife) { l.deleted = time.Now() })
				if !e.Expired {
					f.swarm.report(fmt.Errorf("the watch reports %s as deleted, want expired", e.KV.Key))
				}
			}
		}
	}
}

// check verifies that no key has expired early, and in a quiet cluster that none has expired late.
func (f *ttlFlood) check() error {
	quiet := f.swarm.has(noFaults)
	for key, l := range f.lives {
		switch {
		case l.deleted.IsZero():
		case l.deleted.Before(l.earliest):
			return fmt.Errorf("%s expired %v early", key, l.earliest.Sub(l.deleted))
		case quiet && !l.latest.IsZero() && l.deleted.Sub(l.latest) > f.swarm.maxLateness():
			f.swarm.reportMiss(fmt.Errorf("%s expired %v late", key, l.deleted.Sub(l.latest)))
		}
	}
	return nil
}
