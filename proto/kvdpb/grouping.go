package kvdpb

import (
	"bytes"
	"slices"

	"github.com/kvd-io/kvd/proto/queue"
)

// After returns the first possible key after the group of a key. A key that belongs to no group is a group of its own, as is
// every key if x is nil.
//
// The group of a key ends no later than any group that contains the key. A shard can therefore skip to the end of the group of its
// own first key, although another shard may have an earlier one.
func (x *Grouping) After(key []byte) []byte {
	switch rule := x.GetRule().(type) {
	case *Grouping_DirectoriesAfter:
		start := min(int(rule.DirectoriesAfter), len(key))
		if n := bytes.IndexByte(key[start:], '/'); n >= 0 {
			return slices.Concat(key[:start+n], []byte{'/' + 1})
		}
	case *Grouping_QueueParts:
		if prefix, part, _, ok := queue.Split(string(key)); ok {
			return []byte(prefix.AfterOwnKeys(part))
		}
	}
	return slices.Concat(key, []byte{0})
}
