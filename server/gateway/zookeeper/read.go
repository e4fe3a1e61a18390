package zookeeper

import (
	"context"
	"strings"

	"github.com/kvd-io/kvd/internal/memory"
)

// respondToCall replies to a request. Replies are queued under the tree's lock, so that no change can slip in between a
// read and the watch that it sets.
func (c *conn) respondToCall(k *call) {
	c.awaitOutput(maxUnreadBytes)
	// Wait even if the client has disconnected, because the write holds memory until it is executed.
	if k.write != nil {
		select {
		case <-k.write.done:
			k.failed = k.write.connectionLoss
		case <-c.tree.ctx.Done(): // the write loop has stopped
			c.close()
		}
	}
	c.recheckCertificate()
	if c.ctx.Err() != nil || c.authFailed.Load() {
		return
	}

	if k.write != nil {
		c.respondToWrite(k)
		return
	}
	if k.unauthenticated {
		c.tree.mu.RLock()
		defer c.tree.mu.RUnlock()
		c.sendReply(k, codeNoAuth, nil /* body */)
		return
	}

	size := c.expectedReplyBytes(k, 0 /* growth */)
	if size > memory.SmallBytes {
		// A client that is not reading must not get a second large reply.
		c.awaitOutput(0 /* limit */)
	}
	reply := c.server.memory.responses.For(c.host)
	defer reply.Release()
	if c.ctx.Err() != nil {
		return
	}
	if !c.reserve(&reply, size) {
		k.failed = true
		return
	}

	// Do the work that waits for the cluster before locking the tree.
	d := &k.body
	var code int32
	addIdentity := func() {}
	switch k.op {
	case opSync:
		ctx, cancel := context.WithTimeout(c.ctx, callTimeout)
		defer cancel()
		c.server.pendingSyncs.Add(1)
		err := c.tree.sync(ctx)
		c.server.pendingSyncs.Add(-1)
		if err != nil {
			k.failed = true
			c.close()
			return
		}
	case opAuth:
		addIdentity, code = c.login(d)
	}

	t := c.tree
	t.mu.RLock()
	defer t.mu.RUnlock()
	t.watchMu.Lock()
	defer t.watchMu.Unlock()

	body := make(encoder, 0, size)
	switch {
	case code != 0: // a login has failed
		c.authFailed.Store(true)
		defer c.stopReading()
	case k.op == opAuth:
		addIdentity()
	case k.op == opSASL:
		code = c.rejectSASL(&body)
	case k.op == opPing:
	case k.op == opSync:
		body.string(d.string())
	case k.op == opSetWatches, k.op == opSetWatches2:
		t.setWatches(c, d, k.op == opSetWatches2)
	default:
		code = c.executeRead(k.op, d, &body)
	}

	if d.failed {
		c.closeWithReason("malformed request")
		return
	}
	c.sendReply(k, code, body)
}

func (c *conn) respondToWrite(k *call) {
	t := c.tree
	if k.write.connectionLoss || k.write.code == codeSessionExpired {
		c.close()
		return
	}
	if k.write.isRead() {
		c.releaseReply(k)
		return
	}
	if k.op == opCloseSession && k.write.code == 0 && c.awaitEphemeralsDeleted() != nil {
		c.close()
		return
	}

	t.mu.RLock()
	defer t.mu.RUnlock()
	var body encoder
	if k.write.code == 0 {
		k.write.encodeResult(&body)
	}
	c.sendReply(k, k.write.code, body)
}

// multiRead executes a list of getData and getChildren operations. It closes the connection if the results are too large.
func (c *conn) multiRead(d *decoder, e *encoder) {
	for {
		op, end := d.multiHeader()
		if end {
			break
		}
		if op != opGetData && op != opGetChildren {
			d.failed = true
			return
		}
		if len(*e) > maxConnOutputBytes {
			c.closeWithReason("multiRead response too large: read fewer znodes per request")
			return
		}

		var body encoder
		if code := c.executeRead(op, d, &body); code != 0 {
			e.multiError(code)
		} else {
			e.multiHeader(op, false /* end */, 0 /* code */)
			*e = append(*e, body...)
		}
	}
	e.multiEnd()
}

