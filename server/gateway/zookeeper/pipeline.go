package zookeeper

import (
	"bytes"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// A read has to see the earlier writes of its session, and none of the later ones. If later writes waited for the read, each
// would need a commit of its own. So a read behind an unfinished write joins the write queue. The cluster never sees it: when the
// batch has committed, the tree applies it one write at a time, and executes each read at its place.

// maxBacklogBytes bounds the expected replies to the queued reads of a connection, because they are produced whether or not
// the client is reading. A read beyond it makes later writes wait.
const maxBacklogBytes = 4 << 20

// mayQueue reports whether an operation that does not write needs nothing but the tree.
func mayQueue(op int32) bool {
	switch op {
	case opExists, opGetData, opGetACL, opGetChildren, opGetChildren2, opMultiRead, opGetEphemerals, opCountDescendants,
		opAddWatch, opCheckWatches, opRemoveWatches:
		return true
	}
	return false
}

// queueRead returns an entry of the write queue for a read, or nil if the read is executed when its reply is due.
func (c *conn) queueRead(k *call) *writeRequest {
	if !mayQueue(k.op) || !c.hasUnfinishedWrite() {
		return nil
	}
	c.pendingReads.Wait()                           // as for a write: see readCalls
	size := c.expectedReplyBytes(k, c.largestWrite) // the read may return what that write stores
	if c.backlogBytes.Load()+int64(size) > maxBacklogBytes || !c.growBacklog(k, size) {
		return nil
	}
	return &writeRequest{op: k.op, conn: c, read: k, done: make(chan struct{})}
}

// hasUnfinishedWrite may only be called by the goroutine of readCalls.
func (c *conn) hasUnfinishedWrite() bool {
	select {
	case <-c.lastWriteDone:
		c.lastWriteDone, c.largestWrite = nil, 0
	default:
	}
	return c.lastWriteDone != nil
}

func (w *writeRequest) isRead() bool { return w.read != nil }

// executeLeadingReads executes the reads that follow no write of their connection, and returns the rest of the queue.
func (t *tree) executeLeadingReads(queue []*writeRequest) []*writeRequest {
	if !slices.ContainsFunc(queue, (*writeRequest).isRead) {
		return queue
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	writing := make(map[*conn]bool)
	rest := queue[:0]
	for _, w := range queue {
		if w.isRead() && !writing[w.conn] {
			w.conn.executeQueuedRead(w.read, t.lastZxid)
			close(w.done)
			continue
		}
		writing[w.conn] = true
		rest = append(rest, w)
	}
	clear(queue[len(rest):])
	return rest
}

// executeQueuedRead executes a read, and holds its reply until the earlier ones are sent. The tree's mu is held, and zxid is that
// of its last change.
func (c *conn) executeQueuedRead(k *call, zxid int64) {
	c.tree.watchMu.Lock()
	defer c.tree.watchMu.Unlock()
	if c.ctx.Err() != nil { // its watches may have been removed already
		return
	}

	// Other clients may have enlarged the znodes since the read was queued.
	excess := c.server.memory.responses.For(c.host)
	defer excess.Release()
	if !excess.TryResize(max(0, c.replyBytesLocked(k, 0)-k.backlogBytes)) {
		c.closeWithReason("not enough memory for a pipelined read: raise --max-memory")
		return
	}

	var body encoder
	code := c.executeRead(k.op, &k.body, &body)
	if k.body.failed {
		c.closeWithReason("malformed request")
		return
	}
	c.holdReply(k, zxid, code, body)
}

// mixedBatch is a batch with reads whose transaction has been sent.
type mixedBatch struct {
	requests []*writeRequest
	key      string        // one that the transaction changes
	value    []byte        // its new value, without an order record
	decided  chan struct{} // closed when the transaction has returned
	revision uint64        // 0: it is not known to have succeeded
}

// awaitMixedBatch returns the current batch with reads if an update may contain it, and otherwise nil. The update can arrive
// before the response to the transaction, and only that response identifies the revision.
func (t *tree) awaitMixedBatch(u client.Update) *mixedBatch {
	b := t.mixedBatch.Load()
	if b == nil || !slices.ContainsFunc(u.Events, func(e *client.Event) bool { return e.KV.Key == b.key && bytes.HasPrefix(e.KV.Value, b.value) }) {
		return nil
	}
	<-b.decided // within callTimeout
	return b
}

// replay applies the writes of a committed batch one by one, and executes the reads between them. Applying the revision itself
// afterwards causes no further events. mu is held.
func (t *tree) replay(b *mixedBatch) {
	for i, w := range b.requests {
		if w.isRead() {
			w.conn.executeQueuedRead(w.read, resolveZxid(int64(i+1), b.revision))
			continue
		}
		t.refreshStat(w)
		var events []*client.Event
		for key, value := range t.changedRecords(w.written) {
			kv := client.KeyValue{Key: t.server.prefix + key, Value: value, ModRevision: b.revision}
			events = append(events, &client.Event{KV: kv, Deleted: value == nil})
		}
		t.applyRevision(events)
	}
}

// refreshStat updates the fields about children in the result of setData or setACL. These writes do not compare the children
// record, so an earlier read of the batch may have seen a newer one. mu is held.
func (t *tree) refreshStat(w *writeRequest) {
	for _, part := range w.parts {
		t.refreshStat(part)
	}
	if current := t.nodes[w.path]; current != nil && w.node != nil && !w.node.childrenChanged && !isPlace(w.node.czxid) {
		w.node.inheritChildren(current)
	}
}
