package store

import (
	"bytes"
	"encoding/binary"
)

// keyTree is a B-tree of entries in the order of their keys. Entries are never removed.
//
// Finding the position of a new key takes a dozen comparisons, and reading a key costs two cache misses. A node therefore
// stores eight bytes of each key, its head, alongside the entry pointers.
//
// The first bytes of keys are often the same, so the heads begin after them. A node skips the prefix that all its possible
// keys share: the common prefix of the two keys between which it lies in its parents. (Graefe, "Modern B-Tree Techniques",
// 2011, calls these prefix truncation and poor man's normalized keys.)
//
// For example, all keys of a node between "users/1000" and "users/1999" begin with "users/1". If the node skips these seven
// bytes, the head of "users/1234/email" is "234/emai". A search compares heads as integers, and reads a key only on a tie.
type keyTree struct{ root *keyNode }

// maxNodeEntries is the maximum number of entries in a node.
const maxNodeEntries = 64

type keyNode struct {
	len          int
	skippedBytes int                    // length of the prefix that all possible keys of the node share
	heads        [maxNodeEntries]uint64 // eight bytes of each key, after skippedBytes; see keyHead
	entries      [maxNodeEntries]*keyEntry
	children     *[maxNodeEntries + 1]*keyNode // nil for a leaf
}

// fences are the ancestors' entries that bound a node's keys. A nil fence means that the node is unbounded on that side.
type fences struct{ low, high *keyEntry }

// keyHead returns the eight bytes of a key that follow the first skip bytes, padded with zeros. If two heads differ, their
// keys have the same order.
func keyHead(key []byte, skip int) uint64 {
	key = key[skip:]
	if len(key) >= 8 {
		return binary.BigEndian.Uint64(key)
	}
	var b [8]byte
	copy(b[:], key)
	return binary.BigEndian.Uint64(b[:])
}

// commonPrefixLength returns the length of the prefix that all keys between the fences share.
func (f fences) commonPrefixLength() int {
	if f.low == nil || f.high == nil {
		return 0
	}
	n := min(len(f.low.key), len(f.high.key))
	for i := range n {
		if f.low.key[i] != f.high.key[i] {
			return i
		}
	}
	return n
}

// search returns the position of the first entry that is not less than key.
func (n *keyNode) search(key []byte) int {
	h := keyHead(key, n.skippedBytes)
	first, last := 0, n.len
	for first < last {
		mid := int(uint(first+last) / 2)
		less := n.heads[mid] < h
		if n.heads[mid] == h {
			less = bytes.Compare(n.entries[mid].key[n.skippedBytes:], key[n.skippedBytes:]) < 0
		}
		if less {
			first = mid + 1
		} else {
			last = mid
		}
	}
	return first
}

// insert adds an entry whose key is not in the tree.
func (t *keyTree) insert(e *keyEntry) {
	if t.root == nil {
		t.root = &keyNode{}
	}
	if t.root.len == maxNodeEntries {
		t.root = &keyNode{children: &[maxNodeEntries + 1]*keyNode{t.root}}
		t.root.splitChild(0, fences{})
	}

	// Split full nodes on the way down, so that the leaf and its parent always have space.
	n := t.root
	within := fences{}
	pos := n.search(e.key)
	for n.children != nil {
		if n.children[pos].len == maxNodeEntries {
			n.splitChild(pos, within)
			if bytes.Compare(n.entries[pos].key, e.key) < 0 {
				pos++
			}
		}
		within = n.childFences(pos, within)
		n = n.children[pos]
		pos = n.search(e.key)
	}
	n.insertAt(pos, e)
}

// childFences returns the fences of a child. within are the fences of the node itself.
func (n *keyNode) childFences(child int, within fences) fences {
	if child > 0 {
		within.low = n.entries[child-1]
	}
	if child < n.len {
		within.high = n.entries[child]
	}
	return within
}

// insertAt inserts an entry at a position. The node must have space.
func (n *keyNode) insertAt(pos int, e *keyEntry) {
	copy(n.heads[pos+1:n.len+1], n.heads[pos:n.len])
	copy(n.entries[pos+1:n.len+1], n.entries[pos:n.len])
	n.heads[pos] = keyHead(e.key, n.skippedBytes)
	n.entries[pos] = e
	n.len++
}

// splitChild splits a full child in two, and moves its middle entry into the node, which must have space for it. within
// are the fences of the node.
func (n *keyNode) splitChild(child int, within fences) {
	const middle = maxNodeEntries / 2
	left := n.children[child]
	right := &keyNode{len: maxNodeEntries - middle - 1, skippedBytes: left.skippedBytes}
	copy(right.heads[:], left.heads[middle+1:])
	copy(right.entries[:], left.entries[middle+1:])
	if left.children != nil {
		right.children = new([maxNodeEntries + 1]*keyNode)
		copy(right.children[:], left.children[middle+1:])
		clear(left.children[middle+1:])
	}
	e := left.entries[middle]
	left.len = middle
	clear(left.entries[middle:])

	copy(n.children[child+2:n.len+2], n.children[child+1:n.len+1])
	n.children[child+1] = right
	n.insertAt(child, e)
	left.skipLongerPrefix(n.childFences(child, within).commonPrefixLength())
	right.skipLongerPrefix(n.childFences(child+1, within).commonPrefixLength())
}

// skipLongerPrefix recomputes a node's heads for a longer shared prefix, if that gains at least four bytes.
func (n *keyNode) skipLongerPrefix(skip int) {
	if skip < n.skippedBytes+4 {
		return
	}
	n.skippedBytes = skip
	for i, e := range n.entries[:n.len] {
		n.heads[i] = keyHead(e.key, skip)
	}
}

// ascend calls fn for the entries from a key on, in order, until fn returns false.
func (t *keyTree) ascend(from []byte, fn func(*keyEntry) bool) {
	if t.root != nil {
		t.root.ascend(from, true /* seek */, fn)
	}
}

// ascend is keyTree.ascend for a node and its children. If seek is false, it begins at the first entry.
func (n *keyNode) ascend(from []byte, seek bool, fn func(*keyEntry) bool) bool {
	pos := 0
	if seek {
		pos = n.search(from)
	}

	for ; pos <= n.len; pos++ {
		if n.children != nil && !n.children[pos].ascend(from, seek, fn) {
			return false
		}
		seek = false // all following subtrees are after from
		if pos < n.len && !fn(n.entries[pos]) {
			return false
		}
	}
	return true
}

// descend calls fn for the entries from a key down, in reverse order, until fn returns false. If from is nil, it begins at
// the last key.
func (t *keyTree) descend(from []byte, fn func(*keyEntry) bool) {
	if t.root != nil {
		t.root.descend(from, from != nil, fn)
	}
}

func (n *keyNode) descend(from []byte, seek bool, fn func(*keyEntry) bool) bool {
	pos := n.len
	if seek {
		pos = n.search(from)
		if pos < n.len && bytes.Equal(n.entries[pos].key, from) {
			if !fn(n.entries[pos]) {
				return false
			}
			seek = false // the rest is before from
		}
	}

	for ; pos >= 0; pos-- {
		if n.children != nil && !n.children[pos].descend(from, seek, fn) {
			return false
		}
		seek = false
		if pos > 0 && !fn(n.entries[pos-1]) {
			return false
		}
	}
	return true
}
