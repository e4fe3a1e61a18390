package fsm

import (
	"errors"
	"slices"

	"github.com/kvd-io/kvd/internal/counter"
	"github.com/kvd-io/kvd/proto/logpb"
)

// increment executes a put with Add that has passed checkWrite.
func (r *applier) increment(op *logpb.Put, o *Outcome) error {
	put, err := r.evaluateIncrement(op, o)
	if put == nil {
		return err
	}

	o.Code = OK
	o.Revision = r.rev
	_, _, err = r.putKey(r.rev, put)
	return err
}

// evaluateIncrement returns the put that writes the sum, and sets o.Sum. If the increment is rejected, it returns nil and
// sets o.Code.
//
// An existing key keeps its lease even if the lease has ended. Like a read, an increment sees the key until it is deleted.
func (r *applier) evaluateIncrement(op *logpb.Put, o *Outcome) (*logpb.Put, error) {
	old, exists, err := r.batch.GetMeta(op.Key)
	if err != nil {
		return nil, err
	}

	// A missing key is treated as 0, so the sum defaults to the delta.
	sum := op.GetAdd()
	var rejection error
	_, err = r.batch.ViewValue(op.Key, func(value []byte) {
		sum, rejection = counter.Add(value, sum)
	})
	if err != nil {
		return nil, err
	}

	put := &logpb.Put{Key: op.Key, Value: counter.Format(sum), Lease: old.Lease}
	lacksTTL := op.KeepTtl && old.Lease == 0
	if !exists || lacksTTL {
		put.Ttl = op.Ttl
		if ok, err := r.checkLease(put, o); !ok {
			return nil, err
		}
	}

	switch {
	case errors.Is(rejection, counter.ErrNotInteger):
		o.Code = NotInteger
	case errors.Is(rejection, counter.ErrOverflow):
		o.Code = Overflow
	default:
		o.Sum = sum
		return put, nil
	}
	return nil, nil
}

// evaluateBranch replaces a leading increment in a transaction branch with the equivalent put. ok is false if the
// increment fails.
func (r *applier) evaluateBranch(writes []*logpb.Write, o *Outcome) (evaluated []*logpb.Write, ok bool, err error) {
	if len(writes) == 0 || !isIncrement(writes[0].GetPut()) {
		return writes, true, nil
	}

	put, err := r.evaluateIncrement(writes[0].GetPut(), o)
	evaluated = slices.Clone(writes)
	evaluated[0] = &logpb.Write{Op: &logpb.Write_Put{Put: put}}
	return evaluated, put != nil, err
}

func isIncrement(op *logpb.Put) bool { return op != nil && op.Add != nil }

// hasIncrement reports whether one of the writes is an increment.
func hasIncrement(writes []*logpb.Write) bool {
	return slices.ContainsFunc(writes, func(w *logpb.Write) bool { return isIncrement(w.GetPut()) })
}
