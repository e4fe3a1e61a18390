package cluster

import (
	"testing"

	"github.com/kvd-io/kvd/internal/overlap"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestQueueBatchesCalls: while a message is in flight, only full ones follow it, up to maxInFlightBatches.
func TestQueueBatchesCalls(t *testing.T) {
	push := func(q *batchQueue, n, weight int) {
		for range n {
			q.push(&call{approxBytes: weight})
		}
	}

	cases := []struct {
		name            string
		inFlight        int
		waiting, weight int
		want            bool
	}{
		{"nothing waits", 0, 0, 0, false},
		{"idle", 0, 1, 100, true},
		{"one is unanswered", 1, 1, 100, false},
		{"almost full", 1, maxMessageOps - 1, 100, false},
		{"full by number", 1, maxMessageOps, 100, true},
		{"full by size", 1, 2, maxMessageBytes / 2, true},
		{"full, window used up", maxInFlightBatches, maxMessageOps, 100, false},
	}

	for _, c := range cases {
		q := &batchQueue{inFlight: c.inFlight}
		push(q, c.waiting, c.weight)
		if got := q.maySend(); got != c.want {
			t.Errorf("%s: may send: %v, want %v", c.name, got, c.want)
		}
	}

	for inFlight, want := range map[int]bool{0: true, maxInFlightTxns - 1: true, maxInFlightTxns: false} {
		q := &batchQueue{kind: queueTxns, inFlight: inFlight, sharedInFlight: &inFlight}
		push(q, 1, 100)
		if got := q.maySend(); got != want {
			t.Errorf("a transaction that may wait, %d messages unanswered: may send: %v, want %v", inFlight, got, want)
		}
	}

	q := &batchQueue{}
	push(q, maxMessageOps, 100)
	q.unlink(nil, q.head)
	if q.count != maxMessageOps-1 || q.approxBytes != q.count*100 {
		t.Errorf("after one left: %d calls of %d bytes", q.count, q.approxBytes)
	}
	q.drain()
	if q.count != 0 || q.approxBytes != 0 {
		t.Errorf("after draining: %d calls of %d bytes", q.count, q.approxBytes)
	}
}

// TestHeldBackQueuesTakeTurns: at a limit of the stream, a queue with a backlog does not starve another one.
func TestHeldBackQueuesTakeTurns(t *testing.T) {
	s := &sender{queues: make(map[queueKey]*batchQueue), inFlightBlockedByTxn: maxInFlightBlockedByTxn}
	for id := range uint32(2) {
		q := s.queueFor(&Shard{ID: id}, queueGetsBlockedByTxn, 0 /* participants */)
		q.push(new(call))
		s.makeReady(q)
	}

	for turn := range uint32(4) {
		if q := s.popReadyQueue(); q != nil {
			t.Fatalf("shard %d sends although the stream is at its limit", q.shard.ID)
		}

		s.inFlightBlockedByTxn--
		q := s.popReadyQueue()
		if q == nil || q.shard.ID != turn%2 {
			t.Fatalf("turn %d: got the queue %+v, want that for shard %d", turn, q, turn%2)
		}
		s.inFlightBlockedByTxn++
		s.makeReady(q)
	}
}

// TestMessagesOverlap: reads and writes follow a message in flight, unless the stream is crowded. A queue's first message never waits.
func TestMessagesOverlap(t *testing.T) {
	for _, c := range []struct {
		kind              queueKind
		ofQueue, ofStream int // messages in flight
		want              bool
	}{
		{queueGets, 1, 1, true},
		{queueStaleGets, 1, 1, true},
		{queueSlowReads, 1, 1, true},
		{queueWrites, 1, 1, true},
		{queueWrites, 1, overlap.MaxInFlight / 2, false},
		{queueGets, 1, overlap.MaxInFlight / 2, true},
		{queueKeepAlive, 1, 1, false},
		{queueGets, 1, overlap.MaxInFlight, false},
		{queueGets, 0, overlap.MaxInFlight, true},
	} {
		s := &sender{inFlight: make(map[uint64]*message)}
		for id := range c.ofStream {
			s.inFlight[uint64(id)] = new(message)
		}
		q := &batchQueue{kind: c.kind, inFlight: c.ofQueue}
		q.push(new(call))
		if got := s.makeReady(q); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

// TestReadMessagesShrinkGradually: a large message in flight is not followed by many small ones.
func TestReadMessagesShrinkGradually(t *testing.T) {
	q := &batchQueue{kind: queueGets, inFlight: 1, lastCount: 50}
	for !new(sender).mayOverlap(q) && q.count < maxMessageOps {
		q.push(new(call))
	}
	if q.count != 49 {
		t.Errorf("the next message has %d calls, want 49", q.count)
	}
}

// TestSharedWriteFinishesNoOtherNumber: the response to the write of a SharedSequence does not acknowledge the client's own write
// with the same number.
func TestSharedWriteFinishesNoOtherNumber(t *testing.T) {
	q := &batchQueue{kind: queueWrites, shard: &Shard{routing: new(routing)}}
	own := &call{kind: opPut, done: make(chan struct{}, 1)}
	shared := &call{kind: opPut, done: make(chan struct{}, 1), seqSpace: &seqSpace{isShared: true}, seq: 1}
	q.push(shared)
	q.push(own)

	m := q.formMessage(1 /* revision */)
	if len(m.calls) != 2 || own.seq != shared.seq {
		t.Fatalf("got %d calls in the message and the number %d, want 2 calls and %d", len(m.calls), own.seq, shared.seq)
	}
	unknown := &kvdpb.Error{Reason: kvdpb.Reason_REASON_OUTCOME_UNKNOWN}
	new(Cluster).deliver(m, &kvdpb.BatchResponse{Writes: []*kvdpb.WriteResult{{}, {Error: unknown}}})
	if acked := own.identity().Acked; acked != 0 {
		t.Errorf("got the acknowledgment %d, want 0", acked)
	}
}
