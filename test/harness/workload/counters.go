package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Counters increments counters by compare-and-swap, and retries if another client was faster. If the outcome of an
// increment is unknown, the client queries it with Settle. In the end, each counter must equal the number of its executed
// increments.
type Counters struct {
	Recorder    *history.Recorder
	Counters    int
	Pause       time.Duration // maximum pause between a client's increments
	CallTimeout time.Duration

	mu         sync.Mutex // guards increments
	increments incrementsByKey
}

func counterKey(i int) string { return "counter/" + strconv.Itoa(i) }

// Run is the work of one client until ctx ends.
func (w *Counters) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	for pauseRandomly(ctx, rng, w.Pause) {
		key := counterKey(rng.IntN(w.Counters))
		err := w.increment(ctx, cl, key)
		w.Recorder.RecordCall("counters", number, history.CallIncrement, err)
		w.mu.Lock()
		w.increments.add(key, err)
		w.mu.Unlock()
	}
}

// increment adds 1 to a counter. It returns nil if the increment was executed, and ErrOutcomeUnknown if Settle could
// not find out the outcome either.
func (w *Counters) increment(ctx context.Context, cl *client.Client, key string) error {
	callCtx, cancel := context.WithTimeout(ctx, w.CallTimeout)
	defer cancel()
	kv, err := cl.Get(callCtx, key)
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}

	n, _ := strconv.Atoi(string(kv.Value)) // 0 if the key is missing
	_, err = cl.Put(callCtx, key, strconv.AppendInt(nil, int64(n+1), 10), client.IfRevision(kv.ModRevision))

	var unknown *client.OutcomeUnknownError
	for errors.As(err, &unknown) {
		settleCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), w.CallTimeout)
		settled, settleErr := unknown.Settle(settleCtx)
		cancel()
		switch {
		case settleErr != nil && ctx.Err() != nil:
			return err
		case history.IsUncertain(settleErr):
			return errors.Join(err, settleErr)
		case settleErr != nil: // call Settle again
		case settled.Executed:
			return settled.Err
		default:
			return client.ErrVoid
		}
	}
	return err
}

// Check compares the counters with the counted increments, after all clients have stopped.
func (w *Counters) Check(ctx context.Context, cl *client.Client) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	var violations error
	for key, n := range w.increments {
		kv, err := cl.Get(ctx, key)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		value, _ := strconv.Atoi(string(kv.Value))
		err = n.check(key, value)
		if int(kv.Version) != value {
			err = errors.Join(err, fmt.Errorf("%s is %q after %d writes", key, kv.Value, kv.Version))
		}
		violations = errors.Join(violations, err)
	}
	return violations
}
