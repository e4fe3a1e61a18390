package fsm

import (
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
)

func waitingKey(p queue.Prefix, i int) string {
	return p.Key(queue.Waiting, queue.Position(0, 1, uint64(i)))
}

// newMachineWithQueues returns a machine in which each queue has the waiting messages 1 to count.
func newMachineWithQueues(t *testing.T, count int, payload string, queues ...queue.Prefix) *machine {
	m := newMachine(t)
	m.clockMs = 5000
	for _, p := range queues {
		for i := range count {
			m.wantOutcome(put(waitingKey(p, i+1), string(queue.Encode(0, []byte(payload)))), OK)
		}
	}
	return m
}

func takePartsCommand(count uint32, queues ...queue.Prefix) *logpb.Command {
	op := &logpb.Take{Slot: new(uint32(0)), Timer: &logpb.KeyTTL{TtlMs: 1000}, UpdateNames: true, JobRecords: true}
	for _, p := range queues {
		op.Parts = append(op.Parts, &logpb.TakePart{Prefix: []byte(p), Count: count})
	}
	return &logpb.Command{Op: &logpb.Command_Take{Take: op}}
}

func (m *machine) wantMoved(c *logpb.Command, want ...uint64) {
	m.t.Helper()
	if got := m.applyCommand(c); !slices.Equal(got.RangeCounts, want) {
		m.t.Errorf("got the outcome %+v, want %v messages", got, want)
	}
}

// TestTakeLimit: a take fills a queue only up to its limit. Delayed messages and those that have timed out do not count, but those of
// takes without a limit do.
func TestTakeLimit(t *testing.T) {
	m := newMachineWithQueues(t, 10, "job", jobs)
	delayed := &logpb.Put{Key: []byte(jobs.Key(queue.Timers, queue.Delayed+"1")), Ttl: &logpb.KeyTTL{TtlMs: 60_000}}
	m.wantOutcome(&logpb.Command{Op: &logpb.Command_Put{Put: delayed}}, OK)
	m.wantTaken(takeCommand(), 1)

	single, parts := takeCommand(), takePartsCommand(10, jobs)
	single.GetTake().Count = 10
	single.GetTake().MaxInFlight = 3
	parts.GetTake().MaxInFlight = 4
	m.wantTaken(single, 2)
	m.wantTaken(single, 0)
	m.wantTaken(parts, 1)
	m.wantTaken(parts, 0)

	m.clockMs = 6001
	ended := []string{queue.OwnBucket(queue.Position(0, 1, 1) + ".1")}
	m.wantOutcome(expireCommand(jobs.Key(queue.Timers, ended[0])), OK)
	m.crash()
	single.GetTake().EndedBuckets = ended
	parts.GetTake().Parts[0].EndedBuckets = ended
	m.wantTaken(single, 0)
	m.wantTaken(parts, 1)
}

// TestTakeLimitAllowsForRenewals: a take that passes over a message that has timed out leaves it a slot, because a renewal can revive it.
func TestTakeLimitAllowsForRenewals(t *testing.T) {
	m := newMachineWithQueues(t, 10, "job", jobs)
	take := takePartsCommand(2, jobs)
	take.GetTake().MaxInFlight = 3
	m.wantTaken(take, 2)

	m.clockMs = 6001
	ended := []string{queue.OwnBucket(queue.Position(0, 1, 1) + ".1"), queue.OwnBucket(queue.Position(0, 1, 2) + ".1")}
	for _, bucket := range ended {
		m.wantOutcome(expireCommand(jobs.Key(queue.Timers, bucket)), OK)
	}
	part := take.GetTake().Parts[0]
	part.Count = 10
	part.EndedBuckets = ended[:1]
	m.wantTaken(take, 2)
	m.wantTaken(take, 0)
	part.EndedBuckets = ended
	m.wantTaken(take, 1)
}

