package twophase

import (
	"github.com/kvd-io/kvd/proto/logpb"
)

// Map returns which shards have which keys.
type Map interface {
	// Owner returns the shard that has a key.
	Owner(key []byte) uint32
	// ShardsInRange returns the shards with keys in the range from start to end, which is exclusive. An empty end is
	// the end of the key space.
	ShardsInRange(start, end []byte) []uint32
}

// Split divides a transaction into the parts of each shard. The parts share memory with t.
func Split(m Map, t *logpb.Txn) map[uint32]*logpb.Txn {
	parts := make(map[uint32]*logpb.Txn)
	part := func(shard uint32) *logpb.Txn {
		p := parts[shard]
		if p == nil {
			p = &logpb.Txn{}
			parts[shard] = p
		}
		return p
	}

	for _, c := range t.Compares {
		u := c.GetUnchanged()
		if u == nil {
			p := part(m.Owner(c.Key))
			p.Compares = append(p.Compares, c)
			continue
		}

		shards := m.ShardsInRange(c.Key, u.End)
		if len(shards) > 1 {
			c = partialCompare(c, 0)
		}
		for _, shard := range shards {
			p := part(shard)
			p.Compares = append(p.Compares, c)
		}
	}

	for _, f := range t.Fences {
		p := part(m.Owner(f.Name))
		p.Fences = append(p.Fences, f)
	}

	for _, r := range t.Reads {
		shards := []uint32{m.Owner(r.Key)}
		if r.Range != nil {
			shards = m.ShardsInRange(r.Range.Start, r.Range.End)
		}
		for _, shard := range shards {
			p := part(shard)
			p.Reads = append(p.Reads, r)
		}
	}

	splitWrites(m, t.Then, func(shard uint32, w *logpb.Write) {
		p := part(shard)
		p.Then = append(p.Then, w)
	})
	splitWrites(m, t.Otherwise, func(shard uint32, w *logpb.Write) {
		p := part(shard)
		p.Otherwise = append(p.Otherwise, w)
	})
	return parts
}

// partialCompare returns one shard's compare for a range with keys on several shards. elsewhere is the number of the range's
// keys on the other shards.
func partialCompare(c *logpb.Compare, elsewhere uint64) *logpb.Compare {
	u := c.GetUnchanged()
	return &logpb.Compare{Key: c.Key, Target: &logpb.Compare_Unchanged{Unchanged: &logpb.Unchanged{
		End:         u.End,
		Since:       u.Since,
		Count:       u.Count,
		Partial:     true,
		RemoteCount: elsewhere,
	}}}
}

func splitWrites(m Map, writes []*logpb.Write, add func(shard uint32, w *logpb.Write)) {
	for _, w := range writes {
		switch op := w.Op.(type) {
		case *logpb.Write_Put:
			add(m.Owner(op.Put.Key), w)
		case *logpb.Write_Delete:
			add(m.Owner(op.Delete.Key), w)
		case *logpb.Write_DeleteRange:
			for _, shard := range m.ShardsInRange(op.DeleteRange.Start, op.DeleteRange.End) {
				add(shard, w)
			}
		}
	}
}
