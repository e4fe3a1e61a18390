// Package conflict detects conflicting accesses to keys and key ranges.
//
// Two accesses conflict if they share a key and at least one of them is a write. A Table holds the accesses of many owners
// and reports which owners conflict with a given access. It does not grant locks or block. Package fsm uses it to reject
// writes to the keys of a prepared transaction, and package shard uses it to make later transactions wait.
//
// This package is not a stable API; see docs/internals/formats.md.
package conflict

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/tidwall/btree"
)

// Kind is the kind of resource that an Access reads or writes. Accesses of different kinds never conflict.
type Kind uint8

// Resource kinds.
const (
	Keys   Kind = iota
	Locks       // locks that clients take, by name
	Leases      // leases, by id
	kindCount
)

// Access is a read or write of a key, a key range, a client lock or a lease.
type Access struct {
	Kind    Kind
	Start   []byte // the key, or the first key of the range
	End     []byte // exclusive end of the range, or empty if it is unbounded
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

// Range returns an access to the keys in [start, end). An empty end means that the range is unbounded.
func Range(start, end []byte, write bool) Access {
	return Access{Start: start, End: end, IsRange: true, IsWrite: write}
}

// Everything returns accesses that conflict with every transaction: writes to all keys and to all locks.
func Everything() []Access {
	return []Access{
		{Kind: Keys, IsRange: true, IsWrite: true},
		{Kind: Locks, IsRange: true, IsWrite: true},
	}
}

// endsAfter reports whether key sorts before the end of the range.
func (a *Access) endsAfter(key []byte) bool {
	return len(a.End) == 0 || bytes.Compare(key, a.End) < 0
}

// contains reports whether the range includes the key of a single-key access.
func (a *Access) contains(single *Access) bool {
	key := single.Start
	return single.Kind == a.Kind && bytes.Compare(key, a.Start) >= 0 && a.endsAfter(key)
}

// overlaps reports whether two ranges have a key in common.
func (a *Access) overlaps(other *Access) bool {
	if a.Kind != other.Kind {
		return false
	}
	boundsOverlap := other.endsAfter(a.Start) && a.endsAfter(other.Start)
	return boundsOverlap && !a.isEmptyRange() && !other.isEmptyRange()
}

// writesKeyOf reports whether a writes exactly the key of a single-key access.
func (a *Access) writesKeyOf(single *Access) bool {
	return a.IsWrite && !a.IsRange && a.Kind == single.Kind && bytes.Equal(a.Start, single.Start)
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

// Table holds accesses and their owners. The zero value is an empty table. Concurrent calls to Conflicts are safe, but all
// other use requires external locking.
type Table[T comparable] struct {
	accessesByKey [kindCount]btree.Map[string, []keyAccess[T]] // by key, name or id
	ranges        []rangeAccess[T]
}

// RangeCount returns how many accesses to ranges the table holds. Conflicts compares each of them.
func (t *Table[T]) RangeCount() int { return len(t.ranges) }

// Add adds an owner's accesses, even if they conflict with others in the table. The slices in them must not change.
func (t *Table[T]) Add(owner T, accesses []Access) {
	for i, a := range accesses {
		if a.IsRange {
			t.ranges = append(t.ranges, rangeAccess[T]{owner, a})
			continue
		}
		// A compare-and-swap reads its key and then writes it, and the write conflicts with all that the read does.
		if i+1 < len(accesses) && accesses[i+1].writesKeyOf(&a) {
			continue
		}

		// Most keys have a single access, for which Add and Remove search the tree only once.
		key := string(a.Start)
		added := keyAccess[T]{owner: owner, isWrite: a.IsWrite}
		existing, replaced := t.accessesByKey[a.Kind].Set(key, []keyAccess[T]{added})
		if replaced {
			t.accessesByKey[a.Kind].Set(key, append(existing, added))
		}
	}
}

// Remove removes an owner's accesses, which must be the ones passed to Add.
func (t *Table[T]) Remove(owner T, accesses []Access) {
	hasRanges := false
	for _, a := range accesses {
		if a.IsRange {
			hasRanges = true
			continue
		}
		holders, _ := t.accessesByKey[a.Kind].Delete(string(a.Start))
		holders = slices.DeleteFunc(holders, func(k keyAccess[T]) bool { return k.owner == owner })
		if len(holders) > 0 {
			t.accessesByKey[a.Kind].Set(string(a.Start), holders)
		}
	}

	if hasRanges {
		t.ranges = slices.DeleteFunc(t.ranges, func(r rangeAccess[T]) bool { return r.owner == owner })
	}
}

// Conflicts calls yield for each owner whose accesses conflict with a, possibly more than once per owner. It returns false
// if and only if yield stopped the iteration by returning false.
func (t *Table[T]) Conflicts(a Access, yield func(owner T) bool) bool {
	for i := range t.ranges {
		r := &t.ranges[i]
		if !a.IsWrite && !r.access.IsWrite {
			continue
		}
		var sharesKeys bool
		if a.IsRange {
			sharesKeys = r.access.overlaps(&a)
		} else {
			sharesKeys = r.access.contains(&a)
		}
		if sharesKeys && !yield(r.owner) {
			return false
		}
	}

	yieldOwners := func(holders []keyAccess[T]) bool {
		for _, k := range holders {
			eitherWrites := a.IsWrite || k.isWrite
			if eitherWrites && !yield(k.owner) {
				return false
			}
		}
		return true
	}

	if !a.IsRange {
		holders, _ := t.accessesByKey[a.Kind].Get(string(a.Start))
		return yieldOwners(holders)
	}

	more := true
	t.accessesByKey[a.Kind].Ascend(string(a.Start), func(key string, holders []keyAccess[T]) bool {
		if len(a.End) > 0 && key >= string(a.End) {
			return false
		}
		more = yieldOwners(holders)
		return more
	})
	return more
}
