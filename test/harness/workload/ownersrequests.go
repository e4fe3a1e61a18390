package workload

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client"
)

func (w *ownerWriter) someFences() []client.Fence {
	if w.lock.Token == 0 || w.rng.IntN(4) == 0 {
		return nil
	}
	return []client.Fence{{Lock: w.lockName(), Token: w.lock.Token}}
}

// writeOptions draws the condition and fence of a put or delete, and returns the rejection that they must cause.
func (w *ownerWriter) writeOptions(key string) (options []client.WriteOption, rejection error) {
	for _, fence := range w.someFences() {
		options = append(options, client.WithFence(fence.Lock, fence.Token))
	}

	switch revision := w.before.keys[key].ModRevision; w.rng.IntN(4) {
	case 0:
		return append(options, client.IfRevision(revision)), nil
	case 1:
		return append(options, client.IfRevision(revision+1)), client.ErrConditionFailed
	default:
		return options, nil
	}
}

func (w *ownerWriter) put() ownedWrite {
	key := drawFrom(w.rng, w.keys...)
	drawn, rejection := w.writeOptions(key)
	options := []client.PutOption{client.WithPrev()}
	for _, option := range drawn {
		options = append(options, option)
	}

	return ownedWrite{
		description: fmt.Sprintf("Put %q with %d options", key, len(drawn)),
		rejection:   rejection,
		send: func(ctx context.Context) (uint64, []string, error) {
			result, err := w.client.Put(ctx, key, w.value, options...)
			return result.Revision, []string{describeOptional(result.Prev)}, err
		},
		apply: func(keys ownedKeys, revision uint64) []string { return []string{w.putOp(key).apply(keys, revision)} },
	}
}

func (w *ownerWriter) delete() ownedWrite {
	if w.rng.IntN(3) == 0 {
		return w.deletePrefix()
	}

	key := drawFrom(w.rng, w.keys...)
	drawn, rejection := w.writeOptions(key)
	options := []client.DeleteOption{client.WithPrev()}
	for _, option := range drawn {
		options = append(options, option)
	}

	return ownedWrite{
		description: fmt.Sprintf("Delete %q with %d options", key, len(drawn)),
		rejection:   rejection,
		send: func(ctx context.Context) (uint64, []string, error) {
			result, err := w.client.Delete(ctx, key, options...)
			return result.Revision, []string{describeOptional(result.Prev) + describeCount(result.Deleted)}, err
		},
		apply: func(keys ownedKeys, revision uint64) []string { return []string{deleteOp(key).apply(keys, revision)} },
	}
}

func (w *ownerWriter) deletePrefix() ownedWrite {
	prefix := w.somePrefix(w.rng)
	return ownedWrite{
		description: "DeletePrefix " + prefix,
		stepwise:    true,
		send: func(ctx context.Context) (uint64, []string, error) {
			result, err := w.client.DeletePrefix(ctx, prefix)
			return result.Revision, []string{describeCount(result.Deleted)}, err
		},
		apply: func(keys ownedKeys, revision uint64) []string {
			return []string{w.deleteRangeOp(prefix).apply(keys, revision)}
		},
	}
}

// transact writes some keys, and then reads others, which must include its own writes from before the loop.
func (w *ownerWriter) transact() ownedWrite {
	written := w.someKeys(w.rng, 2+w.rng.IntN(3))
	deleted := written[:w.rng.IntN(2)]
	written = written[len(deleted):]
	prefix := w.somePrefix(w.rng)
	fences := w.someFences()

	var seen []string
	attempt := func(tx *client.Tx) (err error) {
		for _, fence := range fences {
			err = errors.Join(err, tx.Fence(fence.Lock, fence.Token))
		}
		for _, key := range deleted {
			err = errors.Join(err, tx.Delete(key))
		}
		putAll := func(value []byte) {
			for _, key := range written {
				err = errors.Join(err, tx.Put(key, value))
			}
		}
		putAll(nil)

		seen = nil
		for kv, rangeErr := range tx.Range(client.Prefix(prefix)) {
			err = errors.Join(err, rangeErr)
			seen = append(seen, describeKVs(client.KeyValue{Key: kv.Key, Value: kv.Value}))
			putAll(w.value)
		}
		putAll(w.value)
		return err
	}

	return ownedWrite{
		description: fmt.Sprintf("Transact: delete %q, put %q, range %s, fences %v", deleted, written, prefix, fences),
		send: func(ctx context.Context) (uint64, []string, error) {
			revision, err := w.client.Transact(ctx, attempt)
			return revision, seen, err
		},
		apply: func(keys ownedKeys, revision uint64) (results []string) {
			for _, key := range deleted {
				delete(keys, key)
			}
			for _, key := range written {
				keys.put(key, w.value, revision)
			}
			for _, kv := range keys.pick(w.keysIn(prefix)) {
				if slices.Contains(written, kv.Key) {
					kv.Value = nil
				}
				results = append(results, describeKVs(client.KeyValue{Key: kv.Key, Value: kv.Value}))
			}
			return results
		},
	}
}

