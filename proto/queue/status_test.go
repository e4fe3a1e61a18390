package queue

import "testing"

// TestFailureIsReadable: a client of 1.5 shows the whole record as the reason.
func TestFailureIsReadable(t *testing.T) {
	for f, want := range map[Failure]string{
		{}:                                    "",
		{Reason: "declined"}:                  "declined",
		{Worker: "web:1"}:                     "[failed on kvd worker web:1]",
		{Reason: "declined", Worker: "web:1"}: "declined [failed on kvd worker web:1]",
	} {
		if got := string(f.Encode()); got != want {
			t.Errorf("%+v: got %q, want %q", f, got, want)
		}
	}
}

// TestFailureCannotBeForged: no reason names a worker, and no worker changes a reason.
func TestFailureCannotBeForged(t *testing.T) {
	parts := []string{"", " ", "é", "[", "]", workerMark, workerMark[1:], workerMark + "other]"}
	for _, head := range parts {
		for _, tail := range parts {
			for _, worker := range []string{"", " ", "web:1", "[::1]"} {
				want := Failure{Reason: head + tail, Worker: worker}
				if got := DecodeFailure(want.Encode()); got != want {
					t.Errorf("got %+q, want %+q", got, want)
				}
			}
			if got := DecodeFailure(Failure{Reason: "declined", Worker: head + tail}.Encode()).Reason; got != "declined" {
				t.Errorf("with the worker %q, got the reason %q, want declined", head+tail, got)
			}
		}
	}
}
