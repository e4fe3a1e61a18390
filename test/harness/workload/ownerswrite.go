package workload

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	// outcomeTimeout is how long a writer tries to learn the outcome of a write.
	outcomeTimeout = 10 * time.Minute
	// largeValueBytes is more than half of the first page of a range.
	largeValueBytes = 70 << 10
)

// ownerWriter writes the keys of an owner, one request at a time.
type ownerWriter struct {
	*owner
	client *client.Client
	rng    *rand.Rand

	lock      client.LockGrant // never renewed; a Token of 0 means none
	lastToken uint64
	deadLease uint64 // an earlier lock's lease, or 0 if there is none yet

	// State of the current write.
	before *ownedState
	value  []byte
}

// ownedWrite is a request and its model.
type ownedWrite struct {
	description string
	send        func(ctx context.Context) (revision uint64, results []string, err error)
	// apply changes keys as the write must, and returns the results that it must have.
	apply func(keys ownedKeys, revision uint64) (results []string)
	// rejection is the error with which the cluster must reject the write, or nil.
	rejection error
	stepwise  bool
}

// lostResult stands for a result that the cluster could no longer return.
const lostResult = "lost"

func (w *ownerWriter) writeOnce(ctx context.Context) {
	if w.lock.Token == 0 && w.rng.IntN(2) == 0 {
		w.acquireLock(ctx)
	}

	var number int
	w.before, number = w.beginWrite()
	w.value = fmt.Append(nil, number)
	if w.LargeValues && w.rng.IntN(2) == 0 {
		w.value = append(w.value, bytes.Repeat([]byte("."), largeValueBytes)...)
	}
	write := drawFrom(w.rng, w.put, w.put, w.delete, w.transact, w.transact, w.txn, w.txn, w.txn, w.txn, w.smallTxn, w.smallTxn, w.smallTxn)()

	after, err := w.execute(ctx, &write)
	if after == nil || describeKVs(after.keys.pick(w.keys)...) == describeKVs(w.before.keys.pick(w.keys)...) {
		after = &ownedState{keys: w.before.keys, minRevision: w.before.minRevision, revision: w.before.revision}
	} else if after.revision <= w.before.revision {
		err = errors.Join(err, fmt.Errorf("got revision %d after %d", after.revision, w.before.revision))
	}
	if err != nil {
		w.firstErr.set(fmt.Errorf("write %d at %s, %s: %w", number, clockText(time.Now()), write.description, err))
	}

	after.description = write.description
	w.endWrite(after)
	if after.revision > w.before.revision {
		w.lastRevision.Store(after.revision)
		w.lastWriter.Store(w.owner)
	}
	if len(after.keys) < len(w.before.keys) {
		w.lastDeletion.Store(after.revision)
	}
}

// execute returns the state after a write, or nil if it was not executed. An error is a violation.
func (w *ownerWriter) execute(ctx context.Context, write *ownedWrite) (*ownedState, error) {
	timeout := drawFrom(w.rng, w.CallTimeout, 20*w.CallTimeout, 20*w.CallTimeout, time.Duration(w.rng.Int64N(int64(w.CallTimeout/10))))
	sendCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	revision, got, err := write.send(sendCtx)
	if timeout < w.CallTimeout && errors.Is(err, context.DeadlineExceeded) {
		w.record(history.CallTxn, history.Current, errors.Join(err, history.ErrProvoked))
	} else {
		w.record(history.CallTxn, history.Current, err)
	}
	if err != nil {
		write.description += " -> " + err.Error()
	}

	switch {
	case errors.Is(err, client.ErrOutcomeUnknown), err != nil && (write.stepwise || history.WasExecuted(err)):
		return w.learnOutcome(ctx, write, err)
	case err != nil:
		return nil, w.checkRejection(write, err)
	case write.rejection != nil:
		return nil, fmt.Errorf("succeeded, want %w", write.rejection)
	}

	after, want := w.stateAfter(write, revision)
	if !slices.EqualFunc(got, want, func(got, want string) bool { return got == want || got == lostResult }) {
		return after, fmt.Errorf("returned %v, want %v", got, want)
	}
	return after, nil
}

func (w *ownerWriter) stateAfter(write *ownedWrite, revision uint64) (after *ownedState, results []string) {
	after = &ownedState{keys: ownedKeys{}, minRevision: revision, revision: revision, stepwise: write.stepwise}
	if write.stepwise {
		after.minRevision = w.before.revision + 1
	}
	maps.Copy(after.keys, w.before.keys)
	return after, write.apply(after.keys, revision)
}

