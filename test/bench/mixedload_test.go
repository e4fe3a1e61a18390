package main

import (
	"context"
	"testing"
	"time"
)

// TestCallResult: a failed call counts as if it had taken until its deadline. Calls that began before the fault do not
// count.
func TestCallResult(t *testing.T) {
	fault := time.Now()
	afterFault := func(ms int) time.Time { return fault.Add(time.Duration(ms) * time.Millisecond) }
	calls := []madeCall{
		{afterFault(-100), 10 * time.Millisecond, nil},
		{afterFault(100), 20 * time.Millisecond, nil},
		{afterFault(200), time.Millisecond, context.DeadlineExceeded},
		{afterFault(300), 2600 * time.Millisecond, nil},
	}

	got, err := newCallResult("put", calls, fault, afterFault(1000))
	if err != nil || got.err != context.DeadlineExceeded { //nolint:errorlint // the very error
		t.Errorf("errors %v and %v, want the one of the failed call", err, got.err)
	}
	if want := "2,600 ms, 1/3, 2.8 s"; got.String() != want {
		t.Errorf("got %s, want %s", got, want)
	}

	runs := [][]callResult{{got}, {{median: 100, total: 2, longestGap: 1}}, {{median: 200, total: 2, longestGap: 4}}}
	if got, ok := medianResult(runs, 0); !ok || got.String() != "200 ms, 1/7, 2.8 s" {
		t.Errorf("medians %v, %v, want 200 ms, 1/7, 2.8 s", got, ok)
	}
	if _, ok := medianResult(runs, 1); ok {
		t.Error("there are medians of calls that were not made")
	}
}
