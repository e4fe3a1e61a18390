package client

import (
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/counter"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A commit can write each key only once, so a Tx combines the calls for one key:
//
//	first           then           result
//	increment       increment      one increment, with the bounds of both
//	put or delete   increment      a put of the sum
//	increment       put or delete  the key is read to check the increment, which is then replaced
//	put or delete   KeepTTL        a put with the TTL or lease that the first write leaves
//	increment       get or range   the key is read to compute the sum

type sumOption struct{ sum *int64 }

func (s sumOption) applyPut(o *writeOptions) { o.sum = s.sum }

// SumInto makes an increment store its sum in *sum. With Tx.Increment, the value is valid once Transact has succeeded. If the
// transaction has committed, but a sum can no longer be read, Transact fails with ErrAnswerLost.
func SumInto(sum *int64) PutOption { return sumOption{sum} }

// sumTarget is the destination of a SumInto.
type sumTarget struct {
	sum        *int64
	addedLater int64 // by the increments that were merged into the same operation afterwards
}

// Increment adds delta to a counter when the transaction is committed. It does not read the key, so concurrent increments do not
// make the transaction run again, unless it also gets the key or later overwrites it. The options are those of OpIncrement, and
// WithFence as in Put. Use SumInto to learn the sum.
//
// If a bound is crossed, nothing is written, and Transact fails with a *BoundError. Increment itself returns that error or
// ErrNotNumber if the transaction's earlier writes already imply it. Other errors: ErrInvalid.
func (tx *Tx) Increment(key string, delta int64, opts ...PutOption) error {
	opts, err := tx.applyFences(opts)
	if err != nil {
		return err
	}
	return tx.bufferWrite(key, OpIncrement(key, delta, opts...))
}

// combineWrites returns the operation that has the effect of two consecutive writes of a key.
func (tx *Tx) combineWrites(key string, first, second Op) (Op, error) {
	switch {
	case first.isIncrement() && second.isIncrement():
		return mergeIncrements(first, second)
	case second.isIncrement():
		return tx.incrementOwnWrite(key, first, second)
	case first.isIncrement():
		return tx.overwriteIncrement(key, first, second)
	case second.pb.GetPut().GetKeepTtl():
		copyExpiry(second.pb.GetPut(), first.pb.GetPut())
	}
	return second, nil
}

// copyExpiry gives a put the TTL options of an earlier one, which is nil for a delete.
func copyExpiry(put, earlier *kvdpb.PutOp) {
	put.Lease, put.TtlMs, put.KeepTtl = earlier.GetLease(), earlier.GetTtlMs(), earlier.GetKeepTtl()
}

// mergeIncrements returns one increment that succeeds if both would succeed in this order.
func mergeIncrements(first, second Op) (Op, error) {
	a, b := first.pb.GetPut(), second.pb.GetPut()
	if b.TtlMs != 0 && (b.TtlMs != a.TtlMs || b.KeepTtl != a.KeepTtl) {
		return Op{}, &explainedError{Kind: ErrInvalid, Message: "a later increment of the same key must have the same TTL option, or none"}
	}
	merged, err := counter.Merge(counter.Step{Add: *a.Add, Min: a.Min, Max: a.Max}, counter.Step{Add: *b.Add, Min: b.Min, Max: b.Max})
	switch {
	case errors.Is(err, counter.ErrOutOfBounds):
		return Op{}, &BoundError{Key: string(a.Key)}
	case err != nil:
		return Op{}, notNumberError(a.Key, err)
	}

	op := first
	op.pb = proto.CloneOf(first.pb) // a running Range may still use the first
	put := op.pb.GetPut()
	put.Add, put.Min, put.Max = &merged.Add, merged.Min, merged.Max
	op.mergedBounds = &BoundError{Key: string(a.Key), floor: b.Min, ceiling: b.Max}
	if merged.Min != b.Min {
		op.mergedBounds.floor = first.boundError().floor
	}
	if merged.Max != b.Max {
		op.mergedBounds.ceiling = first.boundError().ceiling
	}
	op.sums = slices.Concat(first.sums, second.sums)
	for i := range first.sums {
		op.sums[i].addedLater += *b.Add
	}
	return op, nil
}

// incrementOwnWrite returns the put that replaces a put or delete, and an increment after it.
func (tx *Tx) incrementOwnWrite(key string, write, increment Op) (Op, error) {
	earlier, inc := write.pb.GetPut(), increment.pb.GetPut()
	sum, err := increment.sumAfter(earlier.GetValue(), earlier != nil)
	if err != nil {
		return Op{}, err
	}

	op := OpPut(key, counter.Format(sum), AllowReserved()) // both writes have passed the check
	put := op.pb.GetPut()
	copyExpiry(put, earlier)
	expires := put.Lease != 0 || put.TtlMs != 0
	if put.KeepTtl && inc.KeepTtl {
		stored, err := tx.storedKey(key, true /* needsValue */)
		if err != nil {
			return Op{}, err
		}
		expires = stored.Lease != 0
	}
	if setsTTL(inc, earlier != nil, expires) {
		put.TtlMs, put.KeepTtl = inc.TtlMs, false
	}
	increment.reportSum(sum)
	return op, nil
}

// overwriteIncrement checks an increment that the shard will never see, and returns the write that replaces it.
func (tx *Tx) overwriteIncrement(key string, increment, write Op) (Op, error) {
	stored, err := tx.storedKey(key, true /* needsValue */)
	if err != nil {
		return Op{}, err
	}
	inc := increment.pb.GetPut()
	sum, err := increment.sumAfter(stored.Value, stored.ModRevision != 0)
	if err != nil {
		return Op{}, err
	}

	if put := write.pb.GetPut(); put.GetKeepTtl() && setsTTL(inc, stored.ModRevision != 0, stored.Lease != 0) {
		put.TtlMs, put.KeepTtl = inc.TtlMs, false
	}
	increment.reportSum(sum)
	return write, nil
}

// setsTTL reports whether an increment applies its TTL option to a key.
func setsTTL(increment *kvdpb.PutOp, exists, expires bool) bool {
	return !exists || (increment.KeepTtl && !expires)
}

// readIncremented returns a key as it is after a buffered increment.
func (tx *Tx) readIncremented(increment Op) (KeyValue, error) {
	key := string(increment.span.start)
	stored, err := tx.storedKey(key, true /* needsValue */)
	if err != nil {
		return KeyValue{}, err
	}
	sum, err := increment.sumAfter(stored.Value, stored.ModRevision != 0)
	return KeyValue{Key: key, Value: counter.Format(sum), Lease: stored.Lease}, err
}

// sumAfter computes an increment in the client.
func (o *Op) sumAfter(value []byte, exists bool) (int64, error) {
	increment := o.pb.GetPut()
	if !exists {
		value = counter.Format(0)
	}
	sum, err := counter.Add(value, *increment.Add)
	switch {
	case err != nil:
		return 0, notNumberError(increment.Key, err)
	case !counter.InBounds(sum, increment.Min, increment.Max):
		return 0, o.boundError()
	}
	return sum, nil
}

func notNumberError(key []byte, cause error) error {
	return &explainedError{Kind: ErrNotNumber, Message: fmt.Sprintf("counter %q: %v", key, cause)}
}

// reportSum stores the sum of an increment wherever SumInto has requested it.
func (o *Op) reportSum(sum int64) {
	for _, target := range o.sums {
		*target.sum = sum - target.addedLater
	}
}
