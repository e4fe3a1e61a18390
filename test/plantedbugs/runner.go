package main

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// maxSearchTime is how long the tests may search for a bug. Some need half a minute of processor time for each attempt.
const maxSearchTime = 2 * time.Minute

// assertionPanic begins the output of a failed assertion, which ends a test before it can report the bug itself.
const assertionPanic = "panic: invariant violation: "

// runner builds the tests with all bugs, and runs them with one bug switched on.
type runner struct{ dir, overlay string }

func newRunner(dir string) (*runner, error) {
	root, err := os.Getwd()
	if err != nil {
		return nil, err
	}
	changed, err := plantBugs(root, bugs)
	if err != nil {
		return nil, err
	}
	overlay, err := changed.write(dir)
	return &runner{dir: dir, overlay: overlay}, err
}

// goTool runs a go command on the source with the bugs.
func (h *runner) goTool(command string, args ...string) error {
	cmd := exec.CommandContext(context.Background(), "go", append([]string{command, "-overlay", h.overlay}, args...)...)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	return cmd.Run()
}

// checkWithoutBugs runs the tests without a bug. If one fails, it cannot prove that it finds a bug.
func (h *runner) checkWithoutBugs(chosen []bug) error {
	var done []string
	for _, b := range chosen {
		t := b.foundBy
		key := fmt.Sprint(t.pkg, t.pattern, t.env)
		if slices.Contains(done, key) {
			continue
		}
		done = append(done, key)
		v, err := h.runUntilFailure(t, "")
		if err == nil && v.firstFailure != "" {
			err = fmt.Errorf("without a bug: %s", v.firstFailure)
		}
		if err != nil {
			return err
		}
	}
	fmt.Printf("%d sets of tests pass without a bug\n", len(done))
	return nil
}

// result is the result of some tests.
type result struct {
	firstFailure string // the first test that failed, with its message; "": none
	caught       bool   // the failure has the expected message
}

// runUntilFailure repeats the tests until one finds the bug or the time is over, because some tests are random. It kills
// them when it has a result, because a cluster with a bug may never stop.
func (h *runner) runUntilFailure(t testRun, bug string) (v result, err error) {
	binary := filepath.Join(h.dir, strings.ReplaceAll(t.pkg, "/", "-")+".test")
	if _, err := os.Stat(binary); err != nil {
		if err := h.goTool("test", "-c", "-o", binary, "./"+t.pkg); err != nil {
			return v, err
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), cmp.Or(t.searchTime, maxSearchTime))
	defer cancel()
	for !v.caught && ctx.Err() == nil && err == nil {
		v, err = t.runOnce(ctx, binary, bug)
		if bug == "" {
			break
		}
	}
	return v, err
}

// runOnce runs the tests once.
func (t testRun) runOnce(ctx context.Context, binary, bug string) (result, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	cmd := exec.CommandContext(ctx, binary, "-test.short", "-test.run", t.pattern, "-test.v", "-test.count=1")
	cmd.Dir = t.pkg
	cmd.Env = append(os.Environ(), "KVD_PLANTED_BUG="+bug, "DURATION="+(maxSearchTime*3/4).String(), "LIFE=3m", "SEED=", "KEEP_FAILURES=off")
	cmd.Env = append(cmd.Env, t.env...)
	if bug != "" {
		cmd.Env = append(cmd.Env, t.searchEnv...)
	}

	out, err := cmd.StdoutPipe()
	if err != nil {
		return result{}, err
	}
	cmd.Stderr = cmd.Stdout
	if err := cmd.Start(); err != nil {
		return result{}, err
	}
	defer cmd.Wait() //nolint:errcheck // the output has the result
	defer cancel()
	return t.parseOutput(out), nil
}

// parseOutput returns the first test that failed, with the expected message if there was one, or else the first
// message of any error.
func (t testRun) parseOutput(out io.Reader) (v result) {
	wanted := regexp.MustCompile(t.wantMessage)
	complaint := ""
	scan := bufio.NewScanner(out)
	scan.Buffer(nil, 1<<20)

	for scan.Scan() {
		line := strings.TrimSpace(scan.Text())
		test, failed := strings.CutPrefix(line, "--- FAIL: ")
		switch {
		case failed:
			test, _, _ = strings.Cut(test, " ")
			v.firstFailure = strings.TrimSpace(t.pkg + " " + test + ": " + complaint)
			v.caught = v.caught || t.wantMessage == "" || (scan.Scan() && strings.HasPrefix(scan.Text(), assertionPanic))
			return v
		case strings.HasPrefix(line, "panic:"):
			v.firstFailure = t.pkg + ": " + line
			v.caught = v.caught || strings.HasPrefix(line, assertionPanic)
			return v
		case !v.caught && t.wantMessage != "" && wanted.MatchString(line):
			complaint, v.caught = line, true
		case complaint == "" && isErrorLine(line):
			complaint = line
		}
	}
	return v
}

// isErrorLine guesses whether a line is from t.Error or from t.Log.
func isErrorLine(line string) bool {
	for _, sign := range []string{
		"not linearizable", "were not checked", "deposed leader returns", "was acknowledged", "was served no", "not ready",
		"want", "differ", "could not", "corrupt",
	} {
		if strings.Contains(line, sign) {
			return true
		}
	}
	return false
}
