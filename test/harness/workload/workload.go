// Package workload has clients work on a cluster, and checks the results. Each type is one kind of work: registers, lists,
// counters, a bank, rooms, watches, locks, leases, queues, a shop, backups. Run works until its context ends. Check then
// compares the cluster with what the clients have seen.
//
// This package is not a stable API; see docs/internals/formats.md.
package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
)

// retryPause is the pause after a call that has failed.
const retryPause = 100 * time.Millisecond

// pauseRandomly pauses for a random time of less than `most`. It returns false if ctx has ended.
func pauseRandomly(ctx context.Context, rng *rand.Rand, most time.Duration) bool {
	select {
	case <-time.After(time.Duration(rng.Int64N(int64(most)))):
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}

// maxCallsInRow bounds how often in a row a client makes the same kind of call. After the faults, the recorder has to
// see within seconds whether the client can still make all kinds.
const maxCallsInRow = 2

// repeatLimiter chooses between two kinds of calls.
type repeatLimiter struct{ callsInRow int } // calls in a row: positive for the first kind, and negative for the second one

// limitRepeats reports whether the next call has to be of the first kind. It returns the caller's choice `first`, unless this
// would exceed maxCallsInRow.
func (a *repeatLimiter) limitRepeats(first bool) bool {
	if a.callsInRow >= maxCallsInRow || a.callsInRow <= -maxCallsInRow {
		first = a.callsInRow < 0
	}
	if first {
		a.callsInRow = max(a.callsInRow, 0) + 1
	} else {
		a.callsInRow = min(a.callsInRow, 0) - 1
	}
	return first
}

// firstError keeps the first error that it is given. It is safe for concurrent use.
type firstError struct {
	mu  sync.Mutex
	err error
}

func (f *firstError) set(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.err == nil {
		f.err = err
	}
}

func (f *firstError) get() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.err
}

// increments counts the increments of one counter by their outcome.
type increments struct{ executed, unknown int }

// incrementsByKey has the increments of several counters. Its users hold a lock.
type incrementsByKey map[string]increments

// add counts an increment that has ended with err. Increments that were not executed do not count.
func (m *incrementsByKey) add(key string, err error) {
	if *m == nil {
		*m = make(incrementsByKey)
	}
	n := (*m)[key]
	switch {
	case err == nil:
		n.executed++
	case errors.Is(err, client.ErrOutcomeUnknown):
		n.unknown++
	}
	(*m)[key] = n
}

// check returns an error if a counter with this value has lost an increment, or has one too many.
func (n increments) check(key string, value int) error {
	if value < n.executed || value > n.executed+n.unknown {
		return fmt.Errorf("%s is %d, but %d increments were executed, and perhaps %d more", key, value, n.executed, n.unknown)
	}
	return nil
}
