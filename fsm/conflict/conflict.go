// Package conflict reports which accesses to keys, and to ranges of keys, exclude each
// other.
//
// Two accesses conflict if they have a key in common and at least one of them writes.
// A Table holds the accesses of many owners and reports the owners that conflict with
// another access. The table neither grants nor waits. Package fsm uses it to reject a
// write to the keys of a prepared transaction, package shard to make later transactions
// wait.
//
// This package is not a stable API; see docs/internals/formats.md.
package conflict

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/tidwall/btree"
)

// Kind is the kind of thing that an Access reads or writes. Accesses of different kinds never
// conflict.
type Kind uint8

// Kinds of things.
const (
	Keys   Kind = iota
	Locks       // locks that clients take, by name
	Leases      // leases, by id
	kindCount
)

// Access is the reading or writing of one key, one range of keys, one client's lock or
// one lease.
type Access struct {
	Kind    Kind
	Start   []byte // the key, or the first key of the range
	End     []byte // the first key after the range; empty: the end of the key space
	IsRange bool
	IsWrite bool
}

// Key returns the access to a key.
func Key(key []byte, write bool) Access { return Access{Start: key, IsWrite: write} }

// Lock returns the access to a lock that clients take.
func Lock(name []byte, write bool) Access { return Access{Kind: Locks, Start: name, IsWrite: write} }

// Lease returns the access to a lease.
func Lease(id uint64, write bool) Access {
	return Access{Kind: Leases, Start: binary.BigEndian.AppendUint64(nil, id), IsWrite: write}
}

// Range returns the access to the keys from start on and before end. An empty end is the
// end of the key space.
func Range(start, end []byte, write bool) Access {
	return Access{Start: start, End: end, IsRange: true, IsWrite: write}
}

// Everything returns accesses that conflict with every transaction: writes to all keys and to all locks.
func Everything() []Access {
	return []Access{Range(nil, nil, true), {Kind: Locks, IsRange: true, IsWrite: true}}
}

// contains reports whether the range a contains the key of the access single.
func (a *Access) contains(single *Access) bool {
	key := single.Start
	return single.Kind == a.Kind && bytes.Compare(key, a.Start) >= 0 && (len(a.End) == 0 || bytes.Compare(key, a.End) < 0)
}

// overlaps reports whether two ranges have a key in common.
func (a *Access) overlaps(other *Access) bool {
	return a.Kind == other.Kind && (len(other.End) == 0 || bytes.Compare(a.Start, other.End) < 0) &&
		(len(a.End) == 0 || bytes.Compare(other.Start, a.End) < 0) && !a.isEmptyRange() && !other.isEmptyRange()
}

func (a *Access) isEmptyRange() bool { return len(a.End) > 0 && bytes.Compare(a.Start, a.End) >= 0 }

// keyAccess is an access to a single key, lock or lease, and its owner.
type keyAccess[T comparable] struct {
	owner   T
	isWrite bool
}

// rangeAccess is an access to a range of keys, and its owner.
type rangeAccess[T comparable] struct {
	owner  T
	access Access
}

// Table holds accesses and their owners. The zero value is empty. Calls of Conflicts may
// run concurrently with each other; all else needs the caller's lock.
type Table[T comparable] struct {
	accessesByKey [kindCount]btree.Map[string, []keyAccess[T]] // by key, name or id
	ranges        []rangeAccess[T]
}

// RangeCount returns how many accesses to ranges the table holds. Conflicts compares each of them.
func (t *Table[T]) RangeCount() int { return len(t.ranges) }

// Add adds an owner's accesses, even if they conflict with others in the table. The slices in them must not change.
func (t *Table[T]) Add(owner T, accesses []Access) {
	for _, a := range accesses {
		if a.IsRange {
			t.ranges = append(t.ranges, rangeAccess[T]{owner, a})
			continue
		}
		// Most keys have a single access, for which Add and Remove search the tree only once.
		key, added := string(a.Start), keyAccess[T]{owner, a.IsWrite}
		if same, ok := t.accessesByKey[a.Kind].Set(key, []keyAccess[T]{added}); ok {
			t.accessesByKey[a.Kind].Set(key, append(same, added))
		}
	}
}

// Remove removes what Add has added for an owner. The accesses must be the same.
func (t *Table[T]) Remove(owner T, accesses []Access) {
	hasRanges := false
	for _, a := range accesses {
		hasRanges = hasRanges || a.IsRange
		if a.IsRange {
			continue
		}
		same, _ := t.accessesByKey[a.Kind].Delete(string(a.Start))
		same = slices.DeleteFunc(same, func(k keyAccess[T]) bool { return k.owner == owner })
		if len(same) > 0 {
			t.accessesByKey[a.Kind].Set(string(a.Start), same)
		}
	}
	if hasRanges {
		t.ranges = slices.DeleteFunc(t.ranges, func(r rangeAccess[T]) bool { return r.owner == owner })
	}
}

// Conflicts calls yield for the owners whose accesses conflict with a, until yield returns
// false. It returns false in that case alone. yield may be called more than once for an
// owner.
func (t *Table[T]) Conflicts(a Access, yield func(owner T) bool) bool {
	for i := range t.ranges {
		r := &t.ranges[i]
		if !a.IsWrite && !r.access.IsWrite {
			continue
		}
		sharesKeys := (a.IsRange && r.access.overlaps(&a)) || (!a.IsRange && r.access.contains(&a))
		if sharesKeys && !yield(r.owner) {
			return false
		}
	}

	yieldOwners := func(same []keyAccess[T]) bool {
		for _, k := range same {
			if (a.IsWrite || k.isWrite) && !yield(k.owner) {
				return false
			}
		}
		return true
	}

	if !a.IsRange {
		same, _ := t.accessesByKey[a.Kind].Get(string(a.Start))
		return yieldOwners(same)
	}

	more := true
	t.accessesByKey[a.Kind].Ascend(string(a.Start), func(key string, same []keyAccess[T]) bool {
		if len(a.End) > 0 && key >= string(a.End) {
			return false
		}
		more = yieldOwners(same)
		return more
	})
	return more
}
