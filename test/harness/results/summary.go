// Package results keeps what random runs under faults leave: the files and the command to repeat a run that failed,
// and a one-line summary of all runs.
//
// This package is not a stable API; see docs/internals/formats.md.
package results

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/schedule"
)

// Summary adds up the results of many runs. It is safe for concurrent use.
type Summary struct {
	timeKind, runsLabel string // labels, such as "virtual time" and "runs"

	mu                   sync.Mutex    // guards what follows
	totalTime            time.Duration // total, in virtual or real time
	runCount             int           // number of runs
	outcomes             map[history.Outcome]int
	completedCalls       map[history.Call]int // requests that got a response
	callsWithoutResponse map[history.Call]int // requests that did not
	faults               map[schedule.Fault]int
	failedRuns           int
}

// NewSummary returns an empty summary. Its text will be "TIME of TIMEKIND in N RUNS".
func NewSummary(timeKind, runs string) *Summary {
	return &Summary{
		timeKind:             timeKind,
		runsLabel:            runs,
		outcomes:             map[history.Outcome]int{},
		faults:               map[schedule.Fault]int{},
		completedCalls:       map[history.Call]int{},
		callsWithoutResponse: map[history.Call]int{},
	}
}

// Counts has the numbers of one run.
type Counts struct {
	Elapsed          time.Duration
	Outcomes         map[history.Outcome]int
	Served, Unserved map[history.Call]int
	Faults           map[schedule.Fault]int
}

// Count returns the numbers of a run that has ended.
func Count(elapsed time.Duration, r *history.Recorder, faults map[schedule.Fault]int) Counts {
	served, unserved := r.CallCounts()
	return Counts{Elapsed: elapsed, Outcomes: r.CountOutcomes(), Served: served, Unserved: unserved, Faults: faults}
}

// Add adds the results of one run.
func (s *Summary) Add(run Counts, failed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.totalTime += run.Elapsed
	s.runCount++
	addTo(s.outcomes, run.Outcomes)
	addTo(s.completedCalls, run.Served)
	addTo(s.callsWithoutResponse, run.Unserved)
	addTo(s.faults, run.Faults)
	if failed {
		s.failedRuns++
	}
}

func addTo[K comparable](sum, more map[K]int) {
	for k, n := range more {
		sum[k] += n
	}
}

func (s *Summary) FailedRuns() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.failedRuns
}

// String returns the summary as one line.
func (s *Summary) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	ops := 0
	var outcomes, faults []string
	for _, o := range slices.Sorted(maps.Keys(s.outcomes)) {
		ops += s.outcomes[o]
		outcomes = append(outcomes, fmt.Sprintf("%d %v", s.outcomes[o], o))
	}
	for _, f := range slices.Sorted(maps.Keys(s.faults)) {
		faults = append(faults, fmt.Sprintf("%s %d", f, s.faults[f]))
	}
	return fmt.Sprintf("%v of %s in %d %s: %d operations checked (%s); faults: %s; failed: %d",
		s.totalTime.Round(time.Second), s.timeKind, s.runCount, s.runsLabel, ops, strings.Join(outcomes, ", "), strings.Join(faults, ", "), s.failedRuns)
}

// Runs returns the number of runs.
func (s *Summary) Runs() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.runCount
}

// Report calls CheckServed and Log.
func (s *Summary) Report(t testing.TB) {
	t.Helper()
	s.CheckServed(t)
	s.Log(t)
}

// CheckServed fails the test if all requests of some kind have failed.
func (s *Summary) CheckServed(t testing.TB) {
	t.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, call := range []history.Call{
		history.CallGet, history.CallStaleGet, history.CallRange, history.CallPut, history.CallConditionalPut,
		history.CallDelete, history.CallGetMany, history.CallAppend, history.CallIncrement,
	} {
		if s.completedCalls[call] == 0 {
			t.Errorf("no %s was served", call)
		}
	}
}

// Log logs the summary. If the environment variable SUMMARY names a file, it appends the summary there, too.
func (s *Summary) Log(t testing.TB) {
	t.Helper()
	s.mu.Lock()
	calls := []string{}
	for _, call := range slices.Sorted(maps.Keys(s.callsWithoutResponse)) {
		calls = append(calls, fmt.Sprintf("%s %d of %d", call, s.callsWithoutResponse[call], s.callsWithoutResponse[call]+s.completedCalls[call]))
	}
	s.mu.Unlock()
	t.Logf("calls that were not served: %s", strings.Join(calls, ", "))
	t.Log(s)

	path := os.Getenv("SUMMARY")
	if path == "" {
		return
	}
	file, err := os.OpenFile(path, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	if _, err := fmt.Fprintln(file, s); err != nil {
		t.Fatal(err)
	}
}
