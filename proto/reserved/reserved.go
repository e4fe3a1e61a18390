// Package reserved defines the key prefixes under which kvd stores its own data, and the one rule that keeps this data out of
// applications' ranges: a range excludes reserved keys unless it lies inside one reserved prefix.
//
//	reserved prefix                   example                 holds
//	queue/, a {tag}, and the next /   queue/{mail}/           a queue
//	once/{NAME}/, barrier/{NAME}/     once/{migration}/       a one-time job, a double barrier
//	{consul/, {etcd/, {zookeeper/                             the data of the other APIs
//	kvd/mirror, only this key                                 the position of a mirror
//
// Log entries refer to these prefixes, so replicas must agree on them, and they must never change.
//
// This package is not a stable API; see docs/internals/formats.md.
package reserved

import (
	"bytes"
	"strings"

	"github.com/kvd-io/kvd/proto/slot"
)

// Area is the interval [Start, End), which may contain reserved keys.
type Area struct {
	Start, End []byte

	// tagEnd is the text that follows the tag in a reserved prefix, after which the prefix runs through the next '/'. If it is
	// empty, the whole area is reserved.
	tagEnd string
}

func prefixArea(prefix, tagEnd string) Area {
	return Area{Start: []byte(prefix), End: slot.EndOfPrefix([]byte(prefix)), tagEnd: tagEnd}
}

// Areas contain all reserved keys. They are disjoint and sorted, and must not be modified.
var Areas = []Area{
	prefixArea("barrier/{", "}/"),
	{Start: []byte("kvd/mirror"), End: []byte("kvd/mirror\x00")},
	prefixArea("once/{", "}/"),
	prefixArea("queue/", "}"),
	prefixArea("{consul/", ""),
	prefixArea("{etcd/", ""),
	prefixArea("{zookeeper/", ""),
}

// Around returns the interval [start, end) of the shortest reserved prefix of a key. All keys in it are reserved. ok is false if
// the key is not reserved. start may point into key.
func Around(key []byte) (start, end []byte, ok bool) {
	a, n := find(key)
	switch {
	case n == 0:
		return nil, nil, false
	case a.tagEnd == "":
		return a.Start, a.End, true
	}
	return key[:n], slot.EndOfPrefix(key[:n]), true
}

// Is reports whether a key is reserved.
func Is(key []byte) bool {
	_, n := find(key)
	return n > 0
}

// IsTagPrefix reports whether a prefix ends with the tag of a reserved prefix, as queue/{shop} does. A permission or a quota on it
// is aimed at the reserved keys with that tag, all of which a range would exclude.
func IsTagPrefix(prefix string) bool {
	return strings.HasSuffix(prefix, "}") && !Is([]byte(prefix)) && Is([]byte(prefix+"/"))
}

// find returns the area of a key and the length of its shortest reserved prefix, which is 0 if it has none.
func find(key []byte) (*Area, int) {
	for i := range Areas {
		a := &Areas[i]
		if bytes.HasPrefix(key, a.Start) && bytes.Compare(key, a.End) < 0 {
			return a, a.prefixLength(key)
		}
	}
	return nil, 0
}

// prefixLength is find for a key in the area.
func (a *Area) prefixLength(key []byte) int {
	if a.tagEnd == "" {
		return len(a.Start)
	}

	// A reserved prefix ends at the first '/' after the first '{' and the next tagEnd.
	n := 0
	for _, mark := range [...]string{"{", a.tagEnd, "/"} {
		i := bytes.Index(key[n:], []byte(mark))
		if i < 0 {
			return 0
		}
		n += i + 1
	}
	return n
}

// Hidden reports whether the rule applies to the range [start, end): it may contain reserved keys, and does not lie inside one
// reserved prefix. An empty end is the end of the key space.
func Hidden(start, end []byte) bool {
	if prefix, _, ok := Around(start); ok && len(end) > 0 && bytes.Compare(end, slot.EndOfPrefix(prefix)) <= 0 {
		return false
	}
	_, _, overlaps := FirstArea(start, end)
	return overlaps
}

// FirstArea returns the first part of the range [start, end) that lies in one of the Areas. An empty end is the end of the key
// space.
func FirstArea(start, end []byte) (from, to []byte, ok bool) {
	for i := range Areas {
		from, to = Areas[i].Start, Areas[i].End
		if bytes.Compare(start, from) > 0 {
			from = start
		}
		if len(end) > 0 && bytes.Compare(end, to) < 0 {
			to = end
		}
		if bytes.Compare(from, to) < 0 {
			return from, to, true
		}
	}
	return nil, nil, false
}