// executeRead executes a read-only operation, sets the requested watch, and records the read in the audit log. It encodes
// nothing if the operation fails. The tree's mu and watchMu are held.
func (c *conn) executeRead(op int32, d *decoder, e *encoder) int32 {
	if op == opMultiRead {
		c.multiRead(d, e)
		return 0
	}
	if op == opWhoAmI {
		e.int32(int32(len(c.identities)))
		for _, i := range c.identities {
			name := i.id
			if i.scheme != "ip" {
				name = userOf(i.id)
			}
			e.string(i.scheme)
			e.string(name)
		}
		return 0
	}

	path := d.string()
	code := c.readPath(op, path, d, e)
	if code != codeBadArguments && !d.failed {
		c.auditRead(op, code == codeNoAuth, path)
	}
	return code
}

// readPath is executeRead for the operations that take a path. d is positioned after the path.
func (c *conn) readPath(op int32, path string, d *decoder, e *encoder) int32 {
	t := c.tree
	watch := false
	switch op {
	case opExists, opGetData, opGetChildren, opGetChildren2:
		// Consume the flag even if the operation fails, because another part of a multiRead may follow.
		watch = d.bool()
	}

	n := t.nodes[path]
	setsWatch := watch || op == opAddWatch
	switch {
	case op == opGetEphemerals: // the path is a prefix
		var paths []string
		if s := t.sessions[c.sessionID]; s != nil {
			for p := range s.ephemerals {
				if strings.HasPrefix(p, path) && c.mayRead(c.server.prefix+nodeKey(p)) {
					paths = append(paths, p)
				}
			}
		}
		e.strings(paths)
		return 0
	case !isValidPath(path):
		return codeBadArguments
	case setsWatch && !t.isStorablePath(path): // such a watch could never fire
		return codeBadArguments
	case !c.mayRead(c.server.prefix + nodeKey(path)):
		return codeNoAuth
	}

	switch op {
	case opExists:
		if n != nil && !c.hasPermission(n.acl, permRead) {
			return codeNoAuth
		}
		if watch {
			t.addWatch(t.dataWatches, path, c)
		}
		if n == nil {
			return codeNoNode
		}
		e.stat(n, 0 /* revision */)

	case opGetData, opGetChildren, opGetChildren2:
		return c.readNode(op, path, n, watch, e)

	case opGetACL:
		return c.readACL(n, e)

	case opCountDescendants:
		switch {
		case n == nil:
			return codeNoNode
		case !c.hasPermission(n.acl, permRead):
			return codeNoAuth
		}
		e.int32(t.countDescendants(path, n))

	case opAddWatch:
		const recursive = 1
		if d.int32() == recursive {
			t.addWatch(t.recursiveWatches, path, c)
		} else {
			t.addWatch(t.persistentWatches, path, c)
		}
		e.int32(0)

	case opCheckWatches, opRemoveWatches:
		return t.findWatches(c, path, d.int32(), op == opRemoveWatches)

	default:
		return codeUnimplemented
	}
	return 0
}

// readNode executes getData, getChildren and getChildren2.
func (c *conn) readNode(op int32, path string, n *znode, watch bool, e *encoder) int32 {
	t := c.tree
	switch {
	case n == nil:
		return codeNoNode
	case !c.hasPermission(n.acl, permRead):
		return codeNoAuth
	case watch && op == opGetData:
		t.addWatch(t.dataWatches, path, c)
	case watch:
		t.addWatch(t.childWatches, path, c)
	}

	if op == opGetData {
		e.buffer(n.data)
		e.stat(n, 0 /* revision */)
		return 0
	}

	e.int32(int32(len(n.children)))
	for name := range n.children {
		e.string(name)
	}
	if op == opGetChildren2 {
		e.stat(n, 0 /* revision */)
	}
	return 0
}

// readACL executes getACL. Password hashes are hidden from callers without the admin permission.
func (c *conn) readACL(n *znode, e *encoder) int32 {
	switch {
	case n == nil:
		return codeNoNode
	case !c.hasPermission(n.acl, permRead|permAdmin):
		return codeNoAuth
	}

	acl := n.acl
	if !c.hasPermission(acl, permAdmin) {
		acl = hidePasswords(acl)
	}
	e.acl(acl)
	e.stat(n, 0 /* revision */)
	return 0
}

// countDescendants returns the number of znodes below path.
func (t *tree) countDescendants(path string, n *znode) int32 {
	count := n.childCount
	for name := range n.children {
		child := strings.TrimSuffix(path, "/") + "/" + name
		count += t.countDescendants(child, t.nodes[child])
	}
	return count
}
