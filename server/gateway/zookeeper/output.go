package zookeeper

import (
	"encoding/binary"
	"time"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/server/gateway"
)

// Replies and watch events share one ordered stream. Both are appended to conn.output, which sendOutput writes to the socket.
// Replies must keep the order of their requests, but a queued read (see pipeline.go) may execute before an earlier write has
// its reply. For example, a client pipelines a write W and a read R that sets a watch:
//
//	step           output      held
//	holdReply                  R
//	sendEvent                  R event
//	sendReply      W           R event
//	releaseReply   W R event

const (
	// maxUnreadBytes is how much unsent output a connection may have before the next request is executed.
	maxUnreadBytes = 48 << 10
	// Events are not subject to backpressure. A connection is closed if its unsent events exceed maxConnOutputBytes, or
	// guaranteedOutputBytes while the budget is exhausted.
	guaranteedOutputBytes = 256 << 10
	maxConnOutputBytes    = 64 << 20
)

// heldReply is the reply to a queued read, which was executed before the replies to earlier requests were sent. Later events
// wait behind it, because a client registers a watch only when it receives the reply.
type heldReply struct {
	call   *call
	zxid   int64
	frames encoder // the reply, and the events up to the next held reply
}

// appendFrame appends a frame to the output or to a held reply. mu is held.
func (c *conn) appendFrame(dst *encoder, encode func(e *encoder)) {
	start := len(*dst)
	dst.int32(0) // the length, filled in below
	encode(dst)
	size := len(*dst) - start
	binary.BigEndian.PutUint32((*dst)[start:], uint32(size-4))
	c.outputBytes += size
	c.traffic.countSent()
	notify.Wake(c.outputReady)
}

// appendReply is appendFrame for a reply, whose memory was reserved before its request was executed. mu is held.
func (c *conn) appendReply(dst *encoder, k *call, zxid int64, code int32, body encoder) {
	k.replied = true
	k.code = code
	c.appendFrame(dst, func(e *encoder) {
		e.int32(k.xid)
		e.int64(zxid)
		e.int32(code)
		*e = append(*e, body...)
	})
	c.chargeOutput()
}

// sendReply queues a reply. The tree's mu is held.
func (c *conn) sendReply(k *call, code int32, body encoder) {
	c.mu.Lock()
	defer c.mu.Unlock()
	zxid := c.tree.lastZxid
	if len(c.held) > 0 {
		// A client that reconnects with a later zxid would miss the held events.
		zxid = c.held[0].zxid
	}
	c.appendReply(&c.output, k, zxid, code, body)
}

// holdReply keeps a reply until releaseReply.
func (c *conn) holdReply(k *call, zxid int64, code int32, body encoder) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.held = append(c.held, heldReply{call: k, zxid: zxid})
	c.appendReply(&c.held[len(c.held)-1].frames, k, zxid, code, body)
	if c.outputBytes > maxConnOutputBytes {
		// Other clients have enlarged the znodes since the reads were queued.
		c.closeWithReason("the client reads its responses too slowly")
	}
}

// releaseReply queues the held reply to a request, and the events behind it.
func (c *conn) releaseReply(k *call) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.held) == 0 || c.held[0].call != k {
		// The read's batch was not applied to the tree.
		c.close()
		return
	}

	c.output = append(c.output, c.held[0].frames...)
	c.held[0] = heldReply{}
	c.held = c.held[1:]
	notify.Wake(c.outputReady)
}

// sendEvent queues an event for a watch, unless the client may not read the znode.
func (c *conn) sendEvent(path string, event int32, acl []aclEntry) {
	if c.ctx.Err() != nil || !c.mayReadNode(path, acl) {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	dst := &c.output
	if len(c.held) > 0 {
		dst = &c.held[len(c.held)-1].frames
	}

	before := c.outputBytes
	const connected = 3 // KeeperState.SyncConnected
	c.appendFrame(dst, func(e *encoder) {
		e.int32(-1) // the xid of a notification
		e.int64(-1) // zxid
		e.int32(0)  // error code
		e.int32(event)
		e.int32(connected)
		e.string(path)
	})

	c.eventBytes += c.outputBytes - before
	fits := c.outputMemory.TryResize(inSteps(c.outputBytes))
	overBudget := !fits && c.eventBytes > guaranteedOutputBytes
	if c.eventBytes > maxConnOutputBytes || overBudget {
		c.closeWithReason("the client reads its events too slowly")
	}
	c.chargeOutput()
}

// chargeOutput resizes the output's reservation. If it grows during a socket write, it may move to another pool of the
// budget. The transfer is then registered again, so that the new pool can disconnect a stalled client. mu is held.
func (c *conn) chargeOutput() {
	size := inSteps(c.outputBytes)
	c.outputMemory.ForceResize(size)
	crossed := func(limit int) bool { return c.transferBytes <= limit && size > limit }
	changedPool := crossed(memory.FreeBytes) || crossed(memory.SmallBytes)
	if c.sendingBytes > 0 && changedPool {
		c.transfer.End()
		c.beginTransfer()
	}
}

// beginTransfer tells the budget that the output waits for the client. mu is held.
func (c *conn) beginTransfer() {
	c.transfer = c.socket.BeginSend(&c.outputMemory)
	c.transferBytes = c.outputMemory.Bytes()
}

// sendOutput sends queued frames until the last reply, or until the connection is closed.
func (c *conn) sendOutput() {
	stalled := time.AfterFunc(gateway.ChunkTimeout, c.close)
	defer stalled.Stop()

	last := false
	for !last {
		stalled.Stop()
		select {
		case <-c.outputReady:
		case <-c.lastReplySent:
			last = true
		}

		c.mu.Lock()
		output := c.output
		c.output = nil
		c.sendingBytes = len(output)
		c.eventBytes = 0
		c.beginTransfer()
		c.mu.Unlock()

		c.writeChunks(output, stalled)

		c.mu.Lock()
		c.transfer.End()
		c.transfer = nil
		c.outputBytes -= c.sendingBytes
		c.sendingBytes = 0
		c.chargeOutput()
		c.mu.Unlock()
		notify.Wake(c.outputSent)
	}
}

func (c *conn) writeChunks(output []byte, stalled *time.Timer) {
	_, err := gateway.WriteInChunks(output, func(chunk []byte) (int, error) {
		// A closed connection drops events, so later replies must not reach the client either.
		if err := c.ctx.Err(); err != nil {
			return 0, err
		}
		stalled.Reset(gateway.ChunkTimeout)
		defer c.socket.Progress()
		return c.netConn.Write(chunk)
	})
	if err != nil {
		c.close()
	}
}

// awaitOutput waits until at most limit bytes are unsent, apart from held replies.
func (c *conn) awaitOutput(limit int) {
	for {
		c.mu.Lock()
		unsent := len(c.output) + c.sendingBytes
		c.mu.Unlock()
		if unsent <= limit {
			return
		}

		select {
		case <-c.outputSent:
		case <-c.ctx.Done():
			return
		}
	}
}
