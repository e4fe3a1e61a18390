package jsonapi

import (
	"strings"
	"testing"
)

// TestSummarizeReason: a summary has the error, wherever a runtime prints it.
func TestSummarizeReason(t *testing.T) {
	const (
		status = "exit status 1: "
		frame  = "  File \"job.py\", line 3, in <module>\n    send(job['to'])\n         ~~~^^^^^^\n"
		python = "Traceback (most recent call last):\n" + frame
	)
	for reason, want := range map[string]string{
		"":                                    "",
		"card  declined":                      "card  declined",
		"2 fields are invalid:\n  to\n  from": "2 fields are invalid: to from",
		status + "connecting\nsending\ncurl: (7) refused\n": status + "curl: (7) refused",

		status + python + "KeyError: 'to'":                              status + "KeyError: 'to'",
		status + "ine 9, in main\n" + frame + "KeyError: 'to'":          status + "KeyError: 'to'",
		status + python + "smtp.Refused: 550\nsee the log\ncleaning up": status + "smtp.Refused: 550",
		"by hand: " + status + python + "KeyError: 'to'":                "by hand: " + status + "KeyError: 'to'",
		python + "KeyError: 'to'":                                       "KeyError: 'to'",

		status + python + "KeyError: 'to'\n\nDuring handling, another exception occurred:\n\n" + python + "OSError: full": status + "OSError: full",

		status + "+ Exception Group Traceback (most recent call last):\n  |   File \"job.py\", line 1\n  |     run()\n  | ExceptionGroup: 1 error\n" +
			"  +-+---- 1 ----\n    |   File \"job.py\", line 9\n    |     get()\n    | KeyError: 'to'\n    +--------": status + "KeyError: 'to'",

		status + "panic: no disk\n\ngoroutine 1 [running]:\nmain.main()\n\t/src/main.go:4 +0x25":                status + "panic: no disk",
		status + "thread 'main' panicked at main.rs:2:5:\nno disk\nnote: run with `RUST_BACKTRACE=1`":           status + "no disk",
		status + "job.js:1\nthrow e\n^\n\nError: no disk\n    at run (job.js:1:7)\n    at main\n\nNode.js v22":  status + "Error: no disk",
		status + "Exception: failed\n\tat Job.run\nCaused by: IOException: full\n\tat Disk.write\n\t... 1 more": status + "Caused by: IOException: full",
	} {
		if got := SummarizeReason(reason); got != want {
			t.Errorf("%q: got %q, want %q", reason, got, want)
		}
	}
}

func FuzzSummarizeReason(f *testing.F) {
	f.Add("exit status 1: a\n  File \"b\"\nc")
	f.Fuzz(func(t *testing.T, reason string) {
		if got := SummarizeReason(reason); strings.Contains(got, "\n") || len(got) > len(reason) {
			t.Errorf("%q: got %q, want one line that is no longer", reason, got)
		}
	})
}
