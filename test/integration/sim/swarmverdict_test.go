package sim

import (
	"cmp"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/test/harness/results"
)

// Kinds of failed runs. A run can be of several kinds.
const (
	safetyViolations = "safety violations"
	missedBounds     = "missed bounds"
	otherFailures    = "other failures" // such as a node that does not start
)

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

// conclude reports the verdict after the cluster has stopped, and saves the files of a failed run.
func (s *swarm) conclude(t *testing.T, failures *failedRuns) {
	v := &s.verdict
	if !t.Failed() && len(v.misses) == 0 {
		return
	}

	run := s.filesToKeep()
	keepsData := false
	add := func(kind string, cause error) {
		count := failures.add(kind, withCause(run.Command, cause))
		keepsData = keepsData || count <= maxKeptRuns
	}
	if v.violation != nil {
		add(safetyViolations, v.violation)
	} else if t.Failed() {
		add(otherFailures, nil)
	}
	if len(v.misses) > 0 {
		add(missedBounds, v.misses[0])
	}
	for _, err := range v.misses {
		t.Errorf("progress violation: %v", err)
	}

	if !keepsData {
		run.Dirs = nil
	}
	results.KeepFailure(t, run)
}

// withCause adds a shell comment to a command. A rerun may well pass, and CI systems may keep only the end of a long log.
func withCause(command string, cause error) string {
	if cause == nil {
		return command
	}
	return fmt.Sprintf("%s\n# %.500q", command, cause)
}

// failedRuns has the commands that repeat the failed runs of a search. It is safe for concurrent use.
type failedRuns struct {
	mu       sync.Mutex
	commands map[string][]string // by kind
}

// add returns the number of runs of this kind.
func (f *failedRuns) add(kind, command string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.commands == nil {
		f.commands = make(map[string][]string)
	}
	f.commands[kind] = append(f.commands[kind], command)
	fmt.Printf("run with %s: %s\n", kind, command) // a later panic would lose the list
	return len(f.commands[kind])
}

func (f *failedRuns) log(t *testing.T) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, kind := range []string{safetyViolations, missedBounds, otherFailures} {
		t.Logf("runs with %s: %d\n%s", kind, len(f.commands[kind]), strings.Join(f.commands[kind], "\n"))
	}
}
