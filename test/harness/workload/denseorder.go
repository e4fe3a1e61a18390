package workload

import (
	"cmp"
	"slices"
	"sort"
)

// This file checks that the history of a Dense is strictly serializable. Revisions order the operations on each key. Along these
// dependencies, the checker narrows the interval in which each operation can have taken effect. No interval may become empty.

// readRevision returns the revision whose keys an operation has read.
func (o *denseOp) readRevision() uint64 {
	if len(o.writes) > 0 {
		return o.revision - 1
	}
	return o.revision
}

func (o *denseOp) accessedKeys() (keys []string) {
	for _, read := range o.reads {
		keys = append(keys, read.keys...)
	}
	for _, w := range o.writes {
		keys = append(keys, w.key)
	}
	return keys
}

func (c *denseChecker) checkOrder() {
	var ordered, withoutRevision []*denseOp
	for _, o := range c.ops {
		o.earliest, o.latest = o.start, o.end
		switch {
		case o.stale:
			c.checkStaleness(o)
		case o.revision == 0:
			withoutRevision = append(withoutRevision, o)
		case !c.readsMatch(o, o.readRevision()):
			c.failf("%v does not match the keys at its revision", o)
		case o.snapshot:
			c.checkSnapshot(o)
		default:
			ordered = append(ordered, o)
		}
	}

	// At one revision, the writes precede the reads.
	slices.SortStableFunc(ordered, func(a, b *denseOp) int {
		return cmp.Or(cmp.Compare(a.revision, b.revision), cmp.Compare(len(b.writes), len(a.writes)))
	})
	c.checkTokens(ordered)
	c.narrowIntervals(ordered)

	for _, o := range withoutRevision {
		if !c.wasCurrent(o) {
			c.failf("%v returned keys that were never current during its call", o)
		}
	}
}

func (c *denseChecker) checkTokens(ordered []*denseOp) {
	var highest uint64
	for _, o := range ordered {
		if o.token != 0 && o.token < highest {
			c.failf("%v has the fencing token %d after %d", o, o.token, highest)
		}
		highest = max(highest, o.token)
	}
}

// successors returns the edges of the dependency graph. An operation follows the writers of the versions that it has read or
// replaced, and precedes the writers of the next ones.
func (c *denseChecker) successors(ordered []*denseOp) map[*denseOp][]*denseOp {
	next := make(map[*denseOp][]*denseOp)
	for _, o := range ordered {
		for _, key := range o.accessedKeys() {
			versions, i := c.byKey[key], c.indexAt(key, o.readRevision())
			if i >= 0 {
				next[versions[i].writer] = append(next[versions[i].writer], o)
			}
			if i+1 == len(versions) || versions[i+1].writer == o {
				continue
			}

			later := versions[i+1].writer
			if len(o.writes) > 0 && later.revision == o.revision {
				c.failf("%v and %v conflict at one revision", o, later)
			}
			next[o] = append(next[o], later)
		}
	}
	return next
}

func (c *denseChecker) narrowIntervals(ordered []*denseOp) {
	next := c.successors(ordered)
	for _, o := range ordered {
		if o.earliest > o.end {
			c.failf("%v must follow %v, which began after it had returned", o, o.follows)
		}
		for _, later := range next[o] {
			if o.earliest > later.earliest {
				later.earliest, later.follows = o.earliest, cmp.Or(o.follows, o)
			}
		}
	}

	for _, o := range slices.Backward(ordered) {
		for _, later := range next[o] {
			o.latest = min(o.latest, later.latest)
		}
	}
}

// wasCurrent reports whether a read matches some revision whose versions were all current at one point of its call.
func (c *denseChecker) wasCurrent(o *denseOp) bool {
	keys := o.accessedKeys()
	candidates := []uint64{c.firstRevision}
	for _, key := range keys {
		versions := c.byKey[key]
		first := sort.Search(len(versions), func(i int) bool { return versions[i].writer.latest >= o.start })
		for i := max(first-1, 0); i < len(versions) && versions[i].writer.earliest <= o.end; i++ {
			candidates = append(candidates, versions[i].KV.ModRevision)
		}
	}

	return slices.ContainsFunc(candidates, func(revision uint64) bool {
		earliest, latest := o.start, o.end
		for _, key := range keys {
			versions, i := c.byKey[key], c.indexAt(key, revision)
			if i >= 0 {
				earliest = max(earliest, versions[i].writer.earliest)
			}
			if i+1 < len(versions) {
				latest = min(latest, versions[i+1].writer.latest)
			}
		}
		return earliest <= latest && c.readsMatch(o, revision)
	})
}
