package shard

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestMoveStopsBeforePuts: a disk runs low on space while slots are copied. The copy stops before writes are rejected,
// and the copied data is deleted. Once there is space, all slots move.
func TestMoveStopsBeforePuts(t *testing.T) {
	const total = int64(10 << 30)
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		files := map[string]*faultfs.FS{}
		space := func(free int64) {
			for _, f := range files {
				f.SetSpace(free, total)
			}
		}
		for _, name := range c.names {
			files[name] = faultfs.New()
		}
		space(total / 2)

		var scarce atomic.Bool
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.FS = files[cfg.Node]
			cfg.OnTxnStep = func(step TxnStep) {
				if step == replica.StepCopied && scarce.CompareAndSwap(false, true) {
					space(reserveOf(total) * 7 / 4)
					time.Sleep(3 * diskCheckIntervalMax)
				}
			}
		}
		c.start()
		c.awaitReady()
		for i := range 20 {
			c.put(1, c.keyInShard(1, i), make([]byte, 1000))
		}

		if _, _, err := c.nodes["n1"].SetShards(t.Context(), &peerpb.ShardChange{Add: 1}); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(5*time.Minute, func() error {
			time.Sleep(time.Second) // each check costs real time
			state, err := c.nodes["n1"].ClusterState(t.Context())
			if err != nil {
				return err
			}
			reported := false
			for _, w := range state.Open {
				reported = reported || (w.ToShard == 3 && strings.Contains(w.Why, "has no space"))
			}
			if left := c.leader(3).FSM().UnownedSlots(); !scarce.Load() || !reported || len(left) > 0 {
				return fmt.Errorf("open is %v, and of the copy there is %v", state.Open, left)
			}
			return nil
		})

		if n := c.leader(3).Store().State().Slots.Len(); n > 0 {
			t.Errorf("%d slots have come to disks without space", n)
		}
		for _, n := range c.runningNodes() {
			if err := errors.Join(n.CheckSpace(1), n.CheckSpace(2), n.CheckSpace(3)); err != nil {
				t.Errorf("clients are rejected: %v", err)
			}
		}

		space(total / 2)
		c.waitUntil(10*time.Minute, c.checkSettled)
		if n := c.leader(3).Store().State().Slots.Len(); n == 0 {
			t.Error("no slots have come with space again")
		}
	})
}

// TestMoveTakenBackKeepsHistory: a shard has taken over slots, and a disk runs low on space while more slots are
// copied. That copy is given up, but backups still find the history of the slots that moved before.
func TestMoveTakenBackKeepsHistory(t *testing.T) {
	const total = int64(10 << 30)
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		files := map[string]*faultfs.FS{}
		for _, name := range c.names {
			files[name] = faultfs.New()
			files[name].SetSpace(total/2, total)
		}

		var transfers atomic.Int64
		var scarce atomic.Bool
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.FS, cfg.Logger = files[cfg.Node], countingLogger(cfg.Logger, "took ownership of slots", &transfers)
			cfg.OnTxnStep = func(step TxnStep) {
				if step == replica.StepCopied && transfers.Load() > 0 && scarce.CompareAndSwap(false, true) {
					for _, f := range files {
						f.SetSpace(reserveOf(total)*7/4, total)
					}
					time.Sleep(3 * diskCheckIntervalMax)
				}
			}
		}
		c.start()
		c.awaitReady()

		if _, _, err := c.nodes["n1"].SetShards(t.Context(), &peerpb.ShardChange{Add: 1}); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(5*time.Minute, func() error {
			time.Sleep(time.Second) // each check costs real time
			for _, f := range c.leader(3).FSM().UnownedSlots() {
				if f.Move == 0 {
					return nil
				}
			}
			return errors.New("no move was taken back")
		})
		r := c.leader(3)
		if n := r.Store().State().Slots.Len(); n == 0 || r.FSM().HistoryHolds()[moveTargetHold] == nil {
			t.Errorf("shard 3 has %d slots, and holds %v", n, r.FSM().HistoryHolds())
		}
	})
}
