package workload

import (
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// ownedOp is an operation of a transaction and its model.
type ownedOp struct {
	description string
	op          client.Op
	writes      []string
	deadLease   bool
	apply       func(keys ownedKeys, revision uint64) (result string)
}

func (op ownedOp) String() string { return op.description }

func clientOps(ops []ownedOp) (converted []client.Op) {
	for _, op := range ops {
		converted = append(converted, op.op)
	}
	return converted
}

func describeCount[T int | uint64](count T) string {
	if count == 0 {
		return ""
	}
	return fmt.Sprint("#", count)
}

func (o *owner) describeResult(result client.OpResult) string {
	switch {
	case o.Recorder.Disturbed.Excuses(history.Current, result.Err):
		return lostResult
	case result.Err != nil:
		return result.Err.Error()
	case len(result.KVs) > 0:
		return describeKVs(result.KVs...)
	default:
		return describeOptional(result.KV) + describeCount(result.Count)
	}
}

func (w *ownerWriter) putOp(key string) ownedOp {
	return ownedOp{
		description: fmt.Sprintf("put %q", key),
		op:          client.OpPut(key, w.value, client.WithPrev()),
		writes:      []string{key},
		apply: func(keys ownedKeys, revision uint64) string {
			prev := keys.pick([]string{key})
			keys.put(key, w.value, revision)
			return describeKVs(prev...)
		},
	}
}

func deleteOp(key string) ownedOp {
	return ownedOp{
		description: fmt.Sprintf("delete %q", key),
		op:          client.OpDelete(key, client.WithPrev()),
		writes:      []string{key},
		apply: func(keys ownedKeys, _ uint64) string {
			prev := keys.pick([]string{key})
			delete(keys, key)
			return describeKVs(prev...) + describeCount(len(prev))
		},
	}
}

func (o *owner) deleteRangeOp(prefix string) ownedOp {
	return ownedOp{
		description: "delete range " + prefix,
		op:          client.OpDeleteRange(client.Prefix(prefix)),
		writes:      o.keysIn(prefix),
		apply: func(keys ownedKeys, _ uint64) string {
			deleted := keys.pick(o.keysIn(prefix))
			for _, kv := range deleted {
				delete(keys, kv.Key)
			}
			return describeCount(len(deleted))
		},
	}
}

func (o *owner) readOp(rng *rand.Rand) ownedOp {
	key := drawFrom(rng, o.keys...)
	prefix := o.somePrefix(rng)
	selected := o.someRange(rng, true)
	return drawFrom(rng, ownedOp{
		description: fmt.Sprintf("get %q", key),
		op:          client.OpGet(key),
		apply:       func(keys ownedKeys, _ uint64) string { return describeKVs(keys.pick([]string{key})...) },
	}, ownedOp{
		description: "count " + prefix,
		op:          client.OpCount(client.Prefix(prefix)),
		apply:       func(keys ownedKeys, _ uint64) string { return describeCount(len(keys.pick(o.keysIn(prefix)))) },
	}, ownedOp{
		description: "range " + selected.description,
		op:          client.OpRange(selected.options...),
		apply:       func(keys ownedKeys, _ uint64) string { return selected.want(keys) },
	})
}

// ownedRange is the options of a range and their model.
type ownedRange struct {
	description string
	options     []client.RangeOption
	keys        []string // ordered like the result
	limit       int
	keysOnly    bool
}

func (o *owner) someRange(rng *rand.Rand, mayLimit bool) ownedRange {
	prefix := o.somePrefix(rng)
	r := ownedRange{description: prefix, keys: o.keysIn(prefix), limit: len(o.keys)}
	add := func(description string, option client.RangeOption) {
		r.description += description
		r.options = append(r.options, option)
	}
	add("", client.Prefix(prefix))

	if rng.IntN(5) == 0 {
		r.keys = r.keys[rng.IntN(len(r.keys)):]
		add(fmt.Sprintf(" from %q", r.keys[0]), client.From(r.keys[0]))
	}
	if end := rng.IntN(len(r.keys)); end > 0 && rng.IntN(5) == 0 {
		add(fmt.Sprintf(" to %q", r.keys[end]), client.To(r.keys[end]))
		r.keys = r.keys[:end]
	}
	if rng.IntN(4) == 0 {
		slices.Reverse(r.keys)
		add(" reversed", client.Reverse())
	}
	if rng.IntN(5) == 0 {
		r.keysOnly = true
		add(" without values", client.KeysOnly())
	}
	if mayLimit && rng.IntN(3) == 0 {
		r.limit = 1 + rng.IntN(4)
		add(fmt.Sprint(" limit ", r.limit), client.Limit(r.limit))
	}
	return r
}

func (r ownedRange) want(keys ownedKeys) string {
	kvs := keys.pick(r.keys)
	for i := range kvs {
		if r.keysOnly {
			kvs[i].Value = nil
		}
	}
	return describeKVs(kvs[:min(r.limit, len(kvs))]...)
}
