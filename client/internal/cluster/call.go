package cluster

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// opKind is the type of a call. Writes must precede opGet; see call.isWrite.
type opKind uint8

const (
	opPut opKind = iota
	opDelete
	opTxn
	opLock
	opGet
	opKeepAlive
	opReads
)

// Call states. Each attempt passes a call from the goroutine that runs the operation (the caller) to a Node and back:
//
//	startAttempt        takeCalls          endAttempt
//	-----------> queued ---------> sent -------------> done
//	               |                 |
//	               +--> abandoned <--+  (in wait, if the context is done)
//
// A queued call can also fail without being sent. The node owns a queued or sent call, and the caller owns it again once it is
// done. An abandoned call never returns to the caller or to the pool, because a queue or message may still refer to it.
//
// takeCalls and wait both leave callQueued with a compare-and-swap, so only one of them wins. A canceled caller therefore knows
// whether its attempt may have reached the node.
const (
	callQueued    uint32 = iota
	callSent             // the call is in a message; a write has been assigned its identity
	callDone             // the attempt has ended, with or without success
	callAbandoned        // the operation has returned without waiting for the response
)

// maxPooledCall is the maximum buffer capacity that a pooled call retains.
const maxPooledCall = 16 << 10

// call is an operation on one key: its request, the identity that all its attempts share, and the response to the latest
// attempt.
type call struct {
	kind          opKind
	allowStale    bool
	preferReplica bool // see Retry.PreferReplica
	isTxnRead     bool // see ReadOptions.ForTxn
	// blockedByTxn is set if a transaction held the key during the last attempt. The next attempt is sent in a separate
	// message, which blocks on the node.
	blockedByTxn bool
	// skipsBacklog makes such an attempt fail with errBacklog if it cannot be sent now.
	skipsBacklog bool
	// mayTakeLong routes the call to a queue for slow calls, such as transactions and puts whose lease is on another shard.
	mayTakeLong bool
	// participants are the other shards that the call may wait for, as far as the client knows.
	participants ShardSet
	// failIfLocked makes the call fail instead of being retried while a transaction holds its keys.
	failIfLocked bool
	slot         uint16
	shard        *Shard // if set, the target shard regardless of slot ownership
	clusterEra   uint32 // Cluster.Era when the operation began

	// Messages point into these fields to avoid allocations. buf holds copies of the key and value, because the caller may
	// reuse its buffers as soon as the operation returns, even if the call is still queued.
	buf         []byte
	write       kvdpb.WriteOp
	putOp       kvdpb.WriteOp_Put
	put         kvdpb.PutOp
	delOp       kvdpb.WriteOp_Delete
	txnOp       kvdpb.WriteOp_Txn
	lockOp      kvdpb.WriteOp_Lock
	del         kvdpb.DeleteOp
	get         kvdpb.GetOp
	ifRevision  uint64
	lease       uint64       // opKeepAlive only
	ticket      kvdpb.Fence  // opKeepAlive only; its token is 0 if the lease need not have a lock
	reads       []*ShardRead // opReads only
	approxBytes int          // approximate size in a message
	bound       kvdpb.Bound  // of its response

	// Identity of a write, assigned when it is first put into a message. One from a SharedSequence is also in write.Attempt.
	seqSpace *seqSpace
	seq      uint64
	firstRev uint64

	// When an attempt ends, the node sets state and then sends on done.
	state atomic.Uint32
	done  chan struct{} // capacity 1

	// Guarded by the node's mutex while the call is queued.
	next *call
	attemptTiming

	response response
}

// response is the result of an attempt. The attempt succeeded if nodeErr and localErr are nil.
type response struct {
	nodeErr       *kvdpb.Error // the error that the node returned
	localErr      error        // ErrNotSent, ErrNoResponse or ErrConnBroken
	maybeReceived bool         // the node may have received the call despite localErr
	cause         error        // underlying cause of localErr; may be nil
	reads         []*kvdpb.ShardReadResult
	neededBytes   uint32 // see kvdpb.GetResult
	Result

	sentAt time.Time             // when its message was sent; only for a Trace
	header *kvdpb.ResponseHeader // only for a Trace
}

// Result is the result of a call.
type Result struct {
	KV            *kvdpb.KeyValue // the pair that a get found or a write replaced, if any
	Sum           int64           // result of an increment
	Txn           *kvdpb.TxnResponse
	Lock          *kvdpb.LockResult
	TTL           time.Duration // remaining time of a renewed lease
	Granted       bool          // the request for a lock that was renewed holds it
	Revision      uint64        // write revision, or read revision with ReadOptions.Instant
	Resolved      bool          // see kvdpb.GetResult
	Deleted       uint64        // number of deleted keys
	KnownRevision uint64        // highest revision that the node has seen
	Staleness     time.Duration // upper bound on the age of the result
}

