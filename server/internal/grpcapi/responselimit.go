package grpcapi

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
)

// responseStepBytes is the step in which the reservation of a response grows, so that small results rarely lock the budget.
const responseStepBytes = 16 << 10

var (
	// errResponseFull is for a write that was executed, but whose result does not fit into the response. A retry of the
	// attempt returns the result without executing the write again.
	errResponseFull = apierr.Errorf(kvdpb.Reason_REASON_OUTCOME_UNKNOWN,
		"the write was executed, but the response is full: retry the attempt to get its result")
	// errGetDoesNotFit is the equivalent of errResponseFull for a get.
	errGetDoesNotFit = apierr.OverloadedErrorf("the response is full: retry this get")
	// errExceedsGrant stops a read that needs a larger reservation: see addResult.
	errExceedsGrant = errors.New("the result exceeds its reservation")
)

// responseLimit bounds the keys and values in the response to a message, and charges them to the memory budget. Results are
// added until there are more than MaxBatchBytes. So the response has at most that and one more result, which is less than
// MaxMessageBytes. It is safe for concurrent use.
//
// The size of a result is known only after it is read, so addResult reads first, and then has three cases:
//
//  1. The result fits into the response, and the reservation covers it or can grow without waiting. The result is kept.
//  2. The budget is exhausted, and the response holds at most memory.FreeBytes, which need no reservation. The result is
//     dropped, and read again after awaitMemory. Only one result of a response may wait at a time.
//  3. Otherwise the result fails with errResponseFull, and the client retries that operation.
type responseLimit struct {
	usedBytes     atomic.Int64
	reservedBytes atomic.Int64 // size of the reservation, so that results within it need no lock
	outOfMemory   atomic.Bool  // a result did not fit into the budget

	mu          sync.Mutex // guards the fields below
	waiting     bool       // awaitMemory uses the reservation, without holding mu
	reservation memory.Reservation
}

// newResponseLimit returns the limit for a response. The caller calls release when it passes the response to gRPC.
func (s *service) newResponseLimit(ctx context.Context) *responseLimit {
	return &responseLimit{reservation: s.memory.Responses.For(memoryUser(ctx))}
}

func (l *responseLimit) release() { l.reservation.Release() }

// addResult reads a result, and adds its size to a response. If the budget has no space, the first charged result of a
// response is dropped, and read again once there is. Later ones fail with errResponseFull, because waiting while holding
// memory could deadlock.
//
// read may return errExceedsGrant with a size, to have that reserved before its next call.
func addResult[T any](ctx context.Context, l *responseLimit, read func() (result T, size int, err error)) (T, error) {
	var zero T
	granted := 0
	for {
		result, size, err := read()
		if err != nil && !errors.Is(err, errExceedsGrant) {
			l.resizeResult(granted, 0)
			return zero, err
		}

		fits := l.resizeResult(granted, size)
		if fits && err == nil {
			return result, nil
		}
		if !fits {
			if err := l.awaitMemory(ctx, size); err != nil {
				return zero, err
			}
		}
		granted = size
	}
}

// reached reports whether the response is full.
func (l *responseLimit) reached() bool {
	return l.usedBytes.Load() > MaxBatchBytes || l.outOfMemory.Load()
}

// resizeResult changes the size of a result, and reports whether the response and the budget have space for that. If they
// do not, the result's size is 0.
func (l *responseLimit) resizeResult(from, to int) bool {
	total := l.usedBytes.Add(int64(to - from))
	if to <= from {
		return true
	}
	otherBytes := total - int64(to)
	if otherBytes <= MaxBatchBytes && l.tryReserve(total) {
		return true
	}
	l.usedBytes.Add(int64(-to))
	return false
}

// tryReserve grows the reservation to at least total bytes, if that is possible without waiting.
func (l *responseLimit) tryReserve(total int64) bool {
	if total <= max(l.reservedBytes.Load(), memory.FreeBytes) {
		return true
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.waiting {
		return false
	}
	size := max(roundToStep(total), l.reservation.Bytes())
	if !l.reservation.TryResize(size) {
		return false
	}
	l.reservedBytes.Store(int64(l.reservation.Bytes()))
	return true
}

// trim releases the unused part of a large reservation.
func (l *responseLimit) trim() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.waiting || l.reservation.Bytes() <= memory.SmallBytes {
		return
	}
	// Reset reservedBytes first, so that a concurrent result is either included in usedBytes or waits for mu.
	l.reservedBytes.Store(0)
	needed := roundToStep(l.usedBytes.Load())
	l.reservation.ForceResize(min(needed, l.reservation.Bytes()))
	l.reservedBytes.Store(int64(l.reservation.Bytes()))
}

// awaitMemory waits for the memory of a result, and adds its size.
func (l *responseLimit) awaitMemory(ctx context.Context, size int) error {
	l.outOfMemory.Store(true)
	l.mu.Lock()
	if l.waiting || l.usedBytes.Load() > memory.FreeBytes {
		l.mu.Unlock()
		return errResponseFull
	}
	l.waiting = true
	l.reservedBytes.Store(0)
	l.mu.Unlock()

	err := l.reservation.Resize(ctx, roundToStep(int64(size)+memory.FreeBytes))

	l.mu.Lock()
	defer l.mu.Unlock()
	l.waiting = false
	if err != nil {
		return err
	}
	l.usedBytes.Add(int64(size))
	l.reservedBytes.Store(int64(l.reservation.Bytes()))
	l.outOfMemory.Store(false)
	return nil
}

func roundToStep(bytes int64) int {
	return int(bytes+responseStepBytes-1) / responseStepBytes * responseStepBytes
}

// keyValueBytes returns the size of a result with one key, which may be nil.
func keyValueBytes(kv *kvdpb.KeyValue) int { return len(kv.GetKey()) + len(kv.GetValue()) }
