package twophase

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// A wave counts toward no user's fair share, so an anchor limits its bytes for each participant and in total. A rejected batch uses
// none of them.
func TestWaveByteLimits(t *testing.T) {
	w := &waves{bytes: make(map[uint32]int)}
	expectAdded := func(name string, want bool, bytesEach int, participants ...uint32) {
		t.Helper()
		batch := &waveBatch{participants: participants}
		for range participants {
			batch.calls = append(batch.calls, &prepareCall{group: make([]byte, bytesEach)})
		}
		if got := w.add(batch); got != want {
			t.Fatalf("added a batch %s: got %v, want %v", name, got, want)
		}
	}

	expectAdded("below a participant's limit", true, maxSharedRoundBytes-1, 1)
	expectAdded("above a participant's limit", false, 2, 2, 1)
	expectAdded("up to a participant's limit", true, 1, 1)

	// Leave one byte of the total.
	const last = maxWaveBytes / maxSharedRoundBytes
	for shard := uint32(2); shard < last; shard++ {
		expectAdded("for another participant", true, maxSharedRoundBytes, shard)
	}
	expectAdded("below the total limit", true, maxSharedRoundBytes-1, last)
	expectAdded("above the total limit", false, 1, last+1, last+2)
	expectAdded("up to the total limit", true, 1, last+1)
}

// Each wave has the full byte limit. A transaction that exceeds it commits without a wave.
func TestLargeTxnSkipsWave(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		// Make the anchor busy, and let it find a sequencer.
		synctest.Wait()
		w := f.coordinators[2].waves.Load()
		w.selection.busyUntil.extend(time.Minute)
		w.requestWaves(false /* blind */)
		time.Sleep(20 * time.Millisecond)

		for i, tc := range []struct {
			valueBytes int
			wantWaves  int64
		}{
			{valueBytes: maxSharedRoundBytes / 2, wantWaves: 1},
			{valueBytes: maxSharedRoundBytes, wantWaves: 0},
			{valueBytes: maxSharedRoundBytes / 2, wantWaves: 1},
		} {
			txn := f.newTxn(i, 2, 3)
			txn.Parts[3].Then[0].GetPut().Value = make([]byte, tc.valueBytes)
			expectCode(t, f.execute(txn), fsm.OK)
			if got := f.waves.Swap(0); got != tc.wantWaves {
				t.Errorf("transaction %d used %d waves, want %d", i, got, tc.wantWaves)
			}
		}
		f.expectClean()
	})
}

// A sequencer leaves out the rounds that would make a participant's log entry too large.
func TestMergedRoundByteLimit(t *testing.T) {
	var calls []*waveCall
	for _, bytes := range []int{maxMergedRoundBytes - 1, 2, 1} {
		round := &peerpb.RoundRequest{Prepares: make([]byte, bytes)}
		calls = append(calls, &waveCall{req: &peerpb.WaveRequest{Participants: []uint32{2}, Rounds: []*peerpb.RoundRequest{round}}})
	}

	merged := new(sequencer).mergeRounds(calls)[0]
	if got := len(merged.req.Prepares); got != maxMergedRoundBytes {
		t.Errorf("the merged round has %d bytes, want %d", got, maxMergedRoundBytes)
	}

	merged.distribute(nil /* replies */)
	for i, want := range []bool{true, false, true} {
		if got := calls[i].reply.Answered[0]; got != want {
			t.Errorf("round %d has a response: got %v, want %v", i, got, want)
		}
	}
}
