package sim

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/replay"
	"github.com/kvd-io/kvd/test/harness/results"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// memtableBytes is so small that checkpoints, and truncations of the Raft log, happen often.
const memtableBytes = 8 << 10

// shortRetention keeps so little of the log that a follower needs a snapshot after some seconds away.
var shortRetention = shard.Retention{
	LogBytes:      1 << 20,
	LogEntries:    32,
	LogMinEntries: 16,
	Dedupe:        10 * time.Minute,
	DedupeRecords: 1 << 16,
	History:       time.Minute,
}

// Sizes of TestFaults, in virtual time unless noted otherwise.
const (
	defaultRuns    = 6
	defaultRunTime = 3 * time.Minute
	shortRunTime   = 30 * time.Second // used under -short
	recoverTimeout = time.Minute      // until all nodes are ready after the faults
	moveTimeout    = 2 * time.Minute  // until all replicas are where they should be
	quietTime      = 10 * time.Second // after that, until every client is served
	busyTime       = 2 * time.Second  // first part of quietTime, without pauses between requests
	stuckLimit     = 10 * time.Minute // real time; a virtual second must take less, even at the lowest priority on a busy host
	// unaimedRuns is how many runs of a search draw their features freely, before most aim at what is still missing.
	unaimedRuns = 30
	// checkTimeout limits the check of one tag, in real time. A linearizable history takes a thousandth of it, but
	// the host may be busy. A history that is not linearizable could take forever.
	checkTimeout = time.Minute
)

const cannotReplay = `seeds cannot replay, because this test was built without the edited Go runtime; "make swarm" builds it or says why it cannot`

// TestFaults is the swarm test. Each seed draws a subset of the workloads, settings and faults that the swarm*_test.go
// files register, and runs a cluster with them in a new process. A failed run does not end the search.
//
// By default, a few runs use each feature at least once. The environment changes that:
//
//   - DURATION is the real time of a search. Its later runs aim at the feature pairs and rare paths that are still missing.
//   - REACH searches until none is missing, and fails if that takes more than this number of runs.
//   - VIRTUAL is the total virtual time, and LIFE is the virtual time per run.
//   - SEED selects a single run.
//   - FEATURES lists the exact features of each run. WITH adds some, and WITHOUT removes some.
//   - TWICE is the number of runs that are replayed, and must give the same result.
//   - SHRINK is the real time for making failures smaller. By default, the replay of a printed command spends none.
func TestFaults(t *testing.T) {
	if spec := os.Getenv(runEnv); spec != "" {
		runInThisProcess(t, spec)
		return
	}

	s := &search{
		filter:   filterFromEnv(t),
		life:     durationFromEnv(t, "LIFE"),
		virtual:  durationFromEnv(t, "VIRTUAL"),
		duration: durationFromEnv(t, "DURATION"),
		maxRuns:  runsFromEnv(t, "REACH"),
		twice:    runsFromEnv(t, "TWICE"),
		summary:  results.NewSummary("virtual time", "runs"),
		reach:    newReach(),
	}
	if !s.aims() {
		s.life = cmp.Or(s.life, unlessShort(defaultRunTime, shortRunTime))
		s.virtual = cmp.Or(s.virtual, defaultRuns*s.life)
		s.life = min(s.life, s.virtual)
	}
	hasSeed := os.Getenv("SEED") != ""
	shrinkTime := durationFromEnv(t, "SHRINK")
	if os.Getenv("SHRINK") == "" && (!hasSeed || len(s.filter.exactly) == 0) {
		shrinkTime = defaultShrinkTime
	}

	if hasSeed {
		t.Run("run 1", func(t *testing.T) { s.runSeed(t, 1, nil) })
	} else {
		s.runSeeds(t)
	}

	s.reach.report(t, s.maxRuns > 0 && !hasSeed)
	s.summary.Log(t)
	s.failures.log(t)
	switch {
	case !replay.Available() && s.twice > 0:
		t.Errorf("TWICE: %s", cannotReplay)
	case !replay.Available():
		t.Log(cannotReplay)
	case shrinkTime > 0:
		s.failures.logSmallest(t, shrinkTime)
	}
}

// search has the settings and the reports of TestFaults.
type search struct {
	filter featureFilter
	life   time.Duration // 0: each seed draws its own
	twice  int64

	// One of these ends the search.
	virtual, duration time.Duration
	maxRuns           int64

	summary  *results.Summary
	reach    *reach
	failures failedRuns
}

// aims reports whether the search is long enough to aim at what is missing.
func (s *search) aims() bool { return s.duration > 0 || s.maxRuns > 0 }

