package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/test/harness/history"
)

var _ = registerFeatures(feature{name: "chain", percent: 40, paths: []string{chainOverlap, chainGetsOverlap}, start: startChain})

const (
	chainOverlap     = "a read overlaps two writes of a chain"
	chainGetsOverlap = "gets of one client and key overlap"
)

// chain checks that short reads are linearizable. Step n writes key n modulo the number of keys, after step n-1 was
// acknowledged to another client. So the versions in a read must match one number of completed steps.
type chain struct {
	swarm        *swarm
	prefix       string
	keys         []string
	acknowledged atomic.Int64 // number of steps
	burst        notify.Signal
}

// startChain starts one chain across shards, and one within a slot.
func startChain(s *swarm) {
	spread, tagged := &chain{swarm: s, prefix: "chain/"}, &chain{swarm: s, prefix: "tagged{chain}/"}
	writers := []*client.Client{s.connect("chainwriter0"), s.connect("chainwriter1")}
	for _, c := range []*chain{spread, tagged} {
		for _, i := range s.random("chain keys").Perm(8) {
			c.keys = append(c.keys, fmt.Sprintf("%s{%d}%d", c.prefix, i/2, i))
		}
		s.clients.run(func(ctx context.Context) { c.write(ctx, writers, s.random("chain writer", c.prefix)) })
	}
	const spreadReaders, taggedReaders = 2, 3
	s.runClients("chain", spreadReaders, spread.keepReading)
	s.runClients("taggedchain", taggedReaders, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		tagged.keepReading(ctx, cl, spreadReaders+number, rng)
	})
	s.runClients("sharedchain", 1, func(ctx context.Context, cl *client.Client, _ int, rng *rand.Rand) {
		spread.keepGetting(ctx, cl, spreadReaders+taggedReaders, rng)
	})
	s.runClients("chainwatcher", 4, spread.keepWatching) // enough for nodes to probe their peers
}

func (c *chain) write(ctx context.Context, writers []*client.Client, rng *rand.Rand) {
	for ctx.Err() == nil {
		// The compare makes a step idempotent. Another key in front often makes it a cross-shard transaction.
		step := int(c.acknowledged.Load())
		key := c.keys[step%len(c.keys)]
		txn := client.Txn{
			If:   []client.Compare{client.IfVersion(key, client.Equal, uint64(step/len(c.keys)))},
			Then: []client.Op{client.OpPut(fmt.Sprint("chain-anchor", len(c.prefix), step%16), nil), client.OpPut(key, nil)}[rng.IntN(2):],
		}
		callCtx, cancel := context.WithTimeout(ctx, c.swarm.callTimeout())
		_, err := writers[step%len(writers)].Txn(callCtx, txn)
		cancel()
		c.swarm.recorder.RecordCall("chain-writers", step%len(writers), history.CallTxn, err)

		if err == nil {
			c.acknowledged.Add(1)
		}
		if err != nil || rng.IntN(8) == 0 {
			_ = notify.Pause(ctx, c.swarm.paced(3*time.Second))
		}
		c.burst.Notify()
	}
}

func (c *chain) keepReading(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	for {
		select {
		case <-c.burst.Wait():
		case <-time.After(3 * time.Second):
		case <-ctx.Done():
			return
		}

		for range 1 + rng.IntN(2) {
			before := int(c.acknowledged.Load())
			versions, err := c.read(ctx, cl, rng)
			after := int(c.acknowledged.Load())
			c.swarm.recorder.RecordCall("chain", number, history.CallRange, err)
			if err != nil {
				break
			}
			if after > before+1 {
				c.swarm.reached(chainOverlap)
			}

			fewest, most := before, after+1
			for key, version := range versions {
				nextWrite := int(version)*len(c.keys) + slices.Index(c.keys, key)
				fewest, most = max(fewest, nextWrite-len(c.keys)+1), min(most, nextWrite)
			}
			if fewest > most {
				c.swarm.report(fmt.Errorf("chain %q never had the versions %v between steps %d and %d", c.keys, versions, before, after+1))
			}
		}
	}
}

// keepGetting starts gets of the key that is written next, in such quick succession that their messages and quorum checks
// overlap. Each get has to see the writes that were acknowledged before it began.
func (c *chain) keepGetting(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	for notify.Pause(ctx, time.Second) == nil {
		select {
		case <-c.burst.Wait():
		case <-time.After(time.Second):
		}

		index := int(c.acknowledged.Load()) % len(c.keys)
		var gets sync.WaitGroup
		var inFlight atomic.Int32
		for range 2 + rng.IntN(20) {
			gets.Go(func() {
				overlaps := inFlight.Add(1) > 1
				defer inFlight.Add(-1)
				err := c.checkGet(ctx, cl, index)
				c.swarm.recorder.RecordCall("chain", number, history.CallGet, err)
				if err == nil && overlaps {
					c.swarm.reached(chainGetsOverlap)
				}
			})
			time.Sleep(time.Duration(rng.Float64() * float64(c.swarm.config.Latency)))
		}
		gets.Wait()
	}
}

