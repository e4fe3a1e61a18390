package shard

import (
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestCostOfSmallMove: the source has several pages' worth of keys and history in a slot that stays. A move of a few keys still
// takes three requests and four pieces: its start, the keys, the changes, and the rest during the handover. One slow entry does
// not lengthen its pause.
func TestCostOfSmallMove(t *testing.T) {
	const (
		stayingKeys = 210_000
		wantPieces  = 4
		syncTime    = time.Millisecond
		slowSync    = 150 * time.Millisecond
	)
	inVirtualTimeOn(t, []string{"n1"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
		disk := faultfs.New()
		var pieces atomic.Int64
		decided := make(chan time.Time, 1)
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Shards, cfg.Replicas, cfg.FS = 1, 1, disk
			cfg.OnTxnStep = func(step TxnStep) {
				switch {
				case step == twophase.StepDecided:
					decided <- time.Now()
				case step != replica.StepCopied:
				case pieces.Add(1) == 2:
					disk.SetSyncDelay(slowSync) // for the last piece before the handover
				default:
					disk.SetSyncDelay(syncTime)
				}
			}
		}
		c.start()
		c.awaitReady()

		// The planner gives the highest slots to a new shard.
		const stayingSlot, movingSlot = 0, slot.Count - 1
		stayingTag, movingTag := slot.KeyIn(stayingSlot), slot.KeyIn(movingSlot)
		var puts []*logpb.Write
		var moving [][]byte
		for i := range stayingKeys {
			puts = append(puts, &logpb.Write{Op: &logpb.Write_Put{Put: &logpb.Put{Key: fmt.Appendf(nil, "%06d{%s}", i, stayingTag)}}})
			if len(puts) < 10_000 {
				continue
			}
			c.mustExecute(1, &logpb.Command{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Slot: proto.Uint32(stayingSlot), Then: puts}}})
			puts = nil
			moving = append(moving, fmt.Appendf(nil, "%06d{%s}", i, movingTag))
			c.put(1, moving[len(moving)-1], []byte("v"))
		}

		// Half of the moving keys are then copied as keys, and the others as changes.
		middle, _, err := c.leader(1).Store().Get(t.Context(), moving[len(moving)/2], 0)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := c.leader(1).Compact(t.Context(), middle.ModRevision); err != nil {
			t.Fatal(err)
		}

		c.addShard()
		c.waitUntil(time.Minute, func() error {
			if pieces.Load() == 0 {
				return errors.New("the move has not begun")
			}
			return nil
		})
		began := time.Now()
		if took := (<-decided).Sub(began); took > time.Second {
			t.Errorf("the move took %v, want at most 1s", took)
		}
		c.waitUntil(time.Minute, c.checkSettled)

		if got := pieces.Load(); got != wantPieces {
			t.Errorf("got %d pieces, want %d", got, wantPieces)
		}
		if got := c.leader(2).Store().Stats().Keys; got != uint64(len(moving)) {
			t.Errorf("%d keys have moved, want %d", got, len(moving))
		}
		for _, key := range moving {
			if got := c.get(2, key); got != "v" {
				t.Errorf("%s: got %q after the move, want v", key, got)
			}
		}
	})
}
