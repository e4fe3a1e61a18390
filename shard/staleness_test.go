package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// ackTimes records when writes were acknowledged.
type ackTimes struct {
	mu   sync.Mutex // guards acks
	acks []ack      // oldest first
}

type ack struct {
	revision uint64
	ackedAt  time.Time
}

func (a *ackTimes) record(revision uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.acks = append(a.acks, ack{revision, time.Now()})
}

// watch reads a replica until ctx ends. It returns an error if the replica lacks a write that is older than the age
// that the replica reports for its data.
func (a *ackTimes) watch(ctx context.Context, r *Replica) error {
	for ; ctx.Err() == nil; time.Sleep(time.Millisecond) {
		now := time.Now()
		age, ok := r.Staleness()
		if !ok {
			continue
		}

		revision := r.Store().Revision()
		a.mu.Lock()
		i := slices.IndexFunc(a.acks, func(w ack) bool { return w.revision > revision })
		var missing ack
		if i >= 0 {
			missing = a.acks[i]
		}
		a.mu.Unlock()

		if i >= 0 && !missing.ackedAt.After(now.Add(-age)) {
			return fmt.Errorf("it says that it is %v old, and lacks a write of %v ago", age, now.Sub(missing.ackedAt))
		}
		if age > 5*time.Second {
			return errors.New("it does not come level again")
		}
	}
	return nil
}

// TestStalenessOfHeldMessages: the age of a heartbeat counts from when it was sent, and not from its arrival, even over
// links that are slow, or that deliver held messages after an interruption.
func TestStalenessOfHeldMessages(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		leader := c.leader(1)
		cut := c.otherNodes(leader.Member().Node)[0]
		follower, _ := c.nodes[cut].Replica(1)

		ctx, cancel := context.WithCancel(t.Context())
		watched := make(chan error, 1)
		var times ackTimes
		go func() { watched <- times.watch(ctx, follower) }()
		write := func(n int, pause time.Duration) {
			for range n {
				times.record(c.put(1, c.keyInShard(1, 0), []byte("v")).Revision)
				time.Sleep(pause)
			}
		}

		write(10, 10*time.Millisecond)
		// Heartbeats from before a write arrive long after it.
		for _, latency := range []time.Duration{800 * time.Millisecond, 300 * time.Millisecond, 100 * time.Microsecond} {
			net.SetLatency(leader.Member().Node, cut, latency)
			write(5, 2*time.Second)
			write(10, 100*time.Millisecond)
		}

		for _, d := range [][2]string{{leader.Member().Node, cut}, {cut, leader.Member().Node}} {
			net.Block(d[0], d[1])
			write(10, 100*time.Millisecond)
			net.Unblock(d[0], d[1])
			write(2, time.Second)
		}

		cancel()
		if err := <-watched; err != nil {
			t.Error(err)
		}
	})
}