// runSeeds runs new seeds on all processors.
func (s *search) runSeeds(t *testing.T) {
	began := time.Now()
	more := func(run int64) bool {
		switch {
		case s.maxRuns > 0:
			return run <= s.maxRuns && !s.reach.isComplete()
		case s.duration > 0:
			return time.Since(began) < s.duration
		}
		return time.Duration(run-1)*s.life < s.virtual
	}

	dealt := dealFeatures(defaultRuns)
	var started atomic.Int64
	var workers sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() {
			for run := started.Add(1); more(run); run = started.Add(1) {
				var preferred []string
				switch {
				case !s.aims() && run <= defaultRuns && !s.filter.narrows():
					preferred = dealt[run-1]
				case s.aims() && run > unaimedRuns && (run%3 != 0 || s.maxRuns > 0):
					preferred = s.reach.suggest(randomStream(seeded.NewSeed(t), run))
				}
				t.Run(fmt.Sprintf("run %d", run), func(t *testing.T) { s.runSeed(t, run, preferred) })
			}
		})
	}
	workers.Wait()

	if !s.aims() && s.summary.Runs() >= defaultRuns && !s.filter.narrows() {
		s.summary.CheckServed(t)
	}
}

// runSeed draws and executes the run with this number, and adds it to the reports.
func (s *search) runSeed(t *testing.T, number int64, preferred []string) {
	spec := runSpec{Seed: seeded.Seed(t)}
	spec.Features = s.filter.draw(spec.Seed, preferred)
	spec.Life = cmp.Or(s.life, drawLife(spec.Seed, spec.Features))
	spec.AwaitsHolds = !testing.Short() && randomStream(spec.Seed, "holds").IntN(100) == 0
	t.Logf("to repeat: %s", spec.command())

	dir := t.TempDir()
	result, err := spec.execute(t.Context(), dir, t.Output())
	if err != nil {
		t.Fatal(err)
	}
	if number <= s.twice && replay.Available() {
		s.checkReplay(t, spec, result, dir)
	}

	s.summary.Add(result.Counts, len(result.Causes) > 0)
	s.reach.add(spec.Features, &activity{windows: result.Windows, paths: result.Paths})
	if len(result.Causes) == 0 {
		return
	}

	t.Fail()
	kept := results.Run{Name: fmt.Sprintf("virtual-%d", spec.Seed), Command: spec.command(), Files: result.Files}
	for kind, cause := range result.Causes {
		if s.failures.add(kind, failure{spec, cause}) <= maxKeptRuns {
			kept.Dirs = []string{filepath.Join(dir, clusterDir)}
		}
	}
	results.KeepFailure(t, kept)
}

// checkReplay repeats the run that has left its files in dir. If the result differs, it keeps the files of both runs.
func (s *search) checkReplay(t *testing.T, spec runSpec, want runResult, dir string) {
	replayDir := t.TempDir()
	got, err := spec.execute(t.Context(), replayDir, io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	if got.fingerprint() == want.fingerprint() {
		t.Log("the replay is equal")
		return
	}

	t.Errorf("the replay differs:\ngot  %s\nwant %s", got.fingerprint(), want.fingerprint())
	if s.failures.add(differentReplays, failure{spec: spec}) <= maxKeptRuns {
		results.KeepFailure(t, results.Run{Name: fmt.Sprintf("replays-%d", spec.Seed), Command: spec.command(), Dirs: []string{dir, replayDir}})
	}
}

// drawLife returns for how long faults occur.
func drawLife(seed uint64, drawn []string) time.Duration {
	life := shortRunTime * time.Duration(oneOf(randomStream(seed, "life"), 1, 1, 1, 1, 1, 1, 1, 3))
	for _, name := range drawn {
		life = max(life, features[name].minLife)
	}
	return life
}

// durationFromEnv returns a duration from the environment, or 0 if the variable is not set.
func durationFromEnv(t *testing.T, name string) time.Duration {
	t.Helper()
	text := os.Getenv(name)
	if text == "" {
		return 0
	}
	d, err := time.ParseDuration(text)
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return d
}

// runsFromEnv returns a number of runs from the environment, or 0 if the variable is not set.
func runsFromEnv(t *testing.T, name string) int64 {
	t.Helper()
	runs, err := strconv.ParseInt(cmp.Or(os.Getenv(name), "0"), 10, 64)
	if err != nil {
		t.Fatalf("%s must be a number of runs: %v", name, err)
	}
	return runs
}
