package sim

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/check/cycles"
	"github.com/kvd-io/kvd/test/harness/history"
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
	stuckLimit     = 2 * time.Minute  // real time; a virtual second must take less, even on a busy host
	// fullReachTime is the real time from which on the test must reach all feature pairs and rare paths.
	fullReachTime = time.Hour
	// checkTimeout limits the check of one tag, in real time. A linearizable history takes a thousandth of it, but
	// the host may be busy. A history that is not linearizable could take forever.
	checkTimeout = time.Minute
)

// TestFaults is the swarm test. Each seed draws a subset of the workloads, settings and faults that the swarm*_test.go
// files register, and runs a cluster with them. A failed run does not end the search.
//
// By default, a few runs use each feature at least once. The environment changes that:
//
//   - DURATION is the real time of all runs. After a quarter of it, most runs aim at the feature pairs and rare
//     paths that are still missing.
//   - VIRTUAL is the total virtual time, and LIFE is the virtual time per run.
//   - SEED selects a single run.
//   - FEATURES lists the exact features of each run. WITH adds some, and WITHOUT removes some.
func TestFaults(t *testing.T) {
	virtual, duration := durationFromEnv(t, "VIRTUAL"), durationFromEnv(t, "DURATION")
	life := durationFromEnv(t, "LIFE")
	if duration == 0 {
		life = cmp.Or(life, unlessShort(defaultRunTime, shortRunTime))
		virtual = cmp.Or(virtual, defaultRuns*life)
		life = min(life, virtual)
	}

	filter := filterFromEnv(t)
	summary := results.NewSummary("virtual time", "runs")
	reach := newReach()
	failures := new(failedRuns)
	defer failures.log(t)
	defer reach.report(t, duration >= fullReachTime && !filter.narrows())
	defer summary.Log(t)
	runSeed := func(t *testing.T, preferred []string) {
		s := &swarm{t: t, seed: seeded.Seed(t), activity: newActivity(), files: make(map[string]fmt.Stringer)}
		s.features = filter.draw(s.seed, preferred)
		s.faultTime = cmp.Or(life, s.drawLife())
		s.awaitsHolds = !testing.Short() && s.random("holds").IntN(100) == 0
		s.runAndCheck(summary, failures)
		reach.add(s.features, s.activity)
	}
	if os.Getenv("SEED") != "" {
		runSeed(t, nil)
		return
	}

	began := time.Now()
	more := func(run int64) bool {
		if duration > 0 {
			return time.Since(began) < duration
		}
		return time.Duration(run-1)*life < virtual
	}

	dealt := dealFeatures(defaultRuns)
	var started atomic.Int64
	var workers sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() {
			for run := started.Add(1); more(run); run = started.Add(1) {
				var preferred []string
				switch {
				case duration == 0 && run <= defaultRuns && !filter.narrows():
					preferred = dealt[run-1]
				case duration > 0 && time.Since(began) > duration/4 && run%3 != 0:
					preferred = reach.suggest(randomStream(seeded.NewSeed(t), run))
				}
				t.Run(fmt.Sprintf("run %d", run), func(t *testing.T) { runSeed(t, preferred) })
			}
		})
	}
	workers.Wait()

	if duration == 0 && summary.Runs() >= defaultRuns && !filter.narrows() {
		summary.CheckServed(t)
	}
}

// drawLife returns for how long faults occur.
func (s *swarm) drawLife() time.Duration {
	life := shortRunTime * time.Duration(oneOf(s.random("life"), 1, 1, 1, 1, 1, 1, 1, 3))
	for _, name := range s.features {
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

// runAndCheck runs the cluster in a bubble, and then checks the recorded histories.
func (s *swarm) runAndCheck(summary *results.Summary, failures *failedRuns) {
	t := s.t
	s.config = s.baseConfig(t.TempDir())
	s.recorder.OnServed = s.active
	for _, name := range s.features {
		if configure := features[name].configure; configure != nil {
			configure(s)
		}
	}
	s.drawSchedule()
	t.Log(s)

	// A failure in the bubble ends the test, so conclude the run in a deferred call.
	defer func() {
		s.conclude(t, failures)
		summary.Add(s.elapsed, &s.recorder, s.faultCounts, t.Failed())
	}()
	run := s.filesToKeep()
	defer results.KeepCommand(t, run)()
	func() {
		defer s.clock.exitIfStuck(stuckLimit, s.faultTime+holdTimeout+s.scaled(time.Hour), run.Command)()
		synctest.Test(t, s.run)
	}()
	s.t = t

	s.report(errors.Join(check.Registers(s.recorder.Ops(), checkTimeout), cycles.Check(s.recorder.Txns()), s.identities.Check()))
	for _, check := range s.historyChecks {
		s.report(check())
	}
	s.checkOnlyInjectedCorruption()
	s.noteRareMessages()
	t.Logf("clients ran for %v of %d virtual seconds", s.elapsed.Round(time.Second), s.clock.seconds.Load())
}

// filesToKeep returns what to keep if the run fails.
func (s *swarm) filesToKeep() results.Run {
	dirs := []string{s.config.Dir}
	for _, name := range slices.Sorted(maps.Keys(s.config.Disks)) {
		dirs = append(dirs, s.config.Disks[name].Dir())
	}

	files := map[string]string{
		"configuration": s.String(),
		"registers":     history.FormatLines(s.recorder.Ops()),
		"lists":         history.FormatLines(s.recorder.Txns()),
		"schedule":      fmt.Sprintf("relative to %v:\n%v", s.scheduleStart, s.schedule),
	}
	for name, content := range s.files {
		files[name] = content.String()
	}

	return results.Run{
		Name: fmt.Sprintf("virtual-%d", s.seed),
		Command: fmt.Sprintf("SEED=%d LIFE=%v FEATURES=%s go test -tags invariants ./test/integration/sim -run '^TestFaults$' -v",
			s.seed, s.faultTime, strings.Join(s.features, ",")),
		Files: files,
		Dirs:  dirs,
	}
}
