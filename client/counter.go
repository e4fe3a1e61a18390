package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/internal/notify"
)

// Increment atomically adds delta, which may be negative, to the decimal integer stored in a key and returns the sum. A
// missing key counts as 0.
//
// Concurrent increments are each applied exactly once. The key remains attached to its lease.
//
// Errors: ErrNotNumber if the value is not an integer or the sum overflows an int64, and any error from
// Transact.
func (c *Client) Increment(ctx context.Context, key string, delta int64) (int64, error) {
	return c.IncrementFenced(ctx, key, delta)
}

// IncrementFenced is like Increment, but writes only if all the locks are held with their tokens. Otherwise it fails
// with ErrFenced.
func (c *Client) IncrementFenced(ctx context.Context, key string, delta int64, fences ...Fence) (int64, error) {
	r := c.cluster.NewRetry(ctx)
	ctx, cancel := context.WithDeadline(ctx, r.Deadline)
	defer cancel()
	for {
		sum := int64(0)
		_, err := c.Transact(ctx, func(tx *Tx) error {
			tx.fences = fences
			kv, err := tx.get(key)
			if errors.Is(err, ErrNotFound) {
				kv.Value, err = []byte("0"), nil
			}
			if err == nil {
				sum, err = addToNumber(kv.Value, delta)
			}
			if err != nil {
				return err
			}
			return tx.Put(key, strconv.AppendInt(nil, sum, 10), WithLease(kv.Lease))
		})
		switch {
		case err == nil:
			return sum, nil
		case errors.Is(err, ErrLeaseNotFound) && !mayHaveExecuted(err) && notify.Pause(ctx, r.NextPause()) == nil:
			continue // the key is deleted with its lease, and the next attempt creates it
		}
		if unknown, ok := errors.AsType[*OutcomeUnknownError](err); ok {
			unknown.incrementSum = sum
		}
		return 0, &Error{Op: "increment", Key: key, Err: err}
	}
}

// addToNumber returns the sum of the number in value and delta.
func addToNumber(value []byte, delta int64) (int64, error) {
	// A value that was written by a shell may end with a newline.
	n, err := strconv.ParseInt(strings.TrimSpace(string(value)), 10, 64)
	switch {
	case err != nil:
		return 0, &explainedError{Kind: ErrNotNumber, Message: "the value is not a 64-bit integer"}
	case delta > 0 && n > math.MaxInt64-delta, delta < 0 && n < math.MinInt64-delta:
		return 0, &explainedError{Kind: ErrNotNumber, Message: fmt.Sprintf("the sum of %d and %d overflows 64 bits", n, delta)}
	}
	return n + delta, nil
}
