package fsm

import (
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// revisionsPerSecond is one second in revisions.
const revisionsPerSecond = 1000 << 12

// raiseDedupeFloor applies an entry that raises the dedupe floor to rev.
func (m *machine) raiseDedupeFloor(rev uint64) {
	m.t.Helper()
	e := m.entry()
	e.DedupeFloor = rev
	m.apply(e)
}

// withAck sets the acknowledgement in a message: the client will not retry requests up to this number.
func withAck(acked uint64, g *logpb.Group) *logpb.Group {
	g.Acked = acked
	return g
}

func TestRetryGetsTheFirstResponse(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(group(0, put("k", "old"), put("x", "1"), put("x2", "2"), put("x3", "3")))
	exists := m.nextRevision - 4
	for seq, c := range []func() *logpb.Command{
		func() *logpb.Command { return put("k", "new") },
		func() *logpb.Command { return putIf("k", "newer", exists) }, // fails
		func() *logpb.Command { return del("k") },
		func() *logpb.Command { return delIf("k", 99) }, // fails
		func() *logpb.Command { return putIf("k", "again", 0) },
		func() *logpb.Command { return del("nothing") },
		func() *logpb.Command { return delRange("x", "y", 2) },
		func() *logpb.Command { return delRange("x", "y", 2) },
	} {
		first := m.applyGroup(attemptGroup(7, uint64(seq+1), 1000, c()))[0]
		if first.Repeated {
			t.Errorf("command %d: the first attempt is a repeat", seq)
		}

		data := m.digest().DataHash
		retry := m.applyGroup(attemptGroup(7, uint64(seq+1), 1000, c()))[0]
		want := first
		want.Repeated, want.NextKey = true, nil
		if retry.NextKey != nil || retry.Code != want.Code || retry.Revision != want.Revision || retry.PrevRevision != want.PrevRevision ||
			retry.DeletedCount != want.DeletedCount || retry.More != want.More || !retry.Repeated {
			t.Errorf("command %d: repeated %+v, want %+v", seq, retry, want)
		}
		if m.digest().DataHash != data {
			t.Errorf("command %d was executed twice", seq)
		}
	}

	m.wantValue("k", "again")
	m.wantValue("x3", "")
}

func TestRetryAfterRestartGetsTheFirstResponse(t *testing.T) {
	m := newMachine(t)
	first := m.applyGroup(attemptGroup(7, 1, 1000, put("k", "v")))[0]
	m.checkpoint()
	m.reopen()
	if retry := m.applyGroup(attemptGroup(7, 1, 1000, put("k", "v")))[0]; !retry.Repeated || retry.Revision != first.Revision {
		t.Errorf("after a restart: %+v, want %+v", retry, first)
	}
}

// Both attempts may be in the same entry.
func TestRetryInTheSameEntry(t *testing.T) {
	m := newMachine(t)
	o := m.apply(m.entry(attemptGroup(7, 1, 1000, putIf("n", "1", 0)), attemptGroup(7, 1, 1000, putIf("n", "1", 0)))).GroupOutcomes
	if o[0][0].Repeated || !o[1][0].Repeated || o[1][0].Code != OK || o[1][0].Revision != o[0][0].Revision {
		t.Errorf("outcomes are %+v", o)
	}
}

func TestClientZeroIsNotDeduplicated(t *testing.T) {
	m := newMachine(t)
	a := m.applyGroup(attemptGroup(0, 1, 0, put("k", "1")))[0]
	b := m.applyGroup(attemptGroup(0, 1, 0, put("k", "2")))[0]
	if a.Repeated || b.Repeated || m.store.Dedupe().Len() != 0 {
		t.Errorf("outcomes are %+v, %+v, %d records", a, b, m.store.Dedupe().Len())
	}
	m.wantValue("k", "2")
}

// A duplicate arrives after the client has acknowledged the outcome. The record was dropped, so the duplicate must be
// rejected because of the acknowledgement.
func TestLateDuplicateOfAnAcknowledgedWrite(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(attemptGroup(7, 1, 1000, put("k", "first")))
	m.applyGroup(withAck(1, attemptGroup(7, 2, 1000, put("k", "second"))))
	wantCode(t, m.applyGroup(attemptGroup(7, 1, 1000, put("k", "first")))[0], AttemptExpired)
	m.checkpoint()
	m.reopen()
	wantCode(t, m.applyGroup(attemptGroup(7, 1, 1000, put("k", "first")))[0], AttemptExpired)
	m.wantValue("k", "second")
}

// A message with an acknowledgement may itself arrive late. It must not lower a newer acknowledgement.
func TestAckInALateDuplicateTakesNothingBack(t *testing.T) {
	m := newMachine(t)
	for seq := uint64(1); seq <= 5; seq++ {
		m.applyGroup(withAck(seq-1, attemptGroup(7, seq, 1000, put("k", "v"))))
	}
	wantCode(t, m.applyGroup(withAck(1, attemptGroup(7, 2, 1000, put("k", "late"))))[0], AttemptExpired)
	wantCode(t, m.applyGroup(withAck(1, attemptGroup(7, 5, 1000, put("k", "late"))))[0], OK)
	m.wantValue("k", "v")
}

// An acknowledgement must be kept until all writes that it covers are below the dedupe floor. A write may have a later
// first revision than the message that has acknowledged it.
func TestAckOutlivesTheWritesThatItCovers(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(attemptGroup(7, 5, 110*revisionsPerSecond, put("k", "first")))
	m.applyGroup(withAck(5, attemptGroup(7, 6, 100*revisionsPerSecond, put("k", "second"))))
	m.raiseDedupeFloor(105 * revisionsPerSecond)
	wantCode(t, m.applyGroup(attemptGroup(7, 5, 110*revisionsPerSecond, put("k", "first")))[0], AttemptExpired)
	m.raiseDedupeFloor(111 * revisionsPerSecond)
	wantCode(t, m.applyGroup(attemptGroup(7, 5, 110*revisionsPerSecond, put("k", "first")))[0], AttemptExpired)
	m.wantValue("k", "second")
	if n := m.store.Dedupe().Len(); n != 0 {
		t.Errorf("%d records are left", n)
	}
}

// Neither a slow client nor a jumping clock can cause a write to be applied twice: below the dedupe floor, where records
// may be missing, every attempt is rejected.
func TestBelowTheFloorAttemptsAreExpired(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(attemptGroup(7, 1, 10*revisionsPerSecond, put("executed", "1")))
	m.applyGroup(attemptGroup(7, 2, 30*revisionsPerSecond, put("kept", "1")))
	m.raiseDedupeFloor(20 * revisionsPerSecond)
	wantCode(t, m.applyGroup(attemptGroup(7, 1, 10*revisionsPerSecond, put("executed", "2")))[0], AttemptExpired)
	wantCode(t, m.applyGroup(attemptGroup(7, 3, 20*revisionsPerSecond-1, put("never", "1")))[0], AttemptExpired)
	if o := m.applyGroup(attemptGroup(7, 2, 30*revisionsPerSecond, put("kept", "2")))[0]; !o.Repeated || o.Code != OK {
		t.Errorf("an attempt above the floor: %+v", o)
	}
	wantCode(t, m.applyGroup(attemptGroup(7, 4, 20*revisionsPerSecond, put("edge", "1")))[0], OK)
	m.wantValue("executed", "1")
	m.wantValue("never", "")
	m.wantValue("kept", "1")
	// If a request was sent only once, the client knows that an expired attempt was not executed, and may send it again
	// with a new first revision.
	wantCode(t, m.applyGroup(attemptGroup(7, 3, 40*revisionsPerSecond, put("never", "1")))[0], OK)
}

// The dedupe floor in an entry applies to the commands in that entry, whatever the batches are, and whenever old records
// are dropped.
func TestFloorCountsInItsOwnEntry(t *testing.T) {
	m := newMachine(t)
	e := m.entry(attemptGroup(7, 1, 10*revisionsPerSecond, put("k", "v")))
	e.DedupeFloor = 10*revisionsPerSecond + 1
	wantCode(t, m.apply(e).GroupOutcomes[0][0], AttemptExpired)
	m.wantValue("k", "")
}

func TestFloorSurvivesARestart(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(attemptGroup(7, 1, 10*revisionsPerSecond, put("k", "v")))
	m.raiseDedupeFloor(10*revisionsPerSecond + 1) // by less than a step, so the record may still be in memory
	m.checkpoint()
	m.reopen()
	wantCode(t, m.applyGroup(attemptGroup(7, 1, 10*revisionsPerSecond, put("k", "w")))[0], AttemptExpired)
	wantCode(t, m.applyGroup(attemptGroup(7, 2, 10*revisionsPerSecond, put("k", "w")))[0], AttemptExpired)
	m.wantValue("k", "v")
}

func TestSettleBeforeTheAttemptArrives(t *testing.T) {
	m := newMachine(t)
	o := m.applyGroup(group(0, settleCommand(7, 1, 1000, "k")))[0]
	if o.Code != AttemptVoid || o.Repeated {
		t.Errorf("settle: %+v", o)
	}
	if o := m.applyGroup(group(0, settleCommand(7, 1, 1000, "k")))[0]; o.Code != AttemptVoid {
		t.Errorf("settled again: %+v", o)
	}
	m.checkpoint()
	m.reopen()
	if o := m.applyGroup(attemptGroup(7, 1, 1000, put("k", "v")))[0]; o.Code != AttemptVoid || !o.Repeated {
		t.Errorf("the attempt arrives: %+v", o)
	}
	m.wantValue("k", "")
}

func TestSettleAfterTheAttemptArrived(t *testing.T) {
	m := newMachine(t)
	done := m.applyGroup(attemptGroup(7, 1, 1000, put("k", "v")))[0]
	failed := m.applyGroup(attemptGroup(7, 2, 1000, putIf("k", "w", 0)))[0]
	if o := m.applyGroup(group(0, settleCommand(7, 1, 1000, "k")))[0]; o.Code != OK || !o.Repeated || o.Revision != done.Revision {
		t.Errorf("settle: %+v, want %+v", o, done)
	}
	if o := m.applyGroup(group(0, settleCommand(7, 2, 1000, "k")))[0]; o.Code != ConditionFailed || !o.Repeated || o.PrevRevision != failed.PrevRevision {
		t.Errorf("settle: %+v, want %+v", o, failed)
	}
	m.wantValue("k", "v")
}

func TestSettleBelowTheFloorIsUnknowable(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(attemptGroup(7, 1, 10*revisionsPerSecond, put("k", "v")))
	m.raiseDedupeFloor(20 * revisionsPerSecond)
	wantCode(t, m.applyGroup(group(0, settleCommand(7, 1, 10*revisionsPerSecond, "k")))[0], AttemptExpired)
	wantCode(t, m.applyGroup(group(0, settleCommand(7, 2, 10*revisionsPerSecond, "k")))[0], AttemptExpired)
	if n := m.store.Dedupe().Len(); n != 0 {
		t.Errorf("%d records are left", n)
	}
	m = newMachineWithoutSlots(t) // as one whose slots have left
	m.raiseDedupeFloor(20 * revisionsPerSecond)
	wantCode(t, m.applyGroup(group(0, settleCommand(7, 1, 10*revisionsPerSecond, "k")))[0], AttemptExpired)
}

func TestSettleAfterAck(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(withAck(3, attemptGroup(7, 4, 1000, put("k", "v"))))
	wantCode(t, m.applyGroup(group(0, settleCommand(7, 3, 1000, "k")))[0], AttemptExpired)
}

func TestSettleInWrongShard(t *testing.T) {
	m := newMachineWithoutSlots(t)
	wantCode(t, m.applyGroup(group(0, settleCommand(7, 1, 1000, "k")))[0], WrongShard)
	if n := m.store.Dedupe().Len(); n != 0 {
		t.Error("an attempt was made void by a shard that does not own its slot")
	}
}

// An attempt that arrives at the wrong shard must not be recorded there. The client sends the same attempt to the right
// shard, which may soon be this one.
func TestWrongShardIsNotRemembered(t *testing.T) {
	m := newMachineWithoutSlots(t)
	wantCode(t, m.applyGroup(attemptGroup(7, 1, 1000, put("k", "v")))[0], WrongShard)
	m.applyGroup(group(0, initSlotsCommand(slot.FullSet())))
	if o := m.applyGroup(attemptGroup(7, 1, 1000, put("k", "v")))[0]; o.Code != OK || o.Repeated {
		t.Errorf("outcome is %+v", o)
	}
}

// Clients increment a counter with compare-and-set, while messages are lost, duplicated and delayed at random. Each
// acknowledged increment must count once.
func TestCounterUnderDuplicates(t *testing.T) {
	rng := seeded.Rand(t)
	m := newMachine(t)
	const clients, rounds = 5, 300
	type message struct {
		client int
		g      *logpb.Group
	}
	var network []message
	var seq, acked, knownRev [clients]uint64 // knownRev is the counter's revision that the client last saw
	waiting := make([]*logpb.Group, clients)
	count := 0

	for step := 0; count < rounds && step < 100_000; step++ {
		for c := range clients {
			if waiting[c] == nil {
				seq[c]++
				waiting[c] = withAck(acked[c], attemptGroup(uint64(c+1), seq[c], m.store.Revision(), putIf("n", "x", knownRev[c])))
			}
			for range rng.IntN(3) { // 0: the message is lost; 2: it is duplicated
				network = append(network, message{c, waiting[c]})
			}
		}
		if len(network) == 0 {
			continue
		}

		i := rng.IntN(len(network))
		msg := network[i]
		if rng.IntN(3) > 0 || len(network) > 50 { // otherwise the message arrives once more
			network[i] = network[len(network)-1]
			network = network[:len(network)-1]
		}
		o := m.applyGroup(msg.g)[0]
		c := msg.client
		if msg.g != waiting[c] || rng.IntN(4) == 0 { // a late duplicate, or the response is lost
			continue
		}

		waiting[c], acked[c] = nil, seq[c]
		switch o.Code {
		case OK:
			count++
			knownRev[c] = o.Revision
		case ConditionFailed:
			knownRev[c] = o.PrevRevision
		default:
			t.Fatalf("outcome is %+v", o)
		}
	}

	// Increments that were executed but whose response never arrived count too.
	for c := range clients {
		if waiting[c] != nil {
			if o := m.applyGroup(group(0, settleCommand(uint64(c+1), seq[c], waiting[c].FirstRev, "n")))[0]; o.Code == OK {
				count++
			}
		}
	}

	if v, _ := m.get("n"); v.Version != uint64(count) {
		t.Errorf("the counter was incremented %d times, acknowledged %d times", v.Version, count)
	}
	if n := m.store.Dedupe().Len(); n > 3*clients {
		t.Errorf("%d records are held for %d clients", n, clients)
	}
}

// Clients that acknowledge nothing fill the dedupe table. DedupeFloor must then return a floor that makes it small enough
// again.
func TestDedupeFloorBoundsRecords(t *testing.T) {
	m := newMachine(t)
	m.fsm.cfg.DedupeRecords = 1000
	highest := 0
	for i := range uint64(10_000) {
		e := m.entry(attemptGroup(i%500+1, i/500+1, (i+1)*revisionsPerSecond/100, put("k", "v")))
		e.DedupeFloor = m.fsm.DedupeFloor()
		if o := m.apply(e).GroupOutcomes[0][0]; o.Code != OK {
			t.Fatalf("outcome of fresh attempt %d is %+v", i, o)
		}
		highest = max(highest, m.fsm.DedupeRecords())
	}
	// Old records are removed late: after up to a second of revisions, here 100 records, or after a thousand puts.
	if highest > 2200 {
		t.Errorf("up to %d records were held", highest)
	}
	if n := m.fsm.DedupeRecords(); n < 500 {
		t.Errorf("only %d records are left", n)
	}
}
