package archive

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/proto/slot"
)

// shardHasher computes a hash for each shard over its keys in byte order. Nodes compute the same hashes of their replicas
// (client.Admin.ShardDigests).
type shardHasher struct {
	owners []uint32 // shard of each slot
	shards map[uint32]*shardHash
	buf    []byte
}

type shardHash struct {
	keyCount uint64
	xxhash.Digest
}

func newShardHasher(owners []uint32) *shardHasher {
	h := &shardHasher{owners: owners, shards: make(map[uint32]*shardHash)}
	for _, id := range owners {
		if h.shards[id] == nil {
			h.shards[id] = new(shardHash)
			h.shards[id].Reset()
		}
	}
	return h
}

// add hashes the next key. Keys must be added in byte order.
func (h *shardHasher) add(l *line.KeyVersion) {
	shardID := h.owners[slot.Of([]byte(l.Key))]
	s := h.shards[shardID]

	// The encoding must match what nodes hash: a fixed-size header, then the key and the value.
	h.buf = h.buf[:0]
	header := [...]uint64{uint64(len(l.Key)), uint64(len(l.Value)), l.CreateRevision, l.ModRevision, l.Version, l.Lease}
	for _, n := range header {
		h.buf = binary.LittleEndian.AppendUint64(h.buf, n)
	}
	_, _ = s.Write(h.buf) // a hash never fails
	_, _ = s.WriteString(l.Key)
	_, _ = s.Write(l.Value)
	s.keyCount++
}

// shardHashes returns the hashes, sorted by shard.
func (h *shardHasher) shardHashes() []Shard {
	shards := make([]Shard, 0, len(h.shards))
	for id, s := range h.shards {
		shards = append(shards, Shard{ID: id, KeyCount: s.keyCount, Hash: fmt.Sprintf("%016x", s.Sum64())})
	}
	slices.SortFunc(shards, func(a, b Shard) int { return cmp.Compare(a.ID, b.ID) })
	return shards
}

// compareShards returns a CorruptError for name if a shard differs. A shard may be missing on one side if it has no keys.
func compareShards(name string, got, want []Shard) error {
	for _, s := range slices.Concat(got, want) {
		g, w := findShard(got, s.ID), findShard(want, s.ID)
		if g != w {
			return &CorruptError{name, fmt.Errorf("shard %d has %d keys with hash %s, expected %d with hash %s",
				s.ID, g.KeyCount, g.Hash, w.KeyCount, w.Hash)}
		}
	}
	return nil
}

// findShard returns the shard with the given ID, or an empty shard if it is not listed.
func findShard(shards []Shard, id uint32) Shard {
	if i := slices.IndexFunc(shards, func(s Shard) bool { return s.ID == id }); i >= 0 {
		return shards[i]
	}
	return Shard{ID: id, Hash: fmt.Sprintf("%016x", xxhash.Sum64(nil))}
}
