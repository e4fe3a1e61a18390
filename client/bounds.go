package client

import (
	"errors"
	"fmt"
	"slices"
)

type minOption int64

func (n minOption) applyPut(o *writeOptions) { o.Min = new(int64(n)) }

// Min gives an increment a floor. If the sum would be below n, the increment and its transaction write nothing, and fail with a
// *BoundError.
func Min(n int64) PutOption { return minOption(n) }

type maxOption int64

func (n maxOption) applyPut(o *writeOptions) { o.Max = new(int64(n)) }

// Max gives an increment a ceiling: the sum must not be above n, even if the increment lowers the counter. See Min.
func Max(n int64) PutOption { return maxOption(n) }

// BoundError reports that the sum of an increment would be below its Min or above its Max. Nothing was written. It matches
// ErrOutOfBounds.
type BoundError struct {
	// Key is the counter. If several counters of a transaction are out of bounds, it is one of them.
	Key string

	ordinal        uint32 // see kvdpb.Error.Increment
	floor, ceiling *int64 // as the caller has passed them
	delta          int64  // 0 if several increments were merged
}

// boundError returns the error with which an increment is rejected.
func (o *Op) boundError() *BoundError {
	if o.mergedBounds != nil {
		return o.mergedBounds
	}
	put := o.pb.GetPut()
	return &BoundError{Key: string(put.Key), floor: put.Min, ceiling: put.Max, delta: *put.Add}
}

// Error implements error.
func (e *BoundError) Error() string {
	violation := "cross a bound"
	switch {
	case e.floor != nil && e.ceiling != nil:
		violation = fmt.Sprintf("be below its minimum of %d or above its maximum of %d", *e.floor, *e.ceiling)
	case e.floor != nil && e.delta > 0:
		violation = fmt.Sprintf("still be below its minimum of %d after adding %d: a bound applies to the sum", *e.floor, e.delta)
	case e.ceiling != nil && e.delta < 0:
		violation = fmt.Sprintf("still be above its maximum of %d after adding %d: a bound applies to the sum", *e.ceiling, e.delta)
	case e.floor != nil:
		violation = fmt.Sprintf("be below its minimum of %d", *e.floor)
	case e.ceiling != nil:
		violation = fmt.Sprintf("be above its maximum of %d", *e.ceiling)
	}
	return fmt.Sprintf("%v: counter %q would %s", ErrOutOfBounds, e.Key, violation)
}

// Unwrap returns ErrOutOfBounds.
func (e *BoundError) Unwrap() error { return ErrOutOfBounds }

// nameCounter completes the error of a write with these increments. A shard records only the ordinal of a rejected one.
func nameCounter(err error, increments []Op) error {
	if unknown, ok := errors.AsType[*OutcomeUnknownError](err); ok {
		unknown.increments = increments
		return err
	}
	if bound, ok := errors.AsType[*BoundError](err); ok {
		if i := int(max(bound.ordinal, 1)) - 1; i < len(increments) {
			return increments[i].boundError()
		}
	}
	return err
}

// increments returns the operations of both branches that add to a counter, in the order of their ordinals.
func (t *Txn) increments() (increments []Op) {
	for _, op := range slices.Concat(t.Then, t.Else) {
		if put := op.pb.GetPut(); put != nil && put.Add != nil {
			increments = append(increments, op)
		}
	}
	return increments
}
