package zookeeper

import (
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
)

// overlay is the tree with the changes of one batch. It records the revision of each record that it has read, so that
// the cluster executes the batch only if all of them are unchanged. That includes those read by writes that fail: the
// tree may lack a znode that another client has just created.
//
// The tree is the gateway's in-memory copy of the znodes, and may lag behind the cluster. A znode is stored as up to two keys:
// a node record with its data and ACL, and a children record with its child counters. For example, to delete /a/b:
//
//  1. read and readWithChildren note the revisions of the records of /a/b and /a in readRevisions.
//  2. deleteNode stores nil for /a/b in nodes, and a copy of /a with one child fewer. Later writes of the batch see these
//     changes, but the tree is not modified.
//  3. toTxn turns readRevisions into comparisons, and nodes into puts and deletes. If another gateway has created /a/b/c
//     in the meantime, the children record of /a/b has changed, and nothing is written.
type overlay struct {
	tree              *tree    // its mu is held
	below             *overlay // nil for the batch's base overlay: see newLayer
	nodes             map[string]*znode
	readRevisions     map[string]uint64 // by key without the tag; 0 if the record did not exist
	endedSessions     map[int64]bool
	login             gateway.Login // shared by all writes in the batch
	deletedEphemerals int           // ephemeral znodes of ended sessions
	// disksFull makes writes that add data fail immediately. The cluster would let them wait for space, and with them the
	// deletes in the same batch and behind it.
	disksFull   bool
	now         int64 // Unix milliseconds
	pendingZxid int64 // zxid of the write being executed: see resolveZxid

	events    []pathEvent // events that the batch will cause
	order     []byte      // the batch's order record, if it needs one
	orderPath string      // the znode whose children record stores the order record
	// changedKey and changedValue are one znode record that the batch writes, if any. They are set by toTxn, and let
	// awaitMixedBatch recognize the batch.
	changedKey   string
	changedValue []byte
}

func newOverlay(t *tree) *overlay {
	return &overlay{
		tree:          t,
		nodes:         map[string]*znode{},
		readRevisions: map[string]uint64{},
		endedSessions: map[int64]bool{},
		disksFull:     t.server.cfg.Node.DisksFull(t.server.prefix),
		now:           time.Now().UnixMilli(),
	}
}

// newLayer returns an overlay on top of o, whose changes are discarded unless commitLayer is called.
func (o *overlay) newLayer() *overlay {
	layer := *o
	layer.below = o
	layer.nodes = map[string]*znode{}
	layer.events = nil
	return &layer
}

// commitLayer adds the changes of a layer to the overlay below it.
func (o *overlay) commitLayer() {
	maps.Copy(o.below.nodes, o.nodes)
	o.below.events = append(o.below.events, o.events...)
	o.below.deletedEphemerals = o.deletedEphemerals
}

// addEvent records an event of the write that is being executed.
func (o *overlay) addEvent(path string, event int32) {
	o.events = append(o.events, pathEvent{path: path, event: event, position: o.pendingZxid})
}

// writtenZnode returns a znode that the batch has written. The znode is nil if the batch has deleted it.
func (o *overlay) writtenZnode(path string) (n *znode, ok bool) {
	for layer := o; layer != nil; layer = layer.below {
		n, ok = layer.nodes[path]
		if ok {
			return n, true
		}
	}
	return nil, false
}

// read returns a znode, or nil if there is none, and adds its record to the read set.
func (o *overlay) read(path string) *znode {
	if n, ok := o.writtenZnode(path); ok {
		return n
	}
	n := o.tree.nodes[path]
	o.readRevisions[nodeKey(path)] = 0
	if n != nil {
		o.readRevisions[nodeKey(path)] = n.revision
	}
	return n
}

// readWithChildren is read for callers that depend on the children, too.
func (o *overlay) readWithChildren(path string) *znode {
	// Do this even if the batch has written the znode, because a data or ACL write does not compare the children record.
	if stored := o.tree.nodes[path]; stored != nil {
		o.readRevisions[childrenKey(path)] = stored.childrenRevision
	}
	return o.read(path)
}

// ownsSession reports whether a connection still has its session. The transaction compares the revision of the session's
// key, so that nothing is written for a session that has ended or has moved to another connection in the meantime. A
// write whose session has moved must fail here: its batch could never succeed, and would keep all later writes waiting.
func (o *overlay) ownsSession(c *conn) bool {
	revision := uint64(0)
	if s := o.tree.sessions[c.sessionID]; s != nil {
		revision = s.revision
	}
	o.readRevisions[sessionKey(c.sessionID)] = revision
	return revision == c.sessionRevision && !o.endedSessions[c.sessionID]
}