func (w *ownerWriter) checkRejection(write *ownedWrite, err error) error {
	for _, rejection := range []error{client.ErrConditionFailed, client.ErrLeaseNotFound} {
		if errors.Is(err, rejection) && !errors.Is(write.rejection, rejection) {
			return errors.New("rejected without reason")
		}
	}

	if errors.Is(err, client.ErrLeaseNotFound) {
		w.Reached(pathDeadLease)
	}
	if errors.Is(err, client.ErrFenced) {
		w.Reached(pathFenced)
		w.deadLease = w.lock.Lease
		w.lock = client.LockGrant{}
	}
	return nil
}

// learnOutcome settles an uncertain write. If the cluster no longer knows the outcome, the keys show it.
func (w *ownerWriter) learnOutcome(ctx context.Context, write *ownedWrite, writeErr error) (*ownedState, error) {
	ctx, cancel := context.WithTimeout(ctx, outcomeTimeout)
	defer cancel()
	for _, unknown := range unknownOutcomes(writeErr) {
		settled, err := unknown.Settle(ctx)
		for err != nil && !history.IsUncertain(err) && pauseRandomly(ctx, w.rng, time.Second) {
			settled, err = unknown.Settle(ctx)
		}
		write.description += fmt.Sprintf(" -> executed: %t at %d, %v, %v", settled.Executed, settled.Revision, settled.Err, err)

		switch {
		case w.Recorder.Disturbed.Excuses(history.Current, errors.Join(err, history.ErrProvoked)):
			w.Reached(pathRecordExpired)
		case err != nil:
			return nil, fmt.Errorf("settle: %w", err)
		case write.stepwise, settled.Err != nil && history.WasExecuted(settled.Err):
		case !settled.Executed || settled.Err != nil:
			w.Reached(pathSettledVoid)
			return nil, w.checkRejection(write, settled.Err)
		case write.rejection != nil:
			return nil, fmt.Errorf("was executed, want %w", write.rejection)
		default:
			w.Reached(pathSettledExecuted)
			after, _ := w.stateAfter(write, settled.Revision)
			return after, nil
		}
	}
	return w.readOutcome(ctx, write)
}

func (w *ownerWriter) readOutcome(ctx context.Context, write *ownedWrite) (*ownedState, error) {
	found, err := w.client.GetMany(ctx, w.keys)
	for err != nil && pauseRandomly(ctx, w.rng, time.Second) {
		found, err = w.client.GetMany(ctx, w.keys)
	}
	got := describeKVs(ownedKeys(found.KVs).pick(w.keys)...)
	if err != nil || got == describeKVs(w.before.keys.pick(w.keys)...) {
		return nil, err
	}

	// Only a put shows its revision.
	minRevision, revision := w.before.revision+1, found.Revision
	for _, kv := range found.KVs {
		if kv.ModRevision > w.before.revision {
			minRevision, revision = kv.ModRevision, kv.ModRevision
		}
	}
	after, _ := w.stateAfter(write, revision)
	after.minRevision = minRevision
	for key := range found.KVs {
		if write.stepwise {
			after.keys[key] = w.before.keys[key]
		}
	}

	if want := describeKVs(after.keys.pick(w.keys)...); got != want || write.rejection != nil {
		return nil, fmt.Errorf("left %s, want no change or %s", got, want)
	}
	return after, nil
}

// unknownOutcomes returns all uncertain requests in an error. A stepwise deletion can have one for each shard.
func unknownOutcomes(err error) (unknown []*client.OutcomeUnknownError) {
	switch err := err.(type) { //nolint:errorlint // errors.As finds only the first one
	case *client.OutcomeUnknownError:
		return append(unknown, err)
	case interface{ Unwrap() error }:
		return unknownOutcomes(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, joined := range err.Unwrap() {
			unknown = append(unknown, unknownOutcomes(joined)...)
		}
	}
	return unknown
}

func (w *ownerWriter) lockName() string { return w.prefix + "lock" }

func (w *ownerWriter) acquireLock(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, w.CallTimeout)
	defer cancel()
	grant, err := w.client.AcquireLock(ctx, w.lockName(), client.LockRequest{TTL: 4 * time.Second, Try: true})
	w.record(history.CallLock, history.Current, err)
	if err != nil {
		return
	}

	if grant.Token <= w.lastToken {
		w.firstErr.set(fmt.Errorf("got fencing token %d after %d", grant.Token, w.lastToken))
	}
	w.Identities.Add("lease", grant.Lease)
	w.lock = grant
	w.lastToken = grant.Token
}
