package zookeeper

import (
	"bytes"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// A read must see its session's earlier writes and none of its later ones. If later writes waited for the read, each would
// need its own commit. Instead, a read that follows an unfinished write joins the write queue. It is never sent to the
// cluster: once the batch has committed, the tree applies it one write at a time and executes each read at its position.
//
// For example, a client pipelines "set /a 1; get /a; set /a 2", and all three requests join one batch:
//
//  1. Both writes commit in one transaction, so the cluster only ever stores the value 2.
//  2. The tree, which is the gateway's in-memory copy of the znodes, receives that revision from its watch.
//     awaitMixedBatch recognizes it, and waits for the result of the transaction.
//  3. replay sets /a to 1 in the tree, executes the get, which returns 1, and sets /a to 2.

// maxBacklogBytes bounds the expected replies to the queued reads of a connection, because they are produced whether or not
// the client is reading. A read beyond it makes later writes wait.
const maxBacklogBytes = 4 << 20

// mayQueue reports whether op is a read that can be served from the tree alone.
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
	// Like a write, a queued read waits for earlier unqueued requests; see readCalls.
	c.pendingReads.Wait()
	// The read may return the data of an unfinished write.
	size := c.expectedReplyBytes(k, c.largestWrite)
	if c.backlogBytes.Load()+int64(size) > maxBacklogBytes || !c.growBacklog(k, size) {
		return nil
	}
	return &writeRequest{
		op:   k.op,
		conn: c,
		read: k,
		done: make(chan struct{}),
	}
}

// hasUnfinishedWrite reports whether the connection has a write in flight. Only the readCalls goroutine may call it.
func (c *conn) hasUnfinishedWrite() bool {
	select {
	case <-c.lastWriteDone:
		c.lastWriteDone = nil
		c.largestWrite = 0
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

// executeQueuedRead executes a read and holds its reply until earlier replies are sent. zxid identifies the last change to
// the tree. The tree's mu is held.
func (c *conn) executeQueuedRead(k *call, zxid int64) {
	c.tree.watchMu.Lock()
	defer c.tree.watchMu.Unlock()
	if c.ctx.Err() != nil { // its watches may have been removed already
		return
	}

	// Other clients may have enlarged the znodes since the read was queued.
	excess := c.server.memory.responses.For(c.host)
	defer excess.Release()
	replyBytes := c.replyBytesLocked(k, 0 /* growth */)
	if !excess.TryResize(max(0, replyBytes-k.backlogBytes)) {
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

// mixedBatch is an in-flight batch that contains both writes and reads.
type mixedBatch struct {
	requests []*writeRequest
	key      string        // a key that the transaction changes
	value    []byte        // its new value, without an order record
	decided  chan struct{} // closed when the transaction has returned
	revision uint64        // 0 unless the transaction is known to have succeeded
}

// awaitMixedBatch returns the current batch with reads if an update may contain it, and otherwise nil. The update can arrive
// before the response to the transaction, and only that response identifies the revision.
func (t *tree) awaitMixedBatch(u client.Update) *mixedBatch {
	b := t.mixedBatch.Load()
	if b == nil {
		return nil
	}
	matchesBatch := func(e *client.Event) bool {
		return e.KV.Key == b.key && bytes.HasPrefix(e.KV.Value, b.value)
	}
	if !slices.ContainsFunc(u.Events, matchesBatch) {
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

	current := t.nodes[w.path]
	if current == nil || w.node == nil {
		return
	}
	createdInBatch := isPendingZxid(w.node.czxid)
	if !w.node.childrenChanged && !createdInBatch {
		w.node.inheritChildren(current)
	}
}