// checkGet gets a key of the chain, and reports a stale result. It returns the error of the request.
func (c *chain) checkGet(ctx context.Context, cl *client.Client, index int) error {
	ctx, cancel := context.WithTimeout(ctx, c.swarm.callTimeout())
	defer cancel()
	before := int(c.acknowledged.Load())
	kv, err := cl.Get(ctx, c.keys[index])
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}
	if nextWrite := int(kv.Version)*len(c.keys) + index; nextWrite < before {
		c.swarm.report(fmt.Errorf("a get of %q after %d steps of its chain missed step %d", c.keys[index], before, nextWrite))
	}
	return nil
}

// read returns the versions of some keys, with 0 for those that it shows to be missing.
func (c *chain) read(ctx context.Context, cl *client.Client, rng *rand.Rand) (map[string]uint64, error) {
	if rng.IntN(4) == 0 {
		return c.readInTransact(ctx, cl, rng)
	}

	ctx, cancel := context.WithTimeout(ctx, c.swarm.callTimeout())
	defer cancel()
	keys, versions := slices.Sorted(slices.Values(c.keys)), make(map[string]uint64)
	limit := oneOf(rng, 1+rng.IntN(len(keys)), len(keys))
	opts := []client.RangeOption{client.Prefix(c.prefix), client.Limit(limit)}
	if rng.IntN(2) == 0 {
		slices.Reverse(keys)
		opts = append(opts, client.Reverse())
	}
	for _, key := range keys[:limit] {
		versions[key] = 0
	}

	if rng.IntN(3) == 0 {
		res, err := cl.GetMany(ctx, keys[:limit])
		for key, kv := range res.KVs {
			versions[key] = kv.Version
		}
		return versions, err
	}

	for kv, err := range history.RangeOf(ctx, cl, opts...) {
		if err != nil {
			return nil, err
		}
		versions[kv.Key] = kv.Version
	}
	return versions, nil
}

// readInTransact reads other keys in each attempt. Between the reads it makes separate calls, which give the client newer marks
// than the attempt has. Each call has the time of one call, and so has the rest of the transaction.
func (c *chain) readInTransact(ctx context.Context, cl *client.Client, rng *rand.Rand) (map[string]uint64, error) {
	s := c.swarm
	ctx, cancel := context.WithTimeout(ctx, s.longCallTimeout())
	defer cancel()
	versions, count := make(map[string]uint64), 2+rng.IntN(2)
	began, inOtherCalls := time.Now(), time.Duration(0)

	_, err := cl.Transact(ctx, func(tx *client.Tx) error {
		clear(versions)
		for _, i := range rng.Perm(len(c.keys))[:count] {
			kv, err := tx.Get(c.keys[i])
			if err != nil && !errors.Is(err, client.ErrNotFound) {
				return err
			}
			versions[c.keys[i]] = kv.Version
			if rng.IntN(4) > 0 {
				continue
			}

			callCtx, cancel := context.WithTimeout(ctx, s.callTimeout())
			called := time.Now()
			_, err = cl.GetMany(callCtx, c.keys)
			inOtherCalls += time.Since(called)
			cancel()
			if err != nil && ctx.Err() == nil && s.has(noFaults) {
				s.reportMiss(fmt.Errorf("chain: a read within a transact failed without any fault: %w", err))
			}
		}
		return nil
	})

	if took := time.Since(began) - inOtherCalls; took > s.callTimeout() && s.has(noFaults) {
		s.reportMiss(fmt.Errorf("chain: a transact took %v without any fault, want at most %v", took, s.callTimeout()))
	}
	return versions, err
}

// keepWatching checks that a watch returns each version of a key, and none below a revision that it has reported as complete.
func (c *chain) keepWatching(ctx context.Context, cl *client.Client, _ int, _ *rand.Rand) {
	for notify.Pause(ctx, time.Second) == nil {
		versions, complete := make(map[string]uint64), uint64(0)
		for u, err := range cl.Watch(ctx, client.Prefix(c.prefix), client.Initial()) {
			if err != nil {
				c.swarm.report(c.swarm.disturbed().CheckLoss(history.Resumed, err))
				break
			}
			for _, e := range u.Events {
				if !u.Initial && (e.KV.Version != versions[e.KV.Key]+1 || e.KV.ModRevision <= complete) {
					c.swarm.report(fmt.Errorf("a watch returned %+v after version %d and revision %d", e.KV, versions[e.KV.Key], complete))
				}
				versions[e.KV.Key] = e.KV.Version
			}
			complete = u.Revision
		}
	}
}
