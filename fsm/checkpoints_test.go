package fsm

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// checkpointedLease grants a lease with a TTL of 1,000 ms, of which 300 ms have elapsed.
func checkpointedLease(m *machine) uint64 {
	lease := m.applyCommand(grantLeaseCommand("home")).Lease
	for _, op := range []*logpb.LeaseCheckpoint{{ClockMs: 5000, Set: []*logpb.LeaseElapsed{{Lease: lease, ElapsedMs: 100}}}, {ClockMs: 5200}} {
		op.Term, op.Layout = m.entry().Term, m.fsm.layoutRevision
		wantCode(m.t, m.applyCommand(leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Checkpoint{Checkpoint: op}})), OK)
	}
	return lease
}

// TestTimerCheckpointsAreStored: lease checkpoints, the lease clock and revision ages are in the data file, and so in
// snapshots.
func TestTimerCheckpointsAreStored(t *testing.T) {
	m := newMachine(t)
	lease := checkpointedLease(m)
	e := m.entry()
	e.RevisionAges = &logpb.RevisionAges{Samples: []*logpb.RevisionAge{{Revision: 5, AgeMs: 7}}}
	m.apply(e)
	m.applyCommand(put("key", "an entry without ages keeps them"))
	m.checkpoint()
	m.reopen()
	if info, _ := m.fsm.Leases().Get(lease); info.ElapsedMs != 300 || !info.Aging {
		t.Errorf("got %+v, want an aging lease with 300 ms elapsed", info)
	}
	if got := m.fsm.RevisionAges(); !proto.Equal(got, e.RevisionAges) {
		t.Errorf("got revision ages %v, want %v", got, e.RevisionAges)
	}
}

// TestAdoptedSlotsLoseCheckpoints: a shard that takes back lost slots does not know whether their leases were renewed.
func TestAdoptedSlotsLoseCheckpoints(t *testing.T) {
	m := newMachine(t)
	lease := checkpointedLease(m)
	records := m.fsm.Leases().Export(slot.FullSet())
	adopt := func(slots *slot.Set) {
		c := slotStepCommand(logpb.SlotStep_KIND_ADOPT, slots)
		c.GetSlotStep().Layout = m.fsm.layoutRevision
		wantCode(t, m.applyCommand(c), OK)
	}

	moving, others := slot.SetOf(slot.OfLease(lease)), slot.FullSet()
	others.Subtract(moving)
	adopt(others)

	// Purge the slot, so that it can be copied here.
	m.nextRevision += 1 << 30
	e := m.entry(group(0, &logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{}}}))
	e.CompactedRevision = e.BaseRevision
	m.apply(e)
	copySlot := &logpb.CopySlots{Move: 1, Piece: 1, Slots: moving[:], Records: records}
	wantCode(t, m.applyCommand(&logpb.Command{Op: &logpb.Command_CopySlots{CopySlots: copySlot}}), OK)

	adopt(slot.FullSet())
	if info, ok := m.fsm.Leases().Get(lease); !ok || info.ElapsedMs != 0 || info.Aging {
		t.Errorf("got %+v, %t, want a lease without a checkpoint", info, ok)
	}
}

// TestAbortedMoveAndCheckpoints: leases keep their checkpoints if their move is aborted, unless the cluster was recovered
// during the move. The other shard may then have renewed them.
func TestAbortedMoveAndCheckpoints(t *testing.T) {
	for _, recovered := range []bool{false, true} {
		from, _, v := newMove(t)
		lease, id := checkpointedLease(from), newTxnID(1, 1)
		v.slots = slot.SetOf(slot.OfLease(lease))
		prepared := v.giveUpSlots(id)
		wantCode(t, prepared, OK)
		abort, want := abortCommand(id, 0), uint64(300)
		abort.GetResolve().Generation = prepared.Revision - 1
		if recovered {
			abort.GetResolve().Generation, want = prepared.Revision+1, 0
		}
		wantCode(t, from.applyCommand(abort), OK)
		if info, ok := from.fsm.Leases().Get(lease); !ok || info.ElapsedMs != want {
			t.Errorf("recovered: %t: got %+v, %t, want a lease with %d ms elapsed", recovered, info, ok, want)
		}
	}
}
