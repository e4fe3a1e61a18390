package history

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// Call is a kind of client call.
type Call string

// Calls. An increment reads a key and then does a conditional put.
const (
	CallGet            Call = "get"
	CallStaleGet       Call = "stale get"
	CallRange          Call = "range"
	CallPut            Call = "put"
	CallConditionalPut Call = "conditional put"
	CallDelete         Call = "delete"
	CallGetMany        Call = "get many"
	CallReadAtRevision Call = "read at a past revision"
	CallTxn            Call = "txn"
	CallAppend         Call = "append"
	CallIncrement      Call = "increment"
	CallLock           Call = "lock"
	CallGrant          Call = "grant"
	CallKeepAlive      Call = "keep alive"
	CallPush           Call = "push"
	CallPop            Call = "pop"
	CallBackup         Call = "backup"
	CallRequest        Call = "request" // of a workload that does not tell reads from writes
)

// IsWrite reports whether the call writes.
func (c Call) IsWrite() bool {
	return slices.Contains([]Call{CallPut, CallConditionalPut, CallDelete, CallAppend, CallIncrement, CallTxn, CallLock, CallGrant, CallPush}, c)
}

func callOf(op Op) Call {
	switch {
	case op.Kind == Range:
		return CallRange
	case op.Kind == Get && op.Stale:
		return CallStaleGet
	case op.Kind == Get:
		return CallGet
	case op.Kind == Delete:
		return CallDelete
	case op.Conditional:
		return CallConditionalPut
	default:
		return CallPut
	}
}

// calls counts the calls of all clients. The zero value is ready for use.
type calls struct {
	served, failed map[Call]int
	lastServed     map[worker]map[Call]time.Duration // when each kind of call last succeeded; negative: never
	servedAt       map[string][]time.Duration        // by work, in order
	lastErr        map[worker]error
	unexplainedErr error // first error that the table does not permit
}

// worker is a client that does one kind of work.
type worker struct {
	work   string
	number int
}

func (c worker) String() string { return fmt.Sprintf("client %d of %s", c.number, c.work) }

// add makes a client's kind of call known, if it is not yet.
func (c *calls) add(caller worker, call Call) {
	if c.lastServed == nil {
		c.served = map[Call]int{}
		c.failed = map[Call]int{}
		c.lastServed = map[worker]map[Call]time.Duration{}
		c.servedAt = map[string][]time.Duration{}
		c.lastErr = map[worker]error{}
	}

	if c.lastServed[caller] == nil {
		c.lastServed[caller] = map[Call]time.Duration{}
	}
	if _, known := c.lastServed[caller][call]; !known {
		c.lastServed[caller][call] = -1
	}
}

// ExpectCall makes CheckServed fail until a client is served. Otherwise it ignores a client whose first call has not ended.
func (r *Recorder) ExpectCall(work string, number int, call Call) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls.add(worker{work, number}, call)
}

// RecordCall records how a call ended. work is what the client does, and number identifies the client among those
// that do the same.
func (r *Recorder) RecordCall(work string, number int, call Call, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	now := r.Elapsed()
	c := &r.calls
	caller := worker{work, number}
	c.add(caller, call)

	effect, isPermitted := r.Disturbed.judge(Current, err)
	if effect == response {
		if r.OnServed != nil {
			r.OnServed(work)
		}
		c.served[call]++
		c.servedAt[work] = append(c.servedAt[work], now)
		c.lastServed[caller][call] = now
	} else {
		c.failed[call]++
		c.lastErr[caller] = err
	}
	if isPermitted {
		return
	}

	err = fmt.Errorf("%s of %v at %v: %w", call, caller, now, err)
	if effect == outage && r.OnOutage != nil {
		r.OnOutage(err)
	} else if c.unexplainedErr == nil {
		c.unexplainedErr = err
	}
}

// CallCounts returns how many requests of each kind were served, and how many failed.
func (r *Recorder) CallCounts() (served, failed map[Call]int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.calls.served), maps.Clone(r.calls.failed)
}

// ServedSince returns how many calls of each kind of work were served since a given time.
func (r *Recorder) ServedSince(since time.Duration) map[string]int {
	r.mu.Lock()
	defer r.mu.Unlock()

	counts := make(map[string]int)
	for work, times := range r.calls.servedAt {
		earlier, _ := slices.BinarySearch(times, since)
		counts[work] = len(times) - earlier
	}
	return counts
}

// CheckCalls combines CheckErrors and CheckServed.
func (r *Recorder) CheckCalls(since time.Duration) error {
	return errors.Join(r.CheckErrors(), r.CheckServed(since))
}

// CheckErrors returns the first error of a call that no disturbance of the run permits.
func (r *Recorder) CheckErrors() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.calls.unexplainedErr
}

// CheckServed returns an error if all reads or all writes of a client have failed since a given time. It leaves out stale reads,
// and clients whose work is listed in `except`.
func (r *Recorder) CheckServed(since time.Duration, except ...string) (err error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for caller, last := range r.calls.lastServed {
		if slices.Contains(except, caller.work) {
			continue
		}

		latest := map[bool]time.Duration{}
		for call, servedAt := range last {
			if call != CallStaleGet {
				latest[call.IsWrite()] = max(latest[call.IsWrite()], servedAt)
			}
		}
		for writes, servedAt := range latest {
			if servedAt < since {
				kind := map[bool]string{false: "read", true: "write"}[writes]
				err = errors.Join(err, fmt.Errorf("%v was served no %s since %v, the last one at %v", caller, kind, since, servedAt), r.calls.lastErr[caller])
			}
		}
	}
	return err
}
