package check

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/kvd-io/kvd/test/harness/history"
)

// Registers checks that the operations on the keys of each tag are linearizable. Each key is a register with
// compare-and-swap on its revision. Revisions must increase within a tag. A range reads all keys of a tag atomically. A
// stale get may return an old value, but only one that was current within the staleness that the get reports.
//
// If the check of a tag takes longer than limit, Registers returns an error. It also checks the order of writes over
// all tags, see WriteOrder.
func Registers(ops []history.Op, limit time.Duration) error {
	byTag := make(map[string][]porcupine.Operation)
	var tags []string // ordered by first appearance
	for _, op := range ops {
		tag := op.Tag()
		if byTag[tag] == nil {
			tags = append(tags, tag)
		}
		end := int64(op.ReturnedAt)
		if op.Outcome == history.Unknown {
			end = math.MaxInt64
		}
		byTag[tag] = append(byTag[tag], porcupine.Operation{
			ClientId: op.ClientID,
			Input:    op,
			Call:     int64(op.CalledAt - op.Staleness),
			Return:   end,
		})
	}

	for _, tag := range tags {
		switch result := porcupine.CheckOperationsTimeout(registersModel, withoutImpliedGets(byTag[tag]), limit); result {
		case porcupine.Ok:
		case porcupine.Illegal:
			return fmt.Errorf("the operations on %s are not linearizable:\n%s", tag, formatOps(byTag[tag]))
		default:
			return fmt.Errorf("the %d operations on %s were not checked within %v", len(byTag[tag]), tag, limit)
		}
	}

	return WriteOrder(ops, ByRevision)
}

// withoutImpliedGets removes each stale get whose interval encloses another get with the same result. The two can be
// linearized next to each other, so the verdict stays the same. All stale gets of a partitioned replica overlap, and the
// checker would try every subset of them.
func withoutImpliedGets(ops []porcupine.Operation) []porcupine.Operation {
	return slices.DeleteFunc(slices.Clone(ops), func(outer porcupine.Operation) bool {
		a := outer.Input.(history.Op)
		return a.Kind == history.Get && a.Stale && slices.ContainsFunc(ops, func(inner porcupine.Operation) bool {
			b := inner.Input.(history.Op)
			sameResult := b.Kind == history.Get && a.Key == b.Key && a.Found == b.Found && a.Value == b.Value && a.Revision == b.Revision
			return sameResult && outer.Call <= inner.Call && inner.Return < outer.Return
		})
	})
}

// maxListedOps is how many operations an error lists.
const maxListedOps = 100

func formatOps(ops []porcupine.Operation) string {
	var b strings.Builder
	for i, op := range ops {
		if i == maxListedOps {
			fmt.Fprintf(&b, "  and %d more\n", len(ops)-i)
			break
		}
		fmt.Fprintln(&b, " ", op.Input)
	}
	return b.String()
}

// registers is the state of all keys with a tag, for the model. It is immutable: each step returns a new one.
type registers struct {
	maxRevision uint64     // highest known revision of a write
	keys        []register // sorted by key, without keys that were never written
}

// register is the state of one key. The revision of a write with an unknown outcome is unknown until a client reads
// it.
type register struct {
	key         string
	found       bool
	value       string
	revision    uint64 // 0: unknown, or the key does not exist
	maxRevision uint64 // highest known revision; later writes must have higher ones
}

var registersModel = porcupine.Model{
	Init: func() any { return registers{} },
	Step: func(state, input, _ any) (bool, any) {
		s, op := state.(registers), input.(history.Op)
		if op.Kind == history.Range {
			return s.readAll(op.Pairs)
		}
		return s.applyOp(op)
	},
	Equal: func(a, b any) bool {
		x, y := a.(registers), b.(registers)
		return x.maxRevision == y.maxRevision && slices.Equal(x.keys, y.keys)
	},
}

func (s registers) find(key string) (int, bool) {
	return slices.BinarySearchFunc(s.keys, key, func(r register, key string) int { return strings.Compare(r.key, key) })
}

// withRegister returns the state with a changed register.
func (s registers) withRegister(r register) registers {
	i, ok := s.find(r.key)
	if ok && s.keys[i] == r {
		return s
	}
	keys := slices.Clone(s.keys)
	if ok {
		keys[i] = r
	} else {
		keys = slices.Insert(keys, i, r)
	}
	return registers{maxRevision: s.maxRevision, keys: keys}
}

// applyOp executes an operation on one key. It reports whether the result of the operation is possible in this state.
func (s registers) applyOp(op history.Op) (bool, registers) {
	r := register{key: op.Key}
	if i, ok := s.find(op.Key); ok {
		r = s.keys[i]
	}

	before := r
	ok, r := r.applyOp(op)
	if !ok {
		return false, s
	}
	if op.Outcome == history.Unknown && r != before {
		r.maxRevision = max(r.maxRevision, s.maxRevision) // its revision is unknown, but higher than all before
	}
	if isKnownWrite(op) && op.Revision <= s.maxRevision {
		return false, s
	}

	s = s.withRegister(r)
	if isKnownWrite(op) {
		s.maxRevision = op.Revision
	}
	return true, s
}

// readAll executes a range over all keys of the tag. It reports whether the result is possible in this state.
func (s registers) readAll(pairs []history.Pair) (bool, registers) {
	live := 0
	for _, r := range s.keys {
		if r.found {
			live++
		}
	}
	if live != len(pairs) {
		return false, s
	}

	for _, p := range pairs {
		i, ok := s.find(p.Key)
		if !ok {
			return false, s
		}
		r := s.keys[i]
		if !r.found || r.value != p.Value || !r.setRevision(p.Revision) {
			return false, s
		}
		s = s.withRegister(r)
	}
	return true, s
}

func (s register) applyOp(op history.Op) (bool, register) {
	// holds is whether the condition of a write is met. A client can only name a revision that an earlier operation
	// returned, so the state has that revision.
	holds := !op.Conditional || (op.IfRevision == 0 && !s.found) || (op.IfRevision != 0 && s.revision == op.IfRevision)
	switch {
	case op.Kind == history.Get:
		if op.Found != s.found || !s.found {
			return op.Found == s.found, s
		}
		return op.Value == s.value && s.setRevision(op.Revision), s

	case op.Outcome == history.Rejected:
		if holds || (op.Revision != 0) != s.found {
			return false, s
		}
		return !s.found || s.setRevision(op.Revision), s

	case op.Outcome == history.Unknown:
		if holds {
			s = s.written(op)
		}
		return true, s

	case op.Kind == history.Delete && !op.Found:
		return !s.found, s

	case !holds, op.Kind == history.Delete && !s.found, op.Revision <= s.maxRevision:
		return false, s

	default:
		s = s.written(op)
		s.maxRevision = op.Revision
		if s.found {
			s.revision = op.Revision
		}
		return true, s
	}
}

// written returns the state after a write, with an unknown revision.
func (s register) written(op history.Op) register {
	s.found = op.Kind == history.Put
	s.value = ""
	s.revision = 0
	if s.found {
		s.value = op.Value
	}
	return s
}

// setRevision sets the revision of the current version, if it was unknown. It reports whether that revision is
// possible.
func (s *register) setRevision(revision uint64) bool {
	if s.revision != 0 {
		return revision == s.revision
	}
	if revision <= s.maxRevision {
		return false
	}
	s.revision, s.maxRevision = revision, revision
	return true
}
