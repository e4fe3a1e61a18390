package sim

import (
	"cmp"
	"fmt"
	"strings"
	"sync"
	"testing"
)

// Kinds of failed runs. A run can be of several kinds.
const (
	safetyViolations = "safety violations"
	missedBounds     = "missed bounds"
	otherFailures    = "other failures"    // such as a node that does not start
	differentReplays = "different replays" // see TWICE
)

// failureKinds has the kinds that the process of a run reports.
var failureKinds = []string{safetyViolations, missedBounds, otherFailures}

const (
	// maxLoggedMisses bounds the output of a run, because one stall can delay thousands of calls.
	maxLoggedMisses = 20
	// maxKeptRuns is the number of runs of each kind whose data directories are saved.
	maxKeptRuns = 10
)

// verdict collects what one run has found.
type verdict struct {
	mu        sync.Mutex // guards the fields below
	violation error      // the first one
	misses    []error
}

// report fails the run with a safety violation if err is not nil.
func (s *swarm) report(err error) {
	s.t.Helper()
	if err == nil {
		return
	}
	s.t.Errorf("safety violation: %v", err)

	s.verdict.mu.Lock()
	defer s.verdict.mu.Unlock()
	s.verdict.violation = cmp.Or(s.verdict.violation, err)
}

// reportMiss notes a missed bound if err is not nil. The run fails only in conclude, because a failure in the bubble would skip
// the remaining safety checks.
func (s *swarm) reportMiss(err error) {
	if err == nil {
		return
	}
	v := &s.verdict
	v.mu.Lock()
	defer v.mu.Unlock()
	if len(v.misses) < maxLoggedMisses {
		v.misses = append(v.misses, err)
	}
}

// causes returns the first error of each kind. failed is whether the run's test has failed.
func (v *verdict) causes(failed bool) map[string]string {
	causes := make(map[string]string)
	if v.violation != nil {
		causes[safetyViolations] = v.violation.Error()
	} else if failed {
		causes[otherFailures] = ""
	}
	if len(v.misses) > 0 {
		causes[missedBounds] = v.misses[0].Error()
	}
	return causes
}

// failure is a failed run.
type failure struct {
	spec  runSpec
	cause string // empty if only the log has it
}

// String returns the command of the run, with the cause as a shell comment, because CI systems may keep only the end of a long log.
func (f failure) String() string {
	if f.cause == "" {
		return f.spec.command()
	}
	return fmt.Sprintf("%s\n# %.500q", f.spec.command(), f.cause)
}

// failedRuns has the failed runs of a search. Only add is safe for concurrent use.
type failedRuns struct {
	mu     sync.Mutex
	byKind map[string][]failure
}

// add returns the number of runs of this kind.
func (f *failedRuns) add(kind string, run failure) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.byKind == nil {
		f.byKind = make(map[string][]failure)
	}
	f.byKind[kind] = append(f.byKind[kind], run)
	fmt.Printf("run with %s: %v\n", kind, run) // an interrupted search would lose the list
	return len(f.byKind[kind])
}

func (f *failedRuns) log(t *testing.T) {
	kinds := failureKinds
	if len(f.byKind[differentReplays]) > 0 {
		kinds = append([]string{differentReplays}, kinds...)
	}
	for _, kind := range kinds {
		var list strings.Builder
		for _, run := range f.byKind[kind] {
			fmt.Fprintf(&list, "\n%v", run)
		}
		t.Logf("runs with %s: %d%s", kind, len(f.byKind[kind]), &list)
	}
}
