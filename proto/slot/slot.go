package slot

import (
	"bytes"
	"cmp"
	"errors"
	"iter"
	"strconv"

	"github.com/cespare/xxhash/v2"
)

// Count is the number of slots.
const Count = 16384

// ErrWrongShard means that a shard does not own a slot, or no longer does. Nothing was done.
var ErrWrongShard = errors.New("the slot belongs to another shard")

// Of returns the slot of key: the xxHash64 (seed 0) of its [Tag], modulo Count.
func Of(key []byte) uint16 {
	return uint16(xxhash.Sum64(Tag(key)) % Count)
}

// CompareKeys orders keys by their slots, and then by their bytes. That is how a shard lists the keys of a lease.
func CompareKeys(a, b string) int {
	return cmp.Or(cmp.Compare(Of([]byte(a)), Of([]byte(b))), cmp.Compare(a, b))
}

// CountByShard returns how many slots each shard owns. owners lists the owner of every slot, or is empty.
func CountByShard(owners []uint32) map[uint32]int {
	// Most shards have small ids. Counting those in an array takes at most a fifth of the time that a map takes.
	var small [1024]int
	counts := make(map[uint32]int)
	for _, id := range owners {
		if id < uint32(len(small)) {
			small[id]++
		} else {
			counts[id]++
		}
	}

	for id, n := range small {
		if n > 0 {
			counts[uint32(id)] = n
		}
	}
	return counts
}

// LeaseSlotShift is the position of the slot in the id of a lease. The bits below it hold a number that is unique in the
// slot's shard.
const LeaseSlotShift = 50

// OfLease returns the owner slot of a lease. The shard that owns this slot stores the lease.
func OfLease(lease uint64) uint16 { return uint16(lease>>LeaseSlotShift) % Count }

// Tag returns the part of key that is hashed: the text between the first '{' and the next '}'.
// If there is none, it returns the whole key. So keys with the same tag are on the same shard.
func Tag(key []byte) []byte {
	open := bytes.IndexByte(key, '{')
	if open < 0 {
		return key
	}
	size := bytes.IndexByte(key[open+1:], '}')
	if size <= 0 {
		return key
	}
	return key[open+1 : open+1+size]
}

// OfPrefix returns the slot shared by all keys with a prefix. ok is false unless prefix contains a complete tag.
func OfPrefix(prefix []byte) (s uint16, ok bool) {
	tag := Tag(prefix)
	if len(tag) == len(prefix) {
		return 0, false
	}
	return uint16(xxhash.Sum64(tag) % Count), true
}

// EndOfPrefix returns the smallest key that is greater than all keys with a prefix, or nil if there is none.
func EndOfPrefix(prefix []byte) []byte {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] < 0xff {
			end := bytes.Clone(prefix[:i+1])
			end[i]++
			return end
		}
	}
	return nil
}

// OfRange returns the slot shared by all keys in [start, end). ok is false unless their common prefix contains a complete
// tag. An empty end means the end of the key space. An empty range has the slot of start.
func OfRange(start, end []byte) (s uint16, ok bool) {
	switch {
	case len(end) == 0:
		return 0, false
	case bytes.Compare(start, end) >= 0:
		return Of(start), true
	}

	// Find the length of the common prefix.
	n := 0
	for n < min(len(start), len(end)) && start[n] == end[n] {
		n++
	}
	// In a prefix range such as ["a}", "a~"), all keys also share the byte that differs.
	differsInLastByte := n < len(start) && n == len(end)-1
	if differsInLastByte && start[n]+1 == end[n] {
		n++
	}
	return OfPrefix(start[:n])
}

// OfKeyOrRange is like OfRange, but also returns the slot if the range has only one key, without a tag.
func OfKeyOrRange(start, end []byte) (s uint16, ok bool) {
	n := len(start)
	isSingleKey := len(end) == n+1 && end[n] == 0 && bytes.HasPrefix(end, start)
	if n > 0 && isSingleKey {
		return Of(start), true
	}
	return OfRange(start, end)
}

// KeyIn returns an arbitrary key of a slot. It consists of digits, so it also serves as a tag.
func KeyIn(s uint16) []byte {
	for i := 0; ; i++ {
		if key := strconv.AppendInt(nil, int64(i), 10); Of(key) == s {
			return key
		}
	}
}

// OfRanges returns the slot of a transaction that has only ranges: the slot of the first single-slot range, or else slot
// 0. The transaction is sent to that slot's shard, which remembers its outcome. A retry goes to the shard that has the
// slot by then.
func OfRanges(ranges iter.Seq2[[]byte, []byte]) uint16 {
	for start, end := range ranges {
		if s, ok := OfRange(start, end); ok {
			return s
		}
	}
	return 0
}
