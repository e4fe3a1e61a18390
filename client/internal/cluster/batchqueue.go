package cluster

import (
	"math"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/internal/overlap"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A queue sends the first message immediately. While a message is in flight, further calls are batched into the next one,
// which is sent when the response arrives or when it is full, as in Nagle's algorithm. This yields few, large messages. A
// queue has at most maxInFlightBatches messages in flight. Reads and plain writes need not wait for a response: see
// sender.mayOverlap.
const (
	maxInFlightBatches = 4
	// The queueTxns of a shard share maxInFlightTxns messages instead. Each can always have minInFlightTxns, because the others
	// may be stuck on an unavailable participant.
	maxInFlightTxns = 16
	minInFlightTxns = 2
	// maxInFlightWithTxns is the number of messages in flight on a stream at which cross-shard transactions wait. The node stops
	// reading the stream at twice as many.
	maxInFlightWithTxns = 192
	maxMessageOps       = 1024
	maxMessageBytes     = 256 << 10 // exceeded only by a single large operation
	// opOverheadBytes is the approximate size of an operation in a message without its key and value.
	opOverheadBytes = 32
)

// queueKind identifies the type of calls in a queue.
type queueKind uint8

const (
	queueWrites queueKind = iota
	queueGets
	queueStaleGets
	// queueGetsAtRevision holds reads at a revision. They may require a log entry, so they would delay other gets in the same
	// message.
	queueGetsAtRevision
	// queueReads holds shard reads that wait only for leadership confirmation. queueReadsAtRevision may also wait for a log entry,
	// and queueSlowReads for another shard.
	queueReads
	queueReadsAtRevision
	queueSlowReads
	queueKeepAlive
	// queueTxns holds transactions, which may wait for each other, and puts that may wait for their lease's shard. It
	// pipelines up to maxInFlightTxns messages, so that one slow call does not delay the rest. A response waits for all calls of its
	// message, so there is one such queue for each set of participants.
	queueTxns
	// These queues hold calls whose keys are locked by a transaction. Each call is sent in a separate message, which blocks on
	// the node until the transaction finishes.
	queueWritesBlockedByTxn
	queueGetsBlockedByTxn

	queueKindCount = iota
)

// maxInFlightBlockedByTxn limits the in-flight messages per node whose calls are blocked by transactions. The limit is
// below the number of messages that a node processes concurrently from one stream, so that others still get through.
const maxInFlightBlockedByTxn = 64

// hasCallsBlockedByTxn reports whether the queue is for calls that are blocked by transactions.
func (k queueKind) hasCallsBlockedByTxn() bool {
	return k == queueWritesBlockedByTxn || k == queueGetsBlockedByTxn
}

// hasWrites reports whether the calls are writes, and so need identities.
func (k queueKind) hasWrites() bool {
	return k == queueWrites || k == queueTxns || k == queueWritesBlockedByTxn
}

// hasReads reports whether the calls are gets or shard reads.
func (k queueKind) hasReads() bool { return !k.hasWrites() && k != queueKeepAlive }

type queueKey struct {
	shard        uint32
	kind         queueKind
	participants ShardSet // only for queueTxns
}

// streamLimit is a limit on the messages in flight that several queues of a stream share.
type streamLimit uint8

const (
	noLimit           streamLimit = iota
	limitBlockedByTxn             // maxInFlightBlockedByTxn
	limitCrossShard               // maxInFlightWithTxns
	streamLimitCount
)

func (k queueKey) streamLimit() streamLimit {
	switch {
	case k.kind.hasCallsBlockedByTxn():
		return limitBlockedByTxn
	case k.participants != 0 && k.participants != shardOfLease:
		return limitCrossShard
	default:
		return noLimit
	}
}

// ShardSet identifies a set of shards. The zero value is the empty set.
type ShardSet uint64

// shardOfLease gives all puts whose lease may be on another shard one queue.
const shardOfLease ShardSet = math.MaxUint64

// UnknownShard stands for any shard in a ShardSet.
const UnknownShard = math.MaxUint32

// NewShardSet returns the identity of a set of shards. It sorts ids, which may have duplicates.
func NewShardSet(ids []uint32) ShardSet {
	const multiplier = 0x9e3779b97f4a7c15 // a collision only makes two sets share a queue
	slices.Sort(ids)
	var set ShardSet
	for _, id := range slices.Compact(ids) {
		set = set*multiplier + ShardSet(id) + 1
	}
	return set
}

// batchQueue holds pending calls of one kind for one shard on one node. It is guarded by the node's mutex.
type batchQueue struct {
	kind          queueKind
	shard         *Shard
	head, tail    *call
	count         int  // number of calls
	approxBytes   int  // their total size
	inFlight      int  // in-flight messages that count towards the window
	lastCount     int  // number of calls in the last message
	inReadyQueues bool // the queue is in sender.readyQueues or sender.heldBack
	limit         streamLimit
	// sharedInFlight is the sum of inFlight over the queues that differ from this one only in their participants.
	sharedInFlight *int
}

// addInFlight changes the number of messages in the window.
func (q *batchQueue) addInFlight(delta int) {
	q.inFlight += delta
	*q.sharedInFlight += delta
}

func (q *batchQueue) isIdle() bool { return q.head == nil && q.inFlight == 0 && !q.inReadyQueues }

// maySend reports whether a message may be sent now.
func (q *batchQueue) maySend() bool {
	switch {
	case q.kind.hasCallsBlockedByTxn():
		return q.head != nil // popReadyQueue checks maxInFlightBlockedByTxn, which all such queues of the node share
	case q.kind == queueTxns:
		return q.head != nil && (q.inFlight < minInFlightTxns || *q.sharedInFlight < maxInFlightTxns)
	case q.head == nil || q.inFlight >= maxInFlightBatches:
		return false
	case q.inFlight == 0:
		return true
	default:
		return q.hasFullMessage()
	}
}

func (q *batchQueue) hasFullMessage() bool {
	return q.count >= maxMessageOps || q.approxBytes >= maxMessageBytes
}

// maxOverlap returns the number of messages on the stream up to which the queue may exceed its window. Writes get half, so that
// reads still overlap while a disk is slow. More full messages of writes would only wait at the leader.
func (q *batchQueue) maxOverlap() int {
	switch {
	case q.kind.hasReads():
		return overlap.MaxInFlight
	case q.kind == queueWrites && !q.hasFullMessage():
		return overlap.MaxInFlight / 2
	default:
		return 0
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

// message is a BatchRequest together with the calls that it carries, all from the same queue.
type message struct {
	id         uint64
	queue      *batchQueue
	stream     *stream
	calls      []*call   // an element is nil if its call timed out
	liveCalls  int       // number of calls that are not nil
	sentTick   uint32    // tick at which it was sent
	inWindow   bool      // the message counts towards queue.inFlight
	seqSpace   *seqSpace // of the writes that have no Attempt of their own
	req        kvdpb.BatchRequest
	header     kvdpb.Header
	writes     []*kvdpb.WriteOp
	gets       []*kvdpb.GetOp
	keepAlives []uint64       // leases to renew
	tickets    []*kvdpb.Fence // one for each of keepAlives
	readEnds   []int          // end offset in req.Reads of each call's reads
}

// hasWrites reports whether the calls are writes. A message never mixes writes with other calls.
func (m *message) hasWrites() bool { return m.seqSpace != nil }

var messagePool = sync.Pool{New: func() any { return new(message) }}

func (m *message) free() {
	clear(m.calls)
	clear(m.writes)
	clear(m.gets)
	clear(m.tickets)
	m.calls = m.calls[:0]
	m.writes = m.writes[:0]
	m.gets = m.gets[:0]
	m.keepAlives = m.keepAlives[:0]
	m.tickets = m.tickets[:0]
	m.req.KeepAliveLocks = nil
	m.req.Reads = nil
	m.readEnds = m.readEnds[:0]

	m.queue = nil
	m.stream = nil
	m.seqSpace = nil
	m.liveCalls = 0
	m.inWindow = false
	messagePool.Put(m)
}

// formMessage dequeues calls in order and batches them into a message. It returns nil if all were abandoned.
//
// The writes in a message share a sequence space and a first revision. A new write is assigned both here. A retried write
// keeps its original values, so it can only be batched with writes that have the same ones.
func (q *batchQueue) formMessage(revision uint64) *message {
	m := messagePool.Get().(*message)
	m.queue = q
	if q.kind.hasWrites() {
		q.formWrites(m, revision)
	} else {
		q.formReads(m)
	}

	m.liveCalls = len(m.calls)
	if m.liveCalls == 0 {
		m.free()
		return nil
	}

	q.lastCount = m.liveCalls
	m.header.Shard = q.shard.ID
	m.header.Revision = revision
	m.req.Header = &m.header
	m.req.Writes = m.writes
	m.req.Gets = m.gets
	m.req.Stale = q.kind == queueStaleGets
	m.req.KeepAlive = m.keepAlives
	if slices.ContainsFunc(m.tickets, func(t *kvdpb.Fence) bool { return t.Token != 0 }) {
		m.req.KeepAliveLocks = m.tickets
	}
	m.req.Wait = q.kind.hasCallsBlockedByTxn()
	return m
}

// formReads is formMessage for the calls that need no identity: gets, shard reads and lease renewals.
func (q *batchQueue) formReads(m *message) {
	q.takeCalls(m, func(cl *call) bool { return true })
	for _, cl := range m.calls {
		switch cl.kind {
		case opKeepAlive:
			m.keepAlives = append(m.keepAlives, cl.lease)
			m.tickets = append(m.tickets, &cl.ticket)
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

// formWrites is formMessage for writes. A write's identity (see seqSpace) has three parts, but a BatchRequest has only one
// client ID and one first revision. The head of the queue determines both. For example:
//
//	queued write                      result
//	retry (space A, seq 7, rev 100)   taken; the message gets space A and revision 100
//	retry (space A, seq 9, rev 120)   left for a later message
//	new                               taken, with space A, its next number, and revision 100
//
// The write of a SharedSequence carries its whole identity, so it fits into any message.
func (q *batchQueue) formWrites(m *message, revision uint64) {
	space := q.head.seqSpace
	firstRev := q.head.firstRev
	if space == nil || space.isShared {
		space = q.shard.currentSeqSpace()
		firstRev = revision
	}
	space.mu.Lock()
	defer space.mu.Unlock()

	q.takeCalls(m, func(cl *call) bool {
		if cl.hasIdentity() {
			return cl.seqSpace.isShared || (cl.seqSpace == space && cl.firstRev == firstRev)
		}
		if space.full() {
			return false
		}
		cl.seqSpace = space
		cl.seq = space.issue()
		cl.firstRev = firstRev
		cl.write.Seq = cl.seq
		return true
	})

	m.seqSpace = space
	m.req.ClientId = space.clientID
	m.req.Acked = space.ackedUpTo()
	m.req.FirstRev = firstRev
	for _, cl := range m.calls {
		m.writes = append(m.writes, &cl.write)
	}
}

// takeCalls moves the calls for which claim returns true from the queue to m, until m is full. claim may assign an identity
// to a call that it accepts. takeCalls drops calls that were abandoned while queued.
func (q *batchQueue) takeCalls(m *message, claim func(*call) bool) {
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
		fresh := !cl.hasIdentity()
		if !claim(cl) {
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

// removeFailed removes the queued calls whose attempts have failed, prepends them to list, and returns the new head.
func (q *batchQueue) removeFailed(list *call, failed func(*call) bool) *call {
	var prev *call
	for cl := q.head; cl != nil; {
		next := cl.next
		if !failed(cl) {
			prev, cl = cl, next
			continue
		}
		q.unlink(prev, cl)
		cl.next = list
		list = cl
		cl = next
	}
	return list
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

// failCalls fails a linked list of calls with a client or network error. sent reports whether the node may have received
// them.
func failCalls(cl *call, err, cause error, sent bool) {
	for cl != nil {
		next := cl.next
		cl.next = nil
		cl.fail(err, cause, sent)
		cl = next
	}
}

// rejectCalls fails a linked list of calls with an error returned by the node.
func rejectCalls(cl *call, e *kvdpb.Error) {
	for cl != nil {
		next := cl.next
		cl.next = nil
		cl.reject(e)
		cl = next
	}
}