func (w *ownerWriter) txn() ownedWrite {
	return w.txnOf(w.someFences(), w.rng.IntN(3), w.someBranch())
}

// smallTxn has two parts. In a larger transaction, the check of one part often hides a missing check of another.
func (w *ownerWriter) smallTxn() ownedWrite {
	key := drawFrom(w.rng, w.keys...)
	if deletion := w.deleteRangeOp(w.anyPrefix()); !slices.Contains(deletion.writes, key) {
		return w.txnOf(nil, 0, []ownedOp{w.putOp(key), deletion})
	}
	return w.txnOf(nil, 1, []ownedOp{w.putOp(key)})
}

func (w *ownerWriter) txnOf(fences []client.Fence, compares int, chosen []ownedOp) ownedWrite {
	txn := client.Txn{Fences: fences}
	holds := true
	for range compares {
		compare, result := w.someCompare()
		txn.If = append(txn.If, compare)
		holds = holds && result
	}

	var other []ownedOp
	if len(txn.If) > 0 && w.rng.IntN(2) == 0 {
		other = w.someBranch()
	}
	txn.Then, txn.Else = clientOps(chosen), clientOps(other)
	if !holds {
		txn.Then, txn.Else = txn.Else, txn.Then
	}

	write := ownedWrite{
		description: fmt.Sprintf("Txn with %d compares, fences %v: %v and not %v", len(txn.If), txn.Fences, chosen, other),
		send: func(ctx context.Context) (uint64, []string, error) {
			result, err := w.client.Txn(ctx, txn)
			results := []string{fmt.Sprint(result.Succeeded)}
			for _, op := range result.Results {
				results = append(results, w.describeResult(op))
			}
			return result.Revision, results, err
		},
		apply: func(keys ownedKeys, revision uint64) []string {
			results := []string{fmt.Sprint(holds)}
			for _, op := range chosen {
				results = append(results, op.apply(keys, revision))
			}
			return results
		},
	}
	if slices.ContainsFunc(chosen, func(op ownedOp) bool { return op.deadLease }) {
		write.rejection = client.ErrLeaseNotFound
	}
	return write
}

// anyPrefix is often the only part of a transaction on its shard.
func (w *ownerWriter) anyPrefix() string {
	return drawFrom(w.rng, append([]string{w.prefix}, w.tags...)...)
}

// someCompare returns a compare, and whether it holds.
func (w *ownerWriter) someCompare() (client.Compare, bool) {
	key := drawFrom(w.rng, w.keys...)
	kv, exists := w.before.keys[key]
	offset := drawFrom[uint64](w.rng, 0, 0, 1)

	switch w.rng.IntN(12) {
	case 0:
		return client.IfExists(key), exists
	case 1:
		return client.IfMissing(key), !exists
	case 2:
		return client.IfValue(key, client.Equal, kv.Value), exists
	case 3:
		return client.IfVersion(key, client.Equal, kv.Version+offset), offset == 0
	case 4:
		return client.IfModRevision(key, client.Less, kv.ModRevision+offset), offset > 0
	case 5:
		return client.IfCreateRevision(key, client.Equal, kv.CreateRevision+offset), offset == 0
	default:
		prefix := w.anyPrefix()
		count := uint64(len(w.before.keys.pick(w.keysIn(prefix))))
		return client.IfNoneNewer(w.before.revision, client.Prefix(prefix)).Exactly(count + offset), offset == 0
	}
}

// someBranch returns operations that write each key at most once.
func (w *ownerWriter) someBranch() (ops []ownedOp) {
	var written []string
	for _, key := range slices.Concat(w.someKeys(w.rng, 1), w.someKeys(w.rng, w.rng.IntN(3)), w.someKeys(w.rng, w.rng.IntN(3))) {
		op := drawFrom(w.rng, w.putOp(key), w.putOp(key), w.putOp(key), w.putOp(key), deleteOp(key), w.deleteRangeOp(w.anyPrefix()), w.readOp(w.rng))
		if w.deadLease != 0 && w.rng.IntN(40) == 0 {
			op = w.putOp(key)
			op.op = client.OpPut(key, nil, client.WithLease(w.deadLease))
			op.description += " with an expired lease"
			op.deadLease = true
		}

		if !slices.ContainsFunc(op.writes, func(key string) bool { return slices.Contains(written, key) }) {
			ops = append(ops, op)
			written = append(written, op.writes...)
		}
	}
	return ops
}
