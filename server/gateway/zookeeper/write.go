package zookeeper

import (
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/server/gateway"
)

// This file implements the semantics of ZooKeeper's writes. The execute methods do not contact the cluster. They run on an
// overlay, a copy-on-write view of the tree that includes the earlier writes of the same batch. tree.runBatch then commits
// the overlay as one transaction, and executes the batch again if a record that it has read has changed. So a write may be
// executed several times, and its result is final only when done is closed.
//
// A failed write must leave no changes, because the rest of its batch still commits. A single operation therefore makes all
// its checks first, and a multi runs in a layer that is discarded on failure. The multi itself then still returns 0, and
// the errors are in its parts. For example, if the second of three parts fails, their codes are 0, the actual error, and
// codeRuntimeInconsistency.

// writeRequest is a request that writes, a part of a multi, or a read in the write queue.
type writeRequest struct {
	op       int32
	path     string
	data     []byte
	acl      []aclEntry
	version  int32
	mode     int32
	ttl      int64
	expired  *znode          // a delete by the gateway applies only to this revision of the znode
	parts    []*writeRequest // the operations of a multi
	sessions []int64         // closeSession: the sessions whose znodes are deleted
	conn     *conn           // nil for the gateway's own writes
	login    gateway.Login   // the connection's identity: see tree.loginOf
	size     int
	frame    []byte            // as sent by a local client, or nil if it cannot be forwarded
	read     *call             // see queueRead
	written  map[string]*znode // what the write has changed, if its batch may have reads: see replay

	// The result. It is complete when done is closed.
	code           int32
	createdPath    string
	node           *znode // source of the Stat in the reply
	revision       uint64
	encodedResult  []byte // replaces the three fields above if the write was forwarded
	connectionLoss bool   // the outcome is unknown, so the connection has to be closed
	done           chan struct{}
}

// maxMultiParts bounds the parts of a multi. kvd executes at most as many operations in a transaction.
const maxMultiParts = 10_000

// anyVersion in a request disables the version check.
const anyVersion = -1

// decodeWrite decodes the body of a write. It returns nil if op is not a write.
func (c *conn) decodeWrite(op int32, d *decoder) *writeRequest {
	w := &writeRequest{op: op, conn: c, done: make(chan struct{})}
	switch op {
	case opCreate, opCreate2, opCreateContainer, opCreateTTL:
		w.path = d.string()
		w.data = d.buffer()
		w.acl = d.acl()
		w.mode = d.int32()
		if op == opCreateTTL {
			w.ttl = d.int64()
		}

	case opDelete, opCheck:
		w.path = d.string()
		w.version = d.int32()

	case opSetData:
		w.path = d.string()
		w.data = d.buffer()
		w.version = d.int32()

	case opSetACL:
		w.path = d.string()
		w.acl = d.acl()
		w.version = d.int32()

	case opMulti:
		w.parts = c.decodeMultiParts(d)

	case opCloseSession:
		w.sessions = []int64{c.sessionID}

	default:
		return nil
	}
	return w
}

// decodeMultiParts decodes the operations of a multi. It sets d.failed if one of them is not allowed there.
func (c *conn) decodeMultiParts(d *decoder) (parts []*writeRequest) {
	for {
		partOp, end := d.multiHeader()
		if end {
			return parts
		}
		if partOp == opMulti || partOp == opCloseSession {
			d.failed = true
			return parts
		}

		part := c.decodeWrite(partOp, d)
		if part == nil {
			d.failed = true
			return parts
		}
		// Keep one part too many, so that execute rejects the multi.
		if len(parts) <= maxMultiParts {
			parts = append(parts, part)
		}
	}
}

// execute executes a write on an overlay, and returns ZooKeeper's error code.
func (w *writeRequest) execute(o *overlay) int32 {
	if w.conn != nil {
		if w.conn.writeWasLost || !o.ownsSession(w.conn) {
			return codeSessionExpired
		}
	}

	switch w.op {
	case opCreate, opCreate2, opCreateContainer, opCreateTTL:
		return w.executeCreate(o)
	case opDelete:
		return w.executeDelete(o)
	case opSetData, opCheck:
		return w.setOrCheck(o, nil /* newACL */)
	case opSetACL:
		return w.executeSetACL(o)
	case opMulti:
		if len(w.parts) > maxMultiParts {
			return codeBadArguments
		}
		w.executeMulti(o)
	case opCloseSession:
		for _, id := range w.sessions {
			o.endSession(id, w.conn != nil /* byClient */)
		}
	}
	return 0
}

// setOrCheck executes setData, check, and setACL with newACL.
func (w *writeRequest) setOrCheck(o *overlay, newACL []aclEntry) int32 {
	if !o.tree.isStorablePath(w.path) {
		return codeBadArguments
	}
	acl, ok := w.conn.resolveACL(newACL)
	if w.op == opSetACL && !ok {
		return codeInvalidACL
	}
	n := o.read(w.path)
	if n == nil {
		return codeNoNode
	}

	version := n.version
	permission := permWrite
	switch w.op {
	case opSetACL:
		version = n.aclVersion
		permission = permAdmin
	case opCheck:
		permission = permRead
	}

	shrinksData := w.op != opSetACL && len(w.data) < len(n.data)
	switch {
	case !w.conn.hasPermission(n.acl, permission):
		return codeNoAuth
	case w.version != anyVersion && w.version != version:
		return codeBadVersion
	case w.op == opCheck:
		return 0
	case o.tree.isFull() && (len(w.data) > len(n.data) || sizeOfACL(acl) > sizeOfACL(n.acl)):
		return codeQuotaExceeded
	case o.disksFull && !shrinksData:
		return codeQuotaExceeded
	}

	n = o.copyForWrite(w.path, n)
	n.nodeChanged = true
	if w.op == opSetACL {
		n.acl = acl
		n.aclVersion++
	} else {
		n.data = w.data
		n.mzxid = o.pendingZxid
		n.mtime = o.now
		n.version++
		o.addEvent(w.path, eventDataChanged)
	}
	w.node = n
	return 0
}

