package cluster

import (
	"sync"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A queue sends the first message immediately. While a message is in flight, further calls are batched into the next one,
// which is sent when the response arrives or when it is full, as in Nagle's algorithm. This yields few, large messages. A
// queue has at most maxInFlightBatches messages in flight.
const (
	maxInFlightBatches = 4
	maxInFlightTxns    = 16 // maxInFlightBatches of queueTxns
	maxMessageOps      = 1024
	maxMessageBytes    = 256 << 10 // exceeded only by a single large operation
	// opOverheadBytes is the approximate size of an operation in a message without its key and value.
	opOverheadBytes = 32
)

// queueKind says which calls a queue has.
type queueKind uint8

const (
	queueWrites queueKind = iota
	queueGets
	queueStaleGets
	// queueGetsAtRevision has reads at a revision. A node may have to write a log entry for them, so other gets must not
	// wait for the same message.
	queueGetsAtRevision
	// queueReads has shard reads that wait only for their shard's proof of leadership. queueSlowReads has those that may also
	// wait for a log entry or another shard.
	queueReads
	queueSlowReads
	queueKeepAlive
	// queueTxns has transactions, which may wait for others, and puts that may wait for the shard of their lease. It
	// sends up to maxInFlightTxns messages without waiting for responses, so that one slow call does not delay the rest.
	queueTxns
	// Blocked calls are those whose keys are locked by a transaction. Each is sent in a message of its own, which waits
	// at the node until the transaction has ended.
	queueWritesBlockedByTxn
	queueGetsBlockedByTxn
)

// maxInFlightBlockedByTxn limits the in-flight messages per node whose calls are blocked by transactions. The limit is
// below the number of messages that a node processes concurrently from one stream, so that others still get through.
const maxInFlightBlockedByTxn = 64

// hasCallsBlockedByTxn reports whether the queue has calls that are blocked by transactions. Each of them is sent in a
// message of its own.
func (k queueKind) hasCallsBlockedByTxn() bool {
	return k == queueWritesBlockedByTxn || k == queueGetsBlockedByTxn
}

// hasWrites reports whether the calls are writes, and so need identities.
func (k queueKind) hasWrites() bool {
	return k == queueWrites || k == queueTxns || k == queueWritesBlockedByTxn
}

type queueKey struct {
	shard uint32
	kind  queueKind
}

// batchQueue has the calls of one kind that wait to be sent to one node for one shard. The node's mutex guards it.
type batchQueue struct {
	kind          queueKind
	shard         *Shard
	head, tail    *call
	count         int  // number of calls
	approxBytes   int  // their total size
	inFlight      int  // in-flight messages that count towards the window
	inReadyQueues bool // the queue is in Node.readyQueues
}

// maySend reports whether a message may be sent now.
func (q *batchQueue) maySend() bool {
	switch {
	case q.kind.hasCallsBlockedByTxn():
		return q.head != nil // Node.makeReady checks maxInFlightBlockedByTxn, which all such queues of the node share
	case q.kind == queueTxns:
		return q.head != nil && q.inFlight < maxInFlightTxns
	case q.head == nil || q.inFlight >= maxInFlightBatches:
		return false
	case q.inFlight == 0:
		return true
	default:
		return q.count >= maxMessageOps || q.approxBytes >= maxMessageBytes
	}
}

func (q *batchQueue) push(cl *call) {
	q.count++
	q.approxBytes += cl.approxBytes
	if q.tail == nil {
		q.head = cl
	} else {
		q.tail.next = cl
	}
	q.tail = cl
}

// message is a BatchRequest with calls of one queue.
type message struct {
	id         uint64
	queue      *batchQueue
	stream     *stream
	calls      []*call   // nil if the call has timed out
	liveCalls  int       // number of calls that are not nil
	sentTick   uint32    // tick at which it was sent
	inWindow   bool      // the message counts towards queue.inFlight
	seqSpace   *seqSpace // shared by all writes in the message
	req        kvdpb.BatchRequest
	header     kvdpb.Header
	writes     []*kvdpb.WriteOp
	gets       []*kvdpb.GetOp
	keepAlives []uint64 // leases to renew
	readEnds   []int    // end offset in req.Reads of each call's reads
}

var messagePool = sync.Pool{New: func() any { return new(message) }}

func (m *message) free() {
	clear(m.calls)
	clear(m.writes)
	clear(m.gets)
	m.calls = m.calls[:0]
	m.writes = m.writes[:0]
	m.gets = m.gets[:0]
	m.keepAlives = m.keepAlives[:0]
	m.req.Reads, m.readEnds = nil, m.readEnds[:0]

	m.queue = nil
	m.stream = nil
	m.seqSpace = nil
	m.liveCalls = 0
	m.inWindow = false
	messagePool.Put(m)
}

// formMessage takes calls from the queue in order, and returns a message with them, or nil if all were abandoned. The
// writes of a message share a sequence space and a first revision. A write that is sent for the first time gets both
// here. A write that is sent again keeps its space and first revision, so it only shares a message with writes that
// have the same ones.
func (q *batchQueue) formMessage(revision uint64) *message {
	m := messagePool.Get().(*message)
	m.queue = q
	if q.kind.hasWrites() {
		q.formWrites(m, revision)
	} else {
		q.takeCalls(m, func(cl *call) bool { return true })
		for _, cl := range m.calls {
			switch cl.kind {
			case opKeepAlive:
				m.keepAlives = append(m.keepAlives, cl.lease)
			case opReads:
				for _, read := range cl.reads {
					m.req.Reads = append(m.req.Reads, read.Request)
				}
				m.readEnds = append(m.readEnds, len(m.req.Reads))
			default:
				m.gets = append(m.gets, &cl.get)
			}
		}
	}

	m.liveCalls = len(m.calls)
	if m.liveCalls == 0 {
		m.free()
		return nil
	}

	m.header.Shard, m.header.Revision = q.shard.ID, revision
	m.req.Header = &m.header
	m.req.Writes = m.writes
	m.req.Gets = m.gets
	m.req.Stale = q.kind == queueStaleGets
	m.req.KeepAlive = m.keepAlives
	m.req.Wait = q.kind.hasCallsBlockedByTxn()
	return m
}

// formWrites is formMessage for writes.
func (q *batchQueue) formWrites(m *message, revision uint64) {
	sp, firstRev := q.head.seqSpace, q.head.firstRev
	if sp == nil {
		sp, firstRev = q.shard.currentSeqSpace(), revision
	}
	sp.mu.Lock()
	defer sp.mu.Unlock()

	q.takeCalls(m, func(cl *call) bool {
		if cl.seqSpace != nil {
			return cl.seqSpace == sp && cl.firstRev == firstRev
		}
		if sp.full() {
			return false
		}
		cl.seqSpace = sp
		cl.seq = sp.issue()
		cl.firstRev = firstRev
		cl.write.Seq = cl.seq
		return true
	})

	m.seqSpace = sp
	m.req.ClientId = sp.clientID
	m.req.Acked = sp.ackedUpTo()
	m.req.FirstRev = firstRev
	for _, cl := range m.calls {
		m.writes = append(m.writes, &cl.write)
	}
}

// takeCalls moves the calls for which fits returns true from the queue to m, until m is full. It drops calls that
// were abandoned while queued.
func (q *batchQueue) takeCalls(m *message, fits func(*call) bool) {
	var prev *call
	size := 0
	maxCalls := maxMessageOps
	if q.kind.hasCallsBlockedByTxn() {
		maxCalls = 1
	}

	for cl := q.head; cl != nil && len(m.calls) < maxCalls; {
		next := cl.next
		if size > 0 && size+cl.approxBytes > maxMessageBytes {
			return
		}
		fresh := cl.seqSpace == nil
		if !fits(cl) {
			prev, cl = cl, next
			continue
		}

		q.unlink(prev, cl)
		if cl.state.CompareAndSwap(callQueued, callSent) {
			m.calls = append(m.calls, cl)
			size += cl.approxBytes
		} else if fresh && cl.isWrite() {
			cl.seqSpace.finish(cl.seq) // the write was never sent, and never will be
		}
		cl = next
	}
}

// unlink removes cl from the queue. prev is the call before it, or nil if cl is the first.
func (q *batchQueue) unlink(prev, cl *call) {
	if prev == nil {
		q.head = cl.next
	} else {
		prev.next = cl.next
	}
	if q.tail == cl {
		q.tail = prev
	}
	cl.next = nil
	q.count--
	q.approxBytes -= cl.approxBytes
}

// removeFailed removes the queued calls whose attempts have failed, and returns them as a list, followed by the calls
// in the list out.
func (q *batchQueue) removeFailed(out *call, failed func(*call) bool) *call {
	var prev *call
	for cl := q.head; cl != nil; {
		next := cl.next
		if !failed(cl) {
			prev, cl = cl, next
			continue
		}
		q.unlink(prev, cl)
		cl.next, out = out, cl
		cl = next
	}
	return out
}

// drain empties the queue, and returns the calls as a list.
func (q *batchQueue) drain() *call {
	out := q.head
	q.head = nil
	q.tail = nil
	q.count = 0
	q.approxBytes = 0
	return out
}

// failCalls ends the attempts of a list of calls with an error of the client or the network. sent: the node may have
// received them.
func failCalls(cl *call, err, cause error, sent bool) {
	for cl != nil {
		next := cl.next
		cl.next = nil
		cl.fail(err, cause, sent)
		cl = next
	}
}

// rejectCalls ends the attempts of a list of calls with an error that the node returned.
func rejectCalls(cl *call, e *kvdpb.Error) {
	for cl != nil {
		next := cl.next
		cl.next = nil
		cl.reject(e)
		cl = next
	}
}