// copyForWrite returns a copy of a znode that belongs to the overlay.
func (o *overlay) copyForWrite(path string, n *znode) *znode {
	clone := *n
	o.nodes[path] = &clone
	return &clone
}

func (o *overlay) deleteNode(path string) {
	parent := parentOf(path)
	// A native client may have deleted the parent's key.
	if p := o.readWithChildren(parent); p != nil {
		p = o.copyForWrite(parent, p)
		p.childrenCreated = o.tree.nextSequence(p)
		p.childCount--
		p.pzxid = o.pendingZxid
		p.childrenChanged = true
	}

	// If the same multi wrote the znode, drop those events: the watch reports only the final state.
	if n := o.nodes[path]; n != nil && n.nodeChanged {
		o.events = slices.DeleteFunc(o.events, func(e pathEvent) bool { return e.path == path })
	}
	if o.tree.nodes[path] != nil {
		o.addEvent(path, eventDeleted)
	}
	o.nodes[path] = nil
}

// endSession ends a session and deletes its ephemeral znodes. If there are more than maxBatchWrites, or while the cluster
// is read-only, tree.deleteExpired deletes the rest later. Unless byClient is set, the session must have expired already.
func (o *overlay) endSession(id int64, byClient bool) {
	s := o.tree.sessions[id]
	if s == nil {
		return
	}
	if !byClient && !s.hasEnded() {
		return
	}

	o.readRevisions[sessionKey(id)] = s.revision
	o.endedSessions[id] = true
	for path := range s.ephemerals {
		if o.deletedEphemerals == maxBatchWrites || o.tree.server.cfg.Node.ReadOnly() {
			return
		}
		if n := o.readWithChildren(path); n != nil && n.owner == id {
			o.deleteNode(path)
			o.deletedEphemerals++
		}
	}
}

// toTxn returns the transaction that executes the batch. The tree's mu is held.
func (o *overlay) toTxn() client.Txn {
	var t client.Txn
	prefix := o.tree.server.prefix
	for key, revision := range o.readRevisions {
		t.If = append(t.If, client.IfModRevision(prefix+key, client.Equal, revision))
	}

	orderKey := childrenKey(o.orderPath)
	for key, value := range o.tree.changedRecords(o.nodes) {
		// Pick the longest record, which another node is unlikely to write with the same value.
		if o.changedKey == "" || len(value) > len(o.changedValue) {
			o.changedKey, o.changedValue = prefix+key, value
		}
		switch {
		case value == nil:
			t.Then = append(t.Then, client.OpDelete(prefix+key))
		case key == orderKey:
			t.Then = append(t.Then, client.OpPut(prefix+key, append(value, o.order...), client.AllowReserved()))
		default:
			t.Then = append(t.Then, client.OpPut(prefix+key, value, client.AllowReserved()))
		}
	}

	for id := range o.endedSessions {
		if s := o.tree.sessions[id]; s != nil && s.revision != 0 {
			t.Then = append(t.Then, client.OpDelete(prefix+sessionKey(id)))
		}
	}
	return t
}

// changedRecords returns the records that store the znodes of an overlay, by key without the tag. A nil value deletes the key.
// mu is held.
func (t *tree) changedRecords(nodes map[string]*znode) map[string][]byte {
	records := make(map[string][]byte, len(nodes))
	for path, n := range nodes {
		old := t.nodes[path]
		switch {
		case n == nil && old != nil:
			records[nodeKey(path)] = nil
		case n != nil && n.nodeChanged:
			records[nodeKey(path)] = encodeNode(n)
		}

		hadChildrenRecord := old != nil && old.childrenRevision != 0
		deletedOrRecreated := n == nil || isPendingZxid(n.czxid)
		switch {
		case n != nil && n.childrenChanged:
			records[childrenKey(path)] = encodeChildren(n)
		case hadChildrenRecord && deletedOrRecreated:
			records[childrenKey(path)] = nil
		}
	}
	return records
}

// needsNewBatch reports whether a write would create or delete a znode that the batch has already written. The watch
// reports one change for each key and revision, so clients would miss an event.
func (o *overlay) needsNewBatch(w *writeRequest) bool {
	switch w.op {
	case opCreate, opCreate2, opCreateContainer, opCreateTTL, opDelete:
		n, ok := o.nodes[w.path]
		return ok && (n == nil || n.nodeChanged)
	case opSetData:
		// A second data write may need an order record, which a full disk would reject as new data.
		return o.disksFull && o.nodes[w.path] != nil
	case opMulti:
		for _, part := range w.parts {
			if o.needsNewBatch(part) {
				return true
			}
		}
	case opCloseSession:
		return len(o.nodes) > 0
	}
	return false
}
