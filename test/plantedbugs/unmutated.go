package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
)

// testBatch is one "go test" command for the tests of many bugs. They need the same environment.
type testBatch struct{ packages, patterns, env []string }

// batchTests groups the tests of the bugs in the given packages, whose paths begin with "./". The batches keep the order
// of the packages, so that the slowest can go first.
func batchTests(bugs []bug, packages []string) (batches []testBatch) {
	for _, pkg := range packages {
		for _, b := range bugs {
			if "./"+b.foundBy.pkg != pkg {
				continue
			}

			// A search for a bug clears SEEDS to get fresh seeds. Without a bug, CI's fixed seeds apply.
			env := slices.DeleteFunc(slices.Clone(b.foundBy.env), func(v string) bool { return v == "SEEDS=" })
			i := slices.IndexFunc(batches, func(batch testBatch) bool { return slices.Equal(batch.env, env) })
			if i < 0 {
				i = len(batches)
				batches = append(batches, testBatch{env: env})
			}
			batches[i].packages = appendNew(batches[i].packages, pkg)
			batches[i].patterns = appendNew(batches[i].patterns, b.foundBy.pattern)
		}
	}
	return batches
}

func appendNew(list []string, s string) []string {
	if slices.Contains(list, s) {
		return list
	}
	return append(list, s)
}

// runUnmutated runs the tests of the bugs in the given packages on the unchanged source.
func runUnmutated(packages []string) error {
	batches := batchTests(bugs, packages)
	if len(batches) == 0 {
		return fmt.Errorf("no bug has a test in the packages %v: name some, such as ./shard", packages)
	}

	var errs []error
	for _, batch := range batches {
		// Go splits a pattern into alternatives before it splits them into subtests.
		args := []string{"test", "-short", "-timeout", "20m", "-run", strings.Join(batch.patterns, "|")}
		cmd := exec.CommandContext(context.Background(), "go", append(args, batch.packages...)...)
		cmd.Env = append(os.Environ(), batch.env...)
		cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr

		what := strings.Join(slices.Concat(batch.env, batch.packages), " ")
		fmt.Println("testing", what)
		if err := cmd.Run(); err != nil {
			errs = append(errs, fmt.Errorf("test %s: %w", what, err))
		}
	}
	return errors.Join(errs...)
}