// executeMulti executes all parts or none.
func (w *writeRequest) executeMulti(o *overlay) {
	layer := o.newLayer()
	for i, part := range w.parts {
		part.code = part.execute(layer)
		if part.code != 0 {
			for _, rest := range w.parts[i+1:] {
				rest.code = codeRuntimeInconsistency
			}
			return
		}
	}
	layer.commitLayer()
}

func (w *writeRequest) executeCreate(o *overlay) int32 {
	sequential := w.mode == modeSequential || w.mode == modeEphemeralSequential || w.mode == modeSequentialTTL
	path := w.path
	if sequential {
		// Validate the path with a sequence number, which makes a prefix such as "/queue/" valid.
		path = sequentialPath(w.path, 0)
	}
	acl, validACL := w.conn.resolveACL(w.acl)
	validMode := w.mode >= 0 && w.mode <= modeSequentialTTL
	validTTL := w.ttl > 0 && w.ttl <= maxTTL
	switch {
	case !o.tree.isStorablePath(path):
		return codeBadArguments
	case !validMode, w.mode >= modeTTL && !validTTL:
		return codeBadArguments
	case !validACL:
		return codeInvalidACL
	}

	parentPath := parentOf(path)
	parent := o.readWithChildren(parentPath)
	switch {
	case parent == nil:
		return codeNoNode
	case !w.conn.hasPermission(parent.acl, permCreate):
		return codeNoAuth
	}

	if sequential {
		path = sequentialPath(w.path, o.tree.nextSequence(parent))
	}
	switch {
	case o.read(path) != nil:
		return codeNodeExists
	case parent.owner > 0:
		return codeNoChildrenForEphemerals
	case o.tree.isFull(), o.disksFull:
		return codeQuotaExceeded
	}

	parent = o.copyForWrite(parentPath, parent)
	parent.childrenCreated = o.tree.nextSequence(parent) + 1
	parent.childCount++
	parent.pzxid = o.pendingZxid
	parent.childrenChanged = true

	n := &znode{
		data:        w.data,
		acl:         acl,
		czxid:       o.pendingZxid,
		mzxid:       o.pendingZxid,
		pzxid:       o.pendingZxid,
		ctime:       o.now,
		mtime:       o.now,
		nodeChanged: true,
	}
	switch w.mode {
	case modeEphemeral, modeEphemeralSequential:
		n.owner = w.conn.sessionID
	case modeContainer:
		n.owner = containerOwner
	case modeTTL, modeSequentialTTL:
		n.owner = ttlOwner | w.ttl
	}

	o.nodes[path] = n
	o.addEvent(path, eventCreated)
	w.createdPath = path
	w.node = n
	return 0
}

func sequentialPath(prefix string, number int32) string {
	return fmt.Sprintf("%s%010d", prefix, number)
}

func (w *writeRequest) executeDelete(o *overlay) int32 {
	if slices.Contains(builtInNodes, w.path) || !o.tree.isStorablePath(w.path) {
		return codeBadArguments
	}

	parent := o.readWithChildren(parentOf(w.path))
	if parent == nil {
		return codeNoNode
	}
	n := o.readWithChildren(w.path)
	switch {
	case !w.conn.hasPermission(parent.acl, permDelete):
		return codeNoAuth
	case n == nil, w.expired != nil && w.expired.revision != n.revision:
		return codeNoNode
	case w.version != anyVersion && w.version != n.version:
		return codeBadVersion
	case n.childCount > 0:
		return codeNotEmpty
	}

	o.deleteNode(w.path)
	return 0
}

func (w *writeRequest) encodeResult(e *encoder) {
	if w.encodedResult != nil {
		*e = append(*e, w.encodedResult...)
		return
	}

	switch w.op {
	case opCreate:
		e.string(w.createdPath)
	case opCreate2, opCreateContainer, opCreateTTL:
		e.string(w.createdPath)
		e.stat(w.node, w.revision)
	case opSetData, opSetACL:
		e.stat(w.node, w.revision)
	case opMulti:
		failed := slices.ContainsFunc(w.parts, func(part *writeRequest) bool { return part.code != 0 })
		for _, part := range w.parts {
			if failed {
				e.multiError(part.code)
				continue
			}

			part.revision = w.revision
			op := part.op
			if op == opCreateContainer || op == opCreateTTL {
				// Clients understand no other create result with a Stat, and would close the connection.
				op = opCreate2
			}
			e.multiHeader(op, false /* end */, 0 /* code */)
			part.encodeResult(e)
		}
		e.multiEnd()
	}
}
