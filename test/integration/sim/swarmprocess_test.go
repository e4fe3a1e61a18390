package sim

import (
	"bufio"
	"cmp"
	"context"
	"encoding/gob"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/check/cycles"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/replay"
	"github.com/kvd-io/kvd/test/harness/results"
)

// This file executes one run of the swarm in a process of its own, so that no other run can influence it.

const (
	// runEnv passes a runSpec to the process, as JSON.
	runEnv = "KVD_SWARM_RUN"
	// resultFile and clusterDir are in the directory of the process.
	resultFile = "result"
	clusterDir = "cluster"
)

// runSpec has everything that decides a run.
type runSpec struct {
	Seed        uint64
	Life        time.Duration
	Features    []string
	AwaitsHolds bool
}

// command returns the shell command that replays the run.
func (r runSpec) command() string {
	command := fmt.Sprintf("SEED=%d LIFE=%v FEATURES=%s make swarm", r.Seed, r.Life, strings.Join(r.Features, ","))
	if r.AwaitsHolds {
		command += " SHORT="
	}
	return command
}

// runResult is what the process of a run reports.
type runResult struct {
	Causes  map[string]string // first error of each kind of failure
	Traffic string
	Counts  results.Counts
	Windows map[int64]map[string]bool // see activity
	Paths   map[string]bool
	Files   map[string]string // history and schedule of a failed run, by file name
}

// fingerprint is equal for the replays of a run.
func (r runResult) fingerprint() string { return fmt.Sprint(r.Traffic, r.Counts, r.Causes) }

var (
	// framingLine matches the lines of package testing that would read as results of the search itself.
	framingLine = regexp.MustCompile(`^(=== [A-Z]+ |--- [A-Z]+: |PASS$|FAIL$|coverage: )`)
	crashLine   = regexp.MustCompile(`^(panic|fatal error): `)
)

// execute runs a process in dir, and copies its log to output. A process that crashes is a failed run, not an error.
func (r runSpec) execute(ctx context.Context, dir string, output io.Writer) (runResult, error) {
	spec, err := json.Marshal(r)
	if err != nil {
		return runResult{}, err
	}
	args := []string{"-test.run=^TestFaults$", "-test.v", "-test.gocoverdir=" + flag.Lookup("test.gocoverdir").Value.String()}
	cmd, err := replay.Command(ctx, r.Seed, dir, args...)
	if err != nil {
		return runResult{}, err
	}
	cmd.Env = append(cmd.Env, runEnv+"="+string(spec))

	log, err := cmd.StdoutPipe()
	if err != nil {
		return runResult{}, err
	}
	cmd.Stderr = cmd.Stdout
	if err := cmd.Start(); err != nil {
		return runResult{}, err
	}
	crash := copyLog(output, log)
	exit := cmd.Wait()
	if err := ctx.Err(); err != nil {
		return runResult{}, err
	}

	result, err := readResult(dir)
	if err := cmp.Or(exit, err); err != nil && len(result.Causes) == 0 {
		result.Causes = map[string]string{otherFailures: cmp.Or(crash, err.Error())}
	}
	return result, nil
}

// copyLog copies the log of a process until it ends. It returns the line that reports a crash, if there is one.
func copyLog(output io.Writer, log io.Reader) (crash string) {
	for lines := bufio.NewReader(log); ; {
		line, err := lines.ReadString('\n')
		text := strings.TrimSuffix(line, "\n")
		if crash == "" && crashLine.MatchString(text) {
			crash = text
		}
		if line != "" && !framingLine.MatchString(text) {
			fmt.Fprintln(output, strings.TrimPrefix(text, "    "))
		}
		if err != nil {
			return crash
		}
	}
}

func readResult(dir string) (result runResult, err error) {
	file, err := os.Open(filepath.Join(dir, resultFile))
	if err != nil {
		return runResult{}, err
	}
	defer file.Close()
	err = gob.NewDecoder(file).Decode(&result)
	return result, err
}

func writeResult(result runResult) error {
	file, err := os.Create(resultFile)
	if err != nil {
		return err
	}
	return errors.Join(gob.NewEncoder(file).Encode(result), file.Close())
}

// runInThisProcess is the other side of execute. It runs the cluster in a bubble, and then checks the recorded histories.
func runInThisProcess(t *testing.T, encodedSpec string) {
	var spec runSpec
	if err := json.Unmarshal([]byte(encodedSpec), &spec); err != nil {
		t.Fatalf("%s: %v", runEnv, err)
	}
	replay.Begin(t, spec.Seed)
	s := &swarm{
		t:           t,
		seed:        spec.Seed,
		features:    spec.Features,
		faultTime:   spec.Life,
		awaitsHolds: spec.AwaitsHolds,
		activity:    newActivity(),
		files:       make(map[string]fmt.Stringer),
	}
	s.configure()
	t.Log(s)

	// A failure in the bubble ends the test, so conclude the run in a deferred call.
	defer func() {
		if err := writeResult(s.conclude(t)); err != nil {
			t.Errorf("write the result: %v", err)
		}
	}()
	func() {
		defer s.clock.exitIfStuck(stuckLimit, s.faultTime+holdTimeout+s.scaled(time.Hour), spec.command())()
		replay.Test(t, s.run)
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

// configure draws the settings and the schedule.
func (s *swarm) configure() {
	dir := filepath.Join(os.TempDir(), clusterDir)
	if err := os.Mkdir(dir, 0o700); err != nil {
		s.t.Fatal(err)
	}
	s.config = s.baseConfig(dir)
	// The digest has a lock, which would hide races from the race detector.
	if replay.Available() {
		s.config.Traffic = new(memnet.Traffic)
	}

	s.recorder.OnServed = s.active
	for _, name := range s.features {
		if configure := features[name].configure; configure != nil {
			configure(s)
		}
	}
	s.drawSchedule()
}

// conclude reports the verdict after the cluster has stopped.
func (s *swarm) conclude(t *testing.T) runResult {
	result := runResult{
		Causes:  s.verdict.causes(t.Failed()),
		Counts:  results.Count(s.elapsed, &s.recorder, s.faultCounts),
		Windows: s.windows,
		Paths:   s.paths,
	}
	for _, err := range s.verdict.misses {
		t.Errorf("progress violation: %v", err)
	}
	if s.config.Traffic != nil {
		result.Traffic = s.config.Traffic.String()
		t.Log(result.Traffic)
	}
	if !t.Failed() {
		return result
	}

	result.Files = map[string]string{
		"configuration": s.String(),
		"registers":     history.FormatLines(s.recorder.Ops()),
		"lists":         history.FormatLines(s.recorder.Txns()),
		"schedule":      fmt.Sprintf("relative to %v:\n%v", s.scheduleStart, s.schedule),
	}
	for name, content := range s.files {
		result.Files[name] = content.String()
	}
	// Mounted disks disappear with this process.
	for name, d := range s.config.Disks {
		if err := os.CopyFS(filepath.Join(s.config.Dir, name), os.DirFS(d.Dir())); err != nil {
			t.Errorf("keep the disk of %s: %v", name, err)
		}
	}
	return result
}
