package watch

import (
	"bytes"
	"slices"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/reserved"
	"github.com/kvd-io/kvd/server/keys"
	"github.com/kvd-io/kvd/store"
)

// watch is one watch of a client, in one shard.
type watch struct {
	id            uint64
	start, end    []byte // [start, end); an empty end is the end of the key space
	afterRevision uint64 // changes above it are sent; it rises while the watch is unsynced; see also startsNow
	seenChange    uint64 // if nonzero, the shard must have a change at this revision
	wantsPuts     bool
	wantsDeletes  bool
	skipsReserved bool
	filter        func(key []byte) bool // may be nil; decides only what is sent, not when the feed wakes
	withPrev      bool                  // send the previous versions, too
	spansShards   bool                  // the range has keys on several shards
	feed          *feed
	// startBounds are the revisions up to which a watch that starts now waits for intents, or 0; see feed.chooseStarts.
	startBounds [2]uint64
	deniedErr   error              // set if the watch lost authorization; guarded by the inbox's mu
	reservation memory.Reservation // released when the watch leaves the inbox; guarded by the inbox's mu
}

// startsNow reports whether the watch starts at the current revision, which prepare has yet to store in afterRevision.
func (w *watch) startsNow() bool { return w.afterRevision == 0 }

// changeKind is what the filters of watches need to know about a change.
type changeKind struct{ deleted, reserved bool }

func kindOf(key []byte, deleted bool) changeKind {
	return changeKind{deleted: deleted, reserved: reserved.Is(key)}
}

// wants reports whether the watch accepts a change of this kind.
func (w *watch) wants(kind changeKind) bool {
	if kind.reserved && w.skipsReserved {
		return false
	}
	if kind.deleted {
		return w.wantsDeletes
	}
	return w.wantsPuts
}

// watchIndex finds the watches for a key. It looks up the key and its prefixes in maps. Only watches of other ranges, which
// are rare, are checked one by one.
type watchIndex struct {
	all           map[*watch]int // position of each watch in its list
	byKey         map[string][]*watch
	byPrefix      map[string][]*watch
	prefixLengths []int // lengths of the prefixes, ascending
	rangeWatches  []*watch
	withPrevCount int // number of watches that want the previous versions
}

func newWatchIndex() *watchIndex {
	return &watchIndex{all: make(map[*watch]int), byKey: make(map[string][]*watch), byPrefix: make(map[string][]*watch)}
}

// add adds a watch, which must not be in the index.
func (x *watchIndex) add(w *watch) {
	if w.withPrev {
		x.withPrevCount++
	}
	switch {
	case keys.IsSingleKey(w.start, w.end):
		x.byKey[string(w.start)] = x.appendTo(x.byKey[string(w.start)], w)
	case keys.IsPrefix(w.start, w.end):
		prefix := string(w.start)
		x.byPrefix[prefix] = x.appendTo(x.byPrefix[prefix], w)
		if i, found := slices.BinarySearch(x.prefixLengths, len(prefix)); !found {
			x.prefixLengths = slices.Insert(x.prefixLengths, i, len(prefix))
		}
	default:
		x.rangeWatches = x.appendTo(x.rangeWatches, w)
	}
}

func (x *watchIndex) appendTo(list []*watch, w *watch) []*watch {
	x.all[w] = len(list)
	return append(list, w)
}

// remove removes a watch, if it is in the index.
func (x *watchIndex) remove(w *watch) {
	if _, ok := x.all[w]; !ok {
		return
	}
	if w.withPrev {
		x.withPrevCount--
	}
	switch {
	case keys.IsSingleKey(w.start, w.end):
		x.removeFrom(x.byKey, w)
	case keys.IsPrefix(w.start, w.end):
		x.removeFrom(x.byPrefix, w) // its length stays in prefixLengths, and costs a lookup
	default:
		x.rangeWatches = x.removeUnordered(x.rangeWatches, w)
	}
}

func (x *watchIndex) removeFrom(m map[string][]*watch, w *watch) {
	if rest := x.removeUnordered(m[string(w.start)], w); len(rest) > 0 {
		m[string(w.start)] = rest
	} else {
		delete(m, string(w.start))
	}
}

// removeUnordered removes a watch from its list. It does not keep the order of the others.
func (x *watchIndex) removeUnordered(list []*watch, w *watch) []*watch {
	i := x.all[w]
	last := len(list) - 1
	list[i] = list[last]
	x.all[list[i]] = i
	list[last] = nil
	delete(x.all, w)
	return list[:last]
}

// wants reports whether a watch wants a change. prev is true if one of these watches wants the previous version, too.
func (x *watchIndex) wants(key []byte, deleted bool) (want, prev bool) {
	var buf [4][]*watch
	for _, list := range x.appendMatchingLists(buf[:0], key) {
		kind := kindOf(key, deleted)
		for _, w := range list {
			if !w.wants(kind) {
				continue
			}
			want = true
			prev = prev || w.withPrev
			// Stop once no other watch can change the result.
			if prev || x.withPrevCount == 0 {
				return want, prev
			}
		}
	}
	return want, prev
}

// appendMatchingLists appends to dst the lists of watches whose range contains key.
func (x *watchIndex) appendMatchingLists(dst [][]*watch, key []byte) [][]*watch {
	add := func(list []*watch) {
		if len(list) > 0 {
			dst = append(dst, list)
		}
	}

	if len(x.byKey) > 0 {
		add(x.byKey[string(key)])
	}
	for _, n := range x.prefixLengths {
		if n > len(key) {
			break
		}
		add(x.byPrefix[string(key[:n])])
	}
	for i, w := range x.rangeWatches {
		if bytes.Compare(key, w.start) < 0 {
			continue
		}
		if len(w.end) == 0 || bytes.Compare(key, w.end) < 0 {
			add(x.rangeWatches[i : i+1])
		}
	}
	return dst
}

// watcherGroup is the set of watches that receive a change. Successive changes often go to the same group, which
// setForChange then reuses.
type watcherGroup struct {
	watchIDs []uint64
	withPrev bool // one of them wants the previous version

	matchingLists     [][]*watch // index lists that match this change
	lastMatchingLists [][]*watch // index lists that matched the previous change
	kind              changeKind
	reusable          bool // the next change has the same group if it has the same lists
}

// setForChange sets the group for a change. After a reset, the index must not change, and changes have to come in the
// order of their revisions.
func (g *watcherGroup) setForChange(x *watchIndex, c *store.Change) {
	g.matchingLists, g.lastMatchingLists = g.lastMatchingLists, g.matchingLists
	g.matchingLists = x.appendMatchingLists(g.matchingLists[:0], c.Key)
	kind := kindOf(c.Key, c.Deleted)
	mayReuse := g.reusable && g.kind == kind
	if mayReuse && slices.EqualFunc(g.matchingLists, g.lastMatchingLists, sameList) {
		return
	}

	g.watchIDs = g.watchIDs[:0]
	g.withPrev = false
	g.kind = kind
	g.reusable = true
	for _, list := range g.matchingLists {
		for _, w := range list {
			if !w.wants(kind) {
				continue
			}
			if w.afterRevision >= c.ModRevision {
				g.reusable = false // this watch may want the next change
				continue
			}
			if w.filter != nil {
				g.reusable = false
				if !w.filter(c.Key) {
					continue
				}
			}
			g.watchIDs = append(g.watchIDs, w.id)
			g.withPrev = g.withPrev || w.withPrev
		}
	}
}

func (g *watcherGroup) reset() { g.reusable = false }

// sameList reports whether two lists of an unchanged index are the same.
func sameList(a, b []*watch) bool { return &a[0] == &b[0] }
