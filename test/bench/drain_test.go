package main

import (
	"strings"
	"testing"
)

// TestDrainVerifiesJobs: a measurement fails unless each job has run exactly once.
func TestDrainVerifiesJobs(t *testing.T) {
	for _, tc := range []struct{ name, script, wantErr string }{
		{"all", "echo 00 2; echo 1; read stop; echo stopped; read end", ""},
		{"lost", "echo 0 2", "1 jobs have not run"},
		{"twice", "echo 0 1 2; read stop; echo 1; echo stopped; read end", "job 1 has run twice"},
		{"foreign", "echo 0 1 3; read stop", "not the number of a job"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			program := drainProgram{command: []string{"sh", "-c", "echo ready; read start; " + tc.script}}
			workers, err := program.start(t.Context(), drainLoad{jobs: 3, processes: 1}, "queue")
			if err != nil {
				t.Fatal(err)
			}
			defer workers.kill()

			got := ""
			if _, err := workers.drain(); err != nil {
				got = err.Error()
			}
			if !strings.Contains(got, tc.wantErr) || (got != "" && tc.wantErr == "") {
				t.Errorf("got the error %q, want %q", got, tc.wantErr)
			}
		})
	}
}
