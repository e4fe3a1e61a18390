package main

import (
	"reflect"
	"testing"
)

// TestBatchTests: each test of the chosen packages runs once, in its own environment, but with CI's seeds.
func TestBatchTests(t *testing.T) {
	got := batchTests([]bug{
		{foundBy: testRun{pkg: "b", pattern: "^TestB$/sub"}},
		{foundBy: testRun{pkg: "a", pattern: "^TestA$"}},
		{foundBy: testRun{pkg: "a", pattern: "^TestA$"}},
		{foundBy: testRun{pkg: "a", pattern: "^TestA$", env: []string{"SEEDS=", "LIFE=30s"}}},
		{foundBy: testRun{pkg: "other", pattern: "^TestOther$"}},
	}, []string{"./a", "./b"})

	want := []testBatch{
		{packages: []string{"./a", "./b"}, patterns: []string{"^TestA$", "^TestB$/sub"}},
		{packages: []string{"./a"}, patterns: []string{"^TestA$"}, env: []string{"LIFE=30s"}},
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
