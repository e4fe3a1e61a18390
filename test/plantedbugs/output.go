package main

import (
	"bufio"
	"cmp"
	"fmt"
	"io"
	"regexp"
	"strings"
)

// assertionPanic begins the output of a failed assertion, which ends a test before it can report the bug itself.
const assertionPanic = "panic: invariant violation: "

// maxLineBytes limits a line of the tests' output. Some failures print large values.
const maxLineBytes = 64 << 20

// eventLine matches the lines with which package testing begins a test's output, or reports its result.
var eventLine = regexp.MustCompile(`^(?:===|---) (RUN|CONT|NAME|PASS|SKIP|FAIL):? +(\S+)`)

// result is the result of one run of some tests.
type result struct {
	passed  bool   // all tests have ended, none has failed, and not all were skipped
	caught  bool   // a test has failed with the expected message, or an assertion has
	failure string // the failure that caught the bug, or else the first one
	match   string // the first line with the expected message, even if its test passed
}

// parseOutput reads the output of tests until they end or have caught the bug. t.Log and t.Error print alike, so the
// expected message counts only if the test that has printed it then fails.
func (t testRun) parseOutput(out io.Reader) (v result, err error) {
	wanted := regexp.MustCompile(t.wantMessage)
	// These have the first expected message and the first other error of each test that has not passed.
	matches, complaints := map[string]string{}, map[string]string{}
	test := ""
	anyPassed := false

	fail := func(name, message string, caught bool) {
		if caught || v.failure == "" {
			v.failure = fmt.Sprintf("%s %s: %s", t.pkg, name, message)
			v.caught = caught
		}
	}

	scan := bufio.NewScanner(out)
	scan.Buffer(nil, maxLineBytes)
	for !v.caught && scan.Scan() {
		// -test.v=test2json puts ^V before an event.
		line := strings.Trim(scan.Text(), "\x16 \t")
		if event := eventLine.FindStringSubmatch(line); event != nil {
			test = event[2]
			switch event[1] {
			case "FAIL":
				fail(test, cmp.Or(matches[test], complaints[test]), t.wantMessage == "" || matches[test] != "")
			case "PASS", "SKIP":
				anyPassed = anyPassed || event[1] == "PASS"
				delete(matches, test)
				delete(complaints, test)
			}
			continue
		}

		switch {
		case line == "PASS":
			v.passed = anyPassed && v.failure == ""
		case strings.HasPrefix(line, "panic:"), strings.HasPrefix(line, "fatal error:"):
			// A crash or a timeout fails all tests that are still running.
			fail(test, line, strings.HasPrefix(line, assertionPanic))
			for name, message := range matches {
				fail(name, message, true)
			}
		case t.wantMessage != "" && wanted.MatchString(line):
			matches[test] = cmp.Or(matches[test], line)
			v.match = cmp.Or(v.match, line)
		case isErrorLine(line):
			complaints[test] = cmp.Or(complaints[test], line)
		}
	}
	return v, scan.Err()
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
