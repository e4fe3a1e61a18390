package zookeeper

import (
	"maps"
	"slices"
)

// watchTable maps each path to the connections that watch it.
type watchTable map[string]map[*conn]struct{}

// watchOverheadBytes is the memory of a watch besides its path, if no other connection watches that path.
const watchOverheadBytes = 320

func watchCost(path string) int { return watchOverheadBytes + len(path) }

// addWatch adds a watch for a connection. It closes the connection if there is no memory for the watch. watchMu is held.
func (t *tree) addWatch(table watchTable, path string, c *conn) {
	if _, ok := table[path][c]; ok {
		return
	}
	if !c.watchMemory.TryResize(inSteps(c.watchBytes + watchCost(path))) {
		c.closeWithReason("not enough memory for another watch: set fewer watches, or raise --max-memory")
		return
	}

	c.watchBytes += watchCost(path)
	t.watchCount++
	if table[path] == nil {
		table[path] = make(map[*conn]struct{})
	}
	table[path][c] = struct{}{}
	c.watchedPaths[path]++
}

// removeWatch removes a watch, if there is one. watchMu is held.
func (t *tree) removeWatch(table watchTable, path string, c *conn) {
	if _, ok := table[path][c]; !ok {
		return
	}

	delete(table[path], c)
	if len(table[path]) == 0 {
		delete(table, path)
	}
	c.watchedPaths[path]--
	if c.watchedPaths[path] == 0 {
		delete(c.watchedPaths, path)
	}

	t.watchCount--
	c.watchBytes -= watchCost(path)
	c.watchMemory.ForceResize(inSteps(c.watchBytes))
}

// removeWatches removes all watches of a connection.
func (t *tree) removeWatches(c *conn) {
	t.watchMu.Lock()
	defer t.watchMu.Unlock()
	for path := range c.watchedPaths {
		for _, table := range []watchTable{t.dataWatches, t.childWatches, t.persistentWatches, t.recursiveWatches} {
			t.removeWatch(table, path, c)
		}
		// Yield the lock: there may be a million paths, and all reads need it.
		t.watchMu.Unlock()
		t.watchMu.Lock()
	}
}

// takeWatchers adds the connections that watch a path to watchers, and removes their watches, which are one-shot.
// watchMu is held.
func (t *tree) takeWatchers(table watchTable, path string, watchers map[*conn]struct{}) {
	for c := range table[path] {
		watchers[c] = struct{}{}
		t.removeWatch(table, path, c)
	}
}

// notifyWatchers sends the events of a change to the connections that watch the path and may read the znode. mu and watchMu
// are held.
func (t *tree) notifyWatchers(change pathEvent) {
	watchers := make(map[*conn]struct{})
	t.takeWatchers(t.dataWatches, change.path, watchers)
	if change.event == eventDeleted {
		t.takeWatchers(t.childWatches, change.path, watchers)
	}
	maps.Copy(watchers, t.persistentWatches[change.path])
	// Recursive watches fire for the path itself and for all its ancestors.
	for p := change.path; len(t.recursiveWatches) > 0; p = parentOf(p) {
		maps.Copy(watchers, t.recursiveWatches[p])
		if p == "/" {
			break
		}
	}

	for c := range watchers {
		c.sendEvent(change.path, change.event, change.acl)
	}
	if change.event == eventDataChanged || change.path == "/" {
		return
	}

	// The children of the parent have changed.
	parent := parentOf(change.path)
	clear(watchers)
	t.takeWatchers(t.childWatches, parent, watchers)
	maps.Copy(watchers, t.persistentWatches[parent])
	var acl []aclEntry // stays empty, allowing everyone, if the parent was deleted too
	if n := t.nodes[parent]; n != nil {
		acl = n.acl
	}
	for c := range watchers {
		c.sendEvent(parent, eventChildrenChanged, acl)
	}
}

// findWatches executes checkWatches and removeWatches. kind is ZooKeeper's WatcherType. watchMu is held.
func (t *tree) findWatches(c *conn, path string, kind int32, remove bool) int32 {
	tables := map[int32][]watchTable{
		1: {t.childWatches},
		2: {t.dataWatches},
		3: {t.childWatches, t.dataWatches, t.persistentWatches, t.recursiveWatches},
		4: {t.persistentWatches},
		5: {t.recursiveWatches},
	}[kind]

	code := codeNoWatcher
	for _, table := range tables {
		if _, ok := table[path][c]; ok {
			code = 0
			if remove {
				t.removeWatch(table, path, c)
			}
		}
	}
	return code
}

// setWatches restores the watches of a client that has reconnected. If a znode has changed since the client's last zxid,
// the client receives the event immediately instead. mu and watchMu are held.
func (t *tree) setWatches(c *conn, d *decoder, withPersistent bool) {
	lastZxidSeen := d.int64()
	forEachPath := func(restore func(path string, n *znode)) {
		paths := decodeList(d, d.string)
		paths = slices.DeleteFunc(paths, func(path string) bool { return !t.isStorablePath(path) })
		for _, path := range paths {
			restore(path, t.nodes[path])
		}
		c.auditRestoredWatches(paths)
	}

	// Watches set by getData, or by exists on a znode that existed.
	forEachPath(func(path string, n *znode) {
		switch {
		case n == nil:
			c.sendEvent(path, eventDeleted, nil /* acl */)
		case n.mzxid > lastZxidSeen:
			c.sendEvent(path, eventDataChanged, n.acl)
		default:
			t.addWatch(t.dataWatches, path, c)
		}
	})

	// Watches set by exists on a znode that did not exist.
	forEachPath(func(path string, n *znode) {
		if n != nil {
			c.sendEvent(path, eventCreated, n.acl)
		} else {
			t.addWatch(t.dataWatches, path, c)
		}
	})

	// Watches set by getChildren.
	forEachPath(func(path string, n *znode) {
		switch {
		case n == nil:
			c.sendEvent(path, eventDeleted, nil /* acl */)
		case n.pzxid > lastZxidSeen:
			c.sendEvent(path, eventChildrenChanged, n.acl)
		default:
			t.addWatch(t.childWatches, path, c)
		}
	})

	if withPersistent {
		forEachPath(func(path string, _ *znode) { t.addWatch(t.persistentWatches, path, c) })
		forEachPath(func(path string, _ *znode) { t.addWatch(t.recursiveWatches, path, c) })
	}
}