// WriteOptions are the options of a put or delete.
type WriteOptions struct {
	Conditional bool   // fail unless the key is at IfRevision
	IfRevision  uint64 // 0 requires that the key does not exist
	ReturnPrev  bool   // return the version that the write replaces
	Lease       uint64 // lease to attach the key to, or 0

	TTL       time.Duration // 0 means that the key does not expire
	Add       *int64        // makes a put an increment; must not change afterwards
	Min, Max  *int64        // optional bounds of its sum
	KeepTTL   bool          // the key keeps its TTL or lease
	KeepValue bool          // the put changes only the TTL

	Fences []*kvdpb.Fence // must not change afterwards
}

// ReadOptions are the options of a get.
type ReadOptions struct {
	Stale           bool   // any replica may serve the read
	PreferReplica   bool   // try the replica that Config.ReadFrom prefers before the leader; requires AtRevision
	AtRevision      uint64 // revision to read at, or 0 for the latest
	Instant         bool   // return a revision at which the key always reads the same
	SkipLeaderProof bool   // the leader need not confirm its leadership, because the caller validates the result later
	ForTxn          bool   // a locked key is read with a unary RPC rather than behind other blocked calls
}

// newCallPool returns a pool of calls. It is not global, because a channel that was made in a synctest bubble must not
// be used outside.
func newCallPool() *sync.Pool {
	return &sync.Pool{New: func() any { return &call{done: make(chan struct{}, 1)} }}
}

// newCall returns a call from the pool. Release it with freeCall.
func (c *Cluster) newCall(kind opKind) *call {
	cl := c.callPool.Get().(*call)
	cl.kind = kind
	cl.clusterEra = c.Era()
	return cl
}

// freeCall returns the call to the pool. No message or queue may refer to it any more.
func (c *Cluster) freeCall(cl *call) {
	if cap(cl.buf) > maxPooledCall {
		cl.buf = nil
	}

	cl.seqSpace = nil
	cl.seq = 0
	cl.firstRev = 0
	cl.write.Attempt = nil
	cl.bound = kvdpb.Bound{}
	cl.allowStale = false
	cl.preferReplica = false
	cl.isTxnRead = false
	cl.blockedByTxn = false
	cl.skipsBacklog = false
	cl.mayTakeLong = false
	cl.participants = 0
	cl.failIfLocked = false
	cl.next = nil
	cl.txnOp.Txn = nil
	cl.lockOp.Lock = nil
	cl.reads = nil
	cl.response = response{}

	c.callPool.Put(cl)
}

// setKey copies key and value into buf, and returns the copies.
func (cl *call) setKey(key string, value []byte) (k, v []byte) {
	cl.buf = append(cl.buf[:0], key...)
	cl.buf = append(cl.buf, value...)
	cl.approxBytes = len(cl.buf) + opOverheadBytes
	return cl.buf[:len(key):len(key)], cl.buf[len(key):]
}

func (cl *call) setPut(key string, value []byte, o *WriteOptions) {
	k, v := cl.setKey(key, value)
	cl.put.Key = k
	cl.put.Value = v
	cl.put.Lease = o.Lease
	cl.put.Prev = o.ReturnPrev
	cl.put.TtlMs = uint64(o.TTL.Milliseconds())
	cl.put.Add = o.Add
	cl.put.Min = o.Min
	cl.put.Max = o.Max
	cl.put.KeepTtl = o.KeepTTL
	cl.put.KeepValue = o.KeepValue
	cl.put.IfRevision = cl.requiredRevision(o)
	cl.put.Fences = o.Fences
	cl.bound = kvdpb.BoundOfWrite(o.ReturnPrev)

	// The node may have to query the shard that owns the lease.
	cl.mayTakeLong = o.Lease != 0 && slot.OfLease(o.Lease) != slot.Of(k)
	if cl.mayTakeLong {
		cl.participants = shardOfLease
	}
	cl.putOp.Put = &cl.put
	cl.write.Op = &cl.putOp
}

func (cl *call) setDelete(key string, o *WriteOptions) {
	k, _ := cl.setKey(key, nil /* value */)
	cl.del.Key = k
	cl.del.Prev = o.ReturnPrev
	cl.del.IfRevision = cl.requiredRevision(o)
	cl.del.Fences = o.Fences
	cl.bound = kvdpb.BoundOfWrite(o.ReturnPrev)
	cl.delOp.Delete = &cl.del
	cl.write.Op = &cl.delOp
}

// setTxn makes the call a transaction, which is executed by the shard that owns the key home.
func (cl *call) setTxn(home []byte, req *kvdpb.TxnRequest) error {
	data, err := req.MarshalVT()
	if err != nil {
		return err
	}
	cl.del.Key = append([]byte(nil), home...)
	cl.approxBytes = len(data) + opOverheadBytes
	cl.bound = kvdpb.BoundOf(req)
	cl.txnOp.Txn = data
	cl.write.Op = &cl.txnOp
	return nil
}

