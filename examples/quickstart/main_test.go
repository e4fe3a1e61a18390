package main

import (
	"context"
	"errors"
	"io"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/examples/internal/exampletest"
	"github.com/kvd-io/kvd/server/kvdtest"
)

// TestWorker: the worker stores each job as the report.
func TestWorker(t *testing.T) {
	cluster := kvdtest.Start(t)
	session, err := concurrency.NewSession(cluster.Client())
	if err != nil {
		t.Fatal(err)
	}
	defer session.Close(t.Context())
	worker := exampletest.Start(t, func(ctx context.Context, out io.Writer) error { return run(ctx, cluster.Endpoints()[0], out) })

	for _, job := range []string{"draft", "final"} {
		if err := session.Queue("jobs").Push(t.Context(), []byte(job)); err != nil {
			t.Fatal(err)
		}
		worker.Expect("stored a report")

		report, err := cluster.Client().Get(t.Context(), "report")
		if err != nil {
			t.Fatal(err)
		}
		if string(report.Value) != job {
			t.Errorf("got the report %q, want %q", report.Value, job)
		}
	}
}

// TestReadme: the README's Go code is part of this program.
func TestReadme(t *testing.T) {
	readme, readmeErr := os.ReadFile("../../README.md")
	source, sourceErr := os.ReadFile("main.go")
	if err := errors.Join(readmeErr, sourceErr); err != nil {
		t.Fatal(err)
	}

	listings := regexp.MustCompile("(?s)```go\n(.+?)```").FindAllStringSubmatch(string(readme), -1)
	if len(listings) == 0 {
		t.Fatal("the README has no Go code")
	}
	for _, listing := range listings {
		if !strings.Contains(string(source), listing[1]) {
			t.Errorf("main.go does not contain the README's listing:\n%s", listing[1])
		}
	}
}
