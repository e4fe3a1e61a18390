package twophase

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/peerpb"
)

// TestRepeatedStalls: each stall of a sequencer is too short to give it up, and is followed by quick waves of 4 ms.
func TestRepeatedStalls(t *testing.T) {
	for _, tc := range []struct {
		name       string
		quickWaves int
		want       bool
	}{
		{name: "stalled most of the time", quickWaves: 3, want: true},
		{name: "stalled half of the time", quickWaves: 12, want: true},
		{name: "stalled a fifth of the time", quickWaves: 50, want: false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var selection sequencerSelection
			givenUp := false
			for range 3 {
				givenUp = givenUp || selection.isTooSlow(50*time.Millisecond, 3*time.Millisecond)
				for range tc.quickWaves {
					givenUp = givenUp || selection.isTooSlow(time.Millisecond, 3*time.Millisecond)
				}
			}

			if givenUp != tc.want {
				t.Errorf("given up: got %v, want %v", givenUp, tc.want)
			}
		})
	}
}

// TestPauseBetweenSequencers: shard 1 stops responding, and the anchor moves on to shard 2.
func TestPauseBetweenSequencers(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		hotKeys := func(int) *Txn { return f.newTxn(0, 3, 4) }
		f.load(4, 100*time.Millisecond, hotKeys)

		failed := time.Now()
		var firstWaveAfter atomic.Int64
		f.setIntercept(func(ctx context.Context, shard uint32, req *peerpb.ShardRequest, serve serveFunc) (*peerpb.ShardReply, error) {
			if shard == 1 {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			if req.GetWave() != nil {
				firstWaveAfter.CompareAndSwap(0, int64(time.Since(failed)))
			}
			return serve()
		})
		f.load(4, 500*time.Millisecond, hotKeys)

		if got, want := time.Duration(firstWaveAfter.Load()), 300*time.Millisecond; got < want {
			t.Errorf("the next sequencer was used after %v, want at least %v", got, want)
		}
	})
}

// stallSequencer makes shard 1 ignore requests for a while. It returns the number of waves that it gets from now on.
func (f *fleet) stallSequencer(d time.Duration) *atomic.Int64 {
	waves := new(atomic.Int64)
	end := time.Now().Add(d)
	f.setIntercept(func(ctx context.Context, shard uint32, req *peerpb.ShardRequest, serve serveFunc) (*peerpb.ShardReply, error) {
		if shard == 1 && len(req.GetWave().GetRounds()) > 0 {
			waves.Add(1)
		}
		if shard == 1 && time.Now().Before(end) {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		return serve()
	})
	return waves
}

// TestIdleAnchor: an anchor that has been idle keeps its sequencer only if that has not stalled.
func TestIdleAnchor(t *testing.T) {
	const ms = time.Millisecond
	for _, tc := range []struct {
		name             string
		stall, nextTxnIn time.Duration
		wantKept         bool
	}{
		{name: "no stall", nextTxnIn: 150 * ms, wantKept: true},
		{name: "the stall is over", stall: 140 * ms, nextTxnIn: 150 * ms},
		{name: "the stall has just begun", stall: 140 * ms},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withFleet(t, func(t *testing.T, f *fleet) {
				hotKeys := func(int) *Txn { return f.newTxn(0, 3, 4) }
				f.load(4, 100*ms, hotKeys)
				time.Sleep(100 * ms)

				waves := f.stallSequencer(tc.stall)
				time.Sleep(tc.nextTxnIn)
				f.load(4, 100*ms, hotKeys)
				if kept := waves.Load() > 0; kept != tc.wantKept {
					t.Errorf("kept the sequencer: got %v, want %v", kept, tc.wantKept)
				}
			})
		})
	}
}
