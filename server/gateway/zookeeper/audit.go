package zookeeper

import "slices"

// The node audits writes when it executes their transactions. Reads are served from the tree and never reach the node, so
// the gateway reports them.

// auditCall is the name of all requests to this port in the audit log.
const auditCall = "ZooKeeper"

// auditedReads maps the opcodes that read or watch a znode to their names in the audit log.
var auditedReads = map[int32]string{
	opExists:           "exists",
	opGetData:          "getData",
	opGetACL:           "getACL",
	opGetChildren:      "getChildren",
	opGetChildren2:     "getChildren",
	opGetEphemerals:    "getEphemerals",
	opCountDescendants: "getAllChildrenNumber",
	opAddWatch:         "addWatch",
	opSetWatches:       "setWatches",
}

// auditedRead is a read that flushAudit has yet to record.
type auditedRead struct {
	op     int32
	denied bool
	paths  []string
}

// auditRead saves a read for flushAudit, so that no line is encoded under the tree's locks.
func (c *conn) auditRead(op int32, denied bool, paths ...string) {
	if c.recordRead == nil || len(paths) == 0 || auditedReads[op] == "" {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.unaudited = append(c.unaudited, auditedRead{op: op, denied: denied, paths: slices.Clone(paths)})
}

// flushAudit records the saved reads in the audit log, if its level or the user's role requires that.
func (c *conn) flushAudit() {
	if c.recordRead == nil {
		return
	}

	c.mu.Lock()
	reads := c.unaudited
	c.unaudited = nil
	c.mu.Unlock()

	for _, r := range reads {
		keys := make([]string, len(r.paths))
		for i, path := range r.paths {
			keys[i] = c.server.prefix + nodeKey(path)
		}
		c.recordRead(auditCall, auditedReads[r.op], r.denied, keys...)
	}
}

// auditRestoredWatches records the watches of setWatches. Those on znodes that the client may not read count as denied,
// because it receives none of their events. The tree's mu and watchMu are held.
func (c *conn) auditRestoredWatches(paths []string) {
	if c.recordRead == nil {
		return
	}

	var allowed, denied []string
	for _, path := range paths {
		var acl []aclEntry
		if n := c.tree.nodes[path]; n != nil {
			acl = n.acl
		}
		if c.mayReadNode(path, acl) {
			allowed = append(allowed, path)
		} else {
			denied = append(denied, path)
		}
	}

	c.auditRead(opSetWatches, false /* denied */, allowed...)
	c.auditRead(opSetWatches, true /* denied */, denied...)
}
