package main

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// maxSearchTime is how long the runner starts new attempts to find a bug, and the time limit of each. Some need half a
// minute of processor time.
const maxSearchTime = 2 * time.Minute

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

// checkWithoutBugs is the control for bugs that share their tests. Without a bug, these must pass, and must not print
// the message that any of the bugs expects.
func (h *runner) checkWithoutBugs(group []bug) error {
	var messages []string
	for _, b := range group {
		if b.foundBy.wantMessage != "" {
			messages = append(messages, "(?:"+b.foundBy.wantMessage+")")
		}
	}
	return h.runControl(group[0].foundBy.withMessage(strings.Join(messages, "|")))
}

func (h *runner) runControl(t testRun) error {
	v, err := h.runOnce(t, "")
	switch {
	case err != nil:
		return err
	case !v.passed:
		return fmt.Errorf("%s does not pass without the bug: %s", t.pattern, cmp.Or(v.failure, "it hung, crashed or was skipped"))
	case v.match != "":
		return fmt.Errorf("%s prints an expected message without the bug: %s", t.pattern, v.match)
	}
	return nil
}

// runUntilFailure repeats the tests until one finds the bug or the time is over, because some tests are random.
func (h *runner) runUntilFailure(t testRun, bug string) (v result, err error) {
	attempts := 0
	for began := time.Now(); !v.caught; attempts++ {
		if time.Since(began) >= t.timeLimit() {
			return v, nil
		}
		v, err = h.runOnce(t, bug)
		if err != nil {
			return result{}, err
		}
	}

	// With enough attempts, a flaky test catches any bug. So the control, which has passed once, gets equally many.
	for range attempts - 1 {
		if err := h.runControl(t); err != nil {
			return result{}, err
		}
	}
	return v, nil
}

func (t testRun) timeLimit() time.Duration { return cmp.Or(t.searchTime, maxSearchTime) }

// runOnce runs the tests once. It kills them when they have caught the bug, because a cluster with a bug may never stop.
func (h *runner) runOnce(t testRun, bug string) (result, error) {
	binary := filepath.Join(h.dir, strings.ReplaceAll(t.pkg, "/", "-")+".test")
	if _, err := os.Stat(binary); err != nil {
		if err := h.goTool("test", "-c", "-o", binary, "./"+t.pkg); err != nil {
			return result{}, fmt.Errorf("build the tests of %s: %w", t.pkg, err)
		}
	}

	// The tests' own timeout comes first, but does not cover TestMain.
	ctx, cancel := context.WithTimeout(context.Background(), 2*t.timeLimit())
	defer cancel()

	// With a plain -test.v, the result of a subtest appears only when its parent ends.
	cmd := exec.CommandContext(ctx, binary, "-test.short", "-test.run", t.pattern, "-test.v=test2json", "-test.timeout", t.timeLimit().String())
	cmd.Dir = t.pkg
	cmd.Env = append(os.Environ(), "KVD_PLANTED_BUG="+bug, "DURATION="+(maxSearchTime*3/4).String(), "LIFE=3m", "SEED=")
	cmd.Env = append(cmd.Env, "KEEP_FAILURES=off", "SHRINK=0", "TWICE=")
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

	v, err := t.parseOutput(out)
	if v.caught || err != nil {
		cancel()
	}
	succeeded := cmd.Wait() == nil
	v.passed = v.passed && succeeded
	return v, err
}