// TestTakePartsPassOverQueues: a paused or locked queue holds up no other, and no message overtakes a prepared push.
func TestTakePartsPassOverQueues(t *testing.T) {
	paused, locked, pushed := queue.PrefixOf("paused"), queue.PrefixOf("locked"), queue.PrefixOf("pushed")
	m := newMachineWithQueues(t, 3, "job", paused, locked, pushed, jobs)
	m.wantOutcome(put(paused.PauseKey(), ""), OK)
	m.wantOutcome(del(waitingKey(pushed, 2)), OK)

	part := txn(nil, nil, nil)
	part.GetTxn().Reads = []*logpb.Read{{Key: []byte(waitingKey(locked, 1))}}
	part.GetTxn().Then = []*logpb.Write{put(waitingKey(pushed, 2), string(queue.Encode(0, nil))).AsWrite()}
	id := newTxnID(1, 1)
	m.wantOutcome(prepareCommand(id, 1, part), OK)

	take := takePartsCommand(3, paused, locked, pushed, jobs)
	m.wantMoved(take, 0, 0, 1, 3)
	wantCode(t, m.commit(id), OK)
	m.wantMoved(take, 0, 3, 2, 0)
}

// TestTakePartsNeedTheirSlots: a take delivers nothing from a queue whose slot the shard has given up.
func TestTakePartsNeedTheirSlots(t *testing.T) {
	leaving := queue.PrefixOf("leaving")
	m := newMachineWithQueues(t, 1, "job", leaving, jobs)
	giveUp := prepareCommand(newTxnID(1, 1), 1, txn(nil, nil, nil))
	giveUp.GetPrepare().Slots = slot.SetOf(slot.Of([]byte(leaving)))[:]
	m.wantOutcome(giveUp, OK)
	m.wantMoved(takePartsCommand(1, leaving, jobs), 0, 1)
}

// TestTakePartsShareLimits: the limits on a take apply to all its queues together.
func TestTakePartsShareLimits(t *testing.T) {
	a, b, c := queue.PrefixOf("a"), queue.PrefixOf("b"), queue.PrefixOf("c")
	m := newMachineWithQueues(t, 2, strings.Repeat("x", queue.MaxBatchBytes*3/10), a, b, c)
	m.wantOutcome(takePartsCommand(queue.MaxBatch, a, b), Invalid)
	m.wantOutcome(takePartsCommand(1, a, a), Invalid)
	m.wantMoved(takePartsCommand(2, a, b, c), 2, 1)
}

// TestTakePartsShareGrant: a take moves only what its consumer has memory for. If that is nothing, the attempt can be repeated.
func TestTakePartsShareGrant(t *testing.T) {
	a, b, c := queue.PrefixOf("a"), queue.PrefixOf("b"), queue.PrefixOf("c")
	m := newMachineWithQueues(t, 2, strings.Repeat("x", 10_000), a, b, c)
	take := takePartsCommand(2, a, b, c)
	take.GetTake().MaxBytes = 10_000
	if got := m.applyGroup(attemptGroup(7, 1, 1, take))[0]; got.Code != ExceedsMaxBytes || got.NeededBytes <= 10_000 {
		t.Errorf("got %+v, want the size of the first message", got)
	}
	take.GetTake().MaxBytes = 35_000
	if got := m.applyGroup(attemptGroup(7, 1, 1, take))[0]; !slices.Equal(got.RangeCounts, []uint64{2, 1}) {
		t.Errorf("got %+v, want 3 messages", got)
	}
}

// TestTakePartsAreIdempotent: the retry of a take gets its count and checksum, and takes nothing.
func TestTakePartsAreIdempotent(t *testing.T) {
	other := queue.PrefixOf("other")
	m := newMachineWithQueues(t, 2, "job", jobs, other)
	attempt := attemptGroup(7, 1, 1, takePartsCommand(1, jobs, other))
	first := m.applyGroup(attempt)[0]
	m.crash()
	retry := m.applyGroup(attempt)[0]

	bucket := queue.OwnBucket(queue.Position(0, 1, 1) + ".1")
	checksum := queue.ChecksumOf(jobs.Key(queue.Timers, bucket)) + queue.ChecksumOf(other.Key(queue.Timers, bucket))
	if retry.Revision != first.Revision || retry.DeletedCount != 2 || retry.Token != checksum {
		t.Errorf("got %+v, want 2 messages at revision %d with the checksum %d", retry, first.Revision, checksum)
	}
	m.wantMoved(takePartsCommand(2, jobs, other), 1, 1)
}
