// Package member names the replicas of a shard, as Raft knows them.
//
// Replica numbers are never reused. A node that loses a replica and later hosts the shard again gets a new number, because
// it has forgotten its votes and acknowledgements. Replicas created at bootstrap, and all replicas of the first release,
// have number 0.
//
// This package is not a stable API; see docs/internals/formats.md.
package member

import (
	"strconv"
	"strings"
)

// ID names a replica of a shard.
type ID struct {
	Node   string
	Number uint64 // below 2^32
}

// String returns Raft's id of the replica: the node alone, or with the number as in "n4/57".
func (id ID) String() string {
	if id.Number == 0 {
		return id.Node
	}
	return id.Node + "/" + strconv.FormatUint(id.Number, 10)
}

// Parse is the inverse of String. Node names never contain a slash.
func Parse(s string) ID {
	node, digits, ok := strings.Cut(s, "/")
	if !ok {
		return ID{Node: s}
	}
	number, err := strconv.ParseUint(digits, 10, 32)
	if err != nil {
		return ID{Node: s}
	}
	return ID{Node: node, Number: number}
}

// PackAddress returns the address by which messages between nodes name the receiving replica: the
// shard in the lower 32 bits, and the replica's number above them. No replica responds at the
// address of a deleted replica.
func PackAddress(shard uint32, number uint64) uint64 { return number<<32 | uint64(shard) }

// UnpackAddress returns the shard and the number of an address.
func UnpackAddress(address uint64) (shard uint32, number uint64) {
	return uint32(address), address >> 32
}
