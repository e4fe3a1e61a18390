package check

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/test/harness/history"
)

// Position returns the position of a write among all writes, by its key and revision. ok is false if there is no such
// write.
type Position func(key string, revision uint64) (position uint64, ok bool)

// ByRevision is a Position that orders writes by their revisions.
func ByRevision(_ string, revision uint64) (uint64, bool) { return revision, true }

// WriteOrder checks that each write comes after all writes that its client knew of when the write began. These are the
// client's own writes, and those that it had read. A client must make one call at a time.
func WriteOrder(ops []history.Op, place Position) error {
	ops = slices.Clone(ops)
	slices.SortStableFunc(ops, func(a, b history.Op) int { return cmp.Compare(a.CalledAt, b.CalledAt) })

	type known struct {
		position uint64
		source   history.Op // the operation by which the client learned of the write
	}
	latest := make(map[int]known)
	for _, op := range ops {
		last, knows := latest[op.ClientID]
		position, ok := place(op.Key, op.Revision)
		if ok && isKnownWrite(op) && knows && position <= last.position {
			return fmt.Errorf("a write does not come after another one that its client knew of:\n  %v\n  %v", last.source, op)
		}

		for _, kv := range learnedWrites(op) {
			if position, ok := place(kv.Key, kv.Revision); ok && (!knows || position > last.position) {
				last, knows = known{position, op}, true
				latest[op.ClientID] = last
			}
		}
	}
	return nil
}

// isKnownWrite reports whether an operation certainly wrote the key, at op.Revision.
func isKnownWrite(op history.Op) bool {
	return op.Outcome == history.Done && (op.Kind == history.Put || (op.Kind == history.Delete && op.Found))
}

// learnedWrites returns the writes that a client learns of from the result of an operation.
func learnedWrites(op history.Op) []history.Pair {
	switch {
	case op.Kind == history.Range:
		return op.Pairs
	case isKnownWrite(op), op.Kind == history.Get && op.Found, op.Outcome == history.Rejected && op.Revision != 0:
		return []history.Pair{{Key: op.Key, Revision: op.Revision}}
	}
	return nil
}