func (cl *call) setLock(op *kvdpb.LockOp) {
	acquire := op.GetAcquire()
	payloadBytes := len(acquire.GetOwner()) + len(acquire.GetValue()) + len(op.GetUpdate().GetValue())
	cl.approxBytes = len(op.Name) + payloadBytes + opOverheadBytes
	cl.lockOp.Lock = op
	cl.write.Op = &cl.lockOp
}

func (cl *call) setKeepAlive(lease uint64, lock string, token uint64) {
	cl.lease = lease
	cl.ticket.Name, _ = cl.setKey(lock, nil /* value */)
	cl.ticket.Token = token
}

func (cl *call) setGet(key string, o *ReadOptions) {
	k, _ := cl.setKey(key, nil /* value */)
	cl.get.Key = k
	cl.get.Revision = o.AtRevision
	cl.get.Instant = o.Instant
	cl.get.Unproven = o.SkipLeaderProof
	cl.bound = kvdpb.BoundOfGet
	cl.allowStale = o.Stale
	cl.preferReplica = o.PreferReplica
	cl.isTxnRead = o.ForTxn
}

// requiredRevision returns the revision that a conditional write expects, or nil if the write is unconditional.
func (cl *call) requiredRevision(o *WriteOptions) *uint64 {
	if !o.Conditional {
		return nil
	}
	cl.ifRevision = o.IfRevision
	return &cl.ifRevision
}

func (cl *call) isWrite() bool { return cl.kind < opGet }

// targetSlot returns the slot whose owner executes the call.
func (cl *call) targetSlot() uint16 {
	if cl.kind == opKeepAlive {
		return slot.OfLease(cl.lease)
	}
	return slot.Of(cl.key())
}

// key returns the call's key. For a transaction, this is a key in its home slot.
func (cl *call) key() []byte {
	switch cl.kind {
	case opPut:
		return cl.put.Key
	case opDelete, opTxn:
		return cl.del.Key
	case opLock:
		return cl.lockOp.Lock.Name
	default:
		return cl.get.Key
	}
}

// hasIdentity reports whether the call is a write that has been assigned its identity (see seqSpace). A write without one
// cannot have been executed.
func (cl *call) hasIdentity() bool { return cl.seqSpace != nil }

// discardIdentity makes the next attempt use a new identity. No attempt with the current one may have been executed.
func (cl *call) discardIdentity() {
	cl.seqSpace.lockAndFinish(cl.seq)
	cl.seqSpace = nil
	cl.seq = 0
	cl.firstRev = 0
}

// assignIdentity gives the write its identity, unless it has one.
func (cl *call) assignIdentity(sh *Shard, revision uint64) {
	for !cl.hasIdentity() {
		sp := sh.currentSeqSpace()
		sp.mu.Lock()
		if !sp.full() {
			cl.seqSpace = sp
			cl.seq = sp.issue()
			cl.firstRev = revision
		}
		sp.mu.Unlock()
	}
}

// identity returns the identity of the write for an RPC.
func (cl *call) identity() *kvdpb.Attempt {
	cl.seqSpace.mu.Lock()
	defer cl.seqSpace.mu.Unlock()
	return &kvdpb.Attempt{
		ClientId: cl.seqSpace.clientID,
		Seq:      cl.seq,
		Acked:    cl.seqSpace.ackedUpTo(),
		FirstRev: cl.firstRev,
		KeyOwner: cl.seqSpace.keyOwner,
	}
}

// startAttempt resets the call for an attempt.
func (cl *call) startAttempt(t attemptTiming) {
	cl.response = response{}
	cl.attemptTiming = t
	cl.next = nil
	cl.state.Store(callQueued)
}

// endAttempt returns the call to the operation. It reports whether the operation still waits for it. If so, the node
// must call wakeCaller.
func (cl *call) endAttempt() bool { return cl.state.Swap(callDone) != callAbandoned }

func (cl *call) wakeCaller() { cl.done <- struct{}{} }

// fail ends the attempt with a client or network error. sent reports whether the node may have received the call.
func (cl *call) fail(err, cause error, sent bool) {
	cl.response.localErr = err
	cl.response.cause = cause
	cl.response.maybeReceived = sent
	if cl.endAttempt() {
		cl.wakeCaller()
	}
}

// reject ends the attempt with an error that the node returned.
func (cl *call) reject(e *kvdpb.Error) {
	cl.response.nodeErr = e
	if cl.endAttempt() {
		cl.wakeCaller()
	}
}

// wait returns when the attempt has ended. If ctx ends first, the call is abandoned, and sent reports whether it was
// in a message. An abandoned call still belongs to the node, so the caller must not free or change it.
func (cl *call) wait(ctx context.Context) (abandoned, sent bool) {
	ctxDone := ctx.Done()
	if ctxDone == nil {
		<-cl.done
		return false, false
	}

	select {
	case <-cl.done:
		return false, false
	case <-ctxDone:
	}

	// Abandon the call, unless the node completes it first.
	for {
		state := cl.state.Load()
		if state == callDone {
			<-cl.done
			return false, false
		}
		if cl.state.CompareAndSwap(state, callAbandoned) {
			return true, state == callSent
		}
	}
}
