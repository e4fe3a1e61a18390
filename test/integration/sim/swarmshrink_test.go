package sim

import (
	"context"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

const (
	// defaultShrinkTime is the real time that a search spends on making its failures smaller.
	defaultShrinkTime = 5 * time.Minute
	minShrunkLife     = 5 * time.Second
	// symptomWords is how many words of two errors must be equal. Later words tend to name keys, clients and values.
	symptomWords = 2
)

// logSmallest shrinks the first failure of each kind, and logs the smallest command that fails in the same way.
func (f *failedRuns) logSmallest(t *testing.T, limit time.Duration) {
	kinds := slices.DeleteFunc(slices.Clone(failureKinds), func(kind string) bool { return len(f.byKind[kind]) == 0 })
	for _, kind := range kinds {
		ctx, cancel := context.WithTimeout(t.Context(), limit/time.Duration(len(kinds)))
		smallest := f.byKind[kind][0]
		shrinkRun(smallest.spec, func(candidate runSpec) bool {
			cause, failed := tryRun(ctx, t, candidate).Causes[kind]
			if !failed || symptom(cause) != symptom(smallest.cause) {
				return false
			}
			smallest = failure{candidate, cause}
			return true
		})

		if ctx.Err() != nil {
			t.Logf("shrinking ran out of time; SHRINK=1h before the next command continues it")
		}
		cancel()
		t.Logf("smallest run with %s: %v", kind, smallest)
	}
}

// tryRun returns the result of a run, and keeps nothing else. The result is empty if ctx is done.
func tryRun(ctx context.Context, t *testing.T, spec runSpec) runResult {
	dir := t.TempDir()
	result, err := spec.execute(ctx, dir, io.Discard)
	if err != nil && ctx.Err() == nil {
		t.Fatal(err)
	}
	_ = os.RemoveAll(dir) // frees memory early; the cleanup of TempDir reports errors
	return result
}

var plainWord = regexp.MustCompile(`^[a-zA-Z-]+:?$`)

// symptom returns the beginning of an error, without numbers and values.
func symptom(cause string) string {
	words := slices.DeleteFunc(strings.Fields(cause), func(word string) bool { return !plainWord.MatchString(word) })
	return strings.Join(words[:min(len(words), symptomWords)], " ")
}

// shrinkRun drops features and shortens the life of a run for as long as it still fails. It tries large steps first.
func shrinkRun(spec runSpec, stillFails func(runSpec) bool) runSpec {
	for {
		candidates := spec.smallerRuns()
		i := slices.IndexFunc(candidates, stillFails)
		if i < 0 {
			return spec
		}
		spec = candidates[i]
	}
}

// smallerRuns returns the run with half its life, and without each half, each quarter and finally each one of its features.
func (r runSpec) smallerRuns() (smaller []runSpec) {
	// A feature that lacks the life that it needs would fail for that reason.
	minLife := minShrunkLife
	for _, name := range r.Features {
		minLife = max(minLife, features[name].minLife)
	}
	if life := (r.Life / 2).Truncate(time.Second); life >= minLife {
		shorter := r
		shorter.Life = life
		smaller = append(smaller, shorter)
	}

	for size := len(r.Features) / 2; size > 0; size /= 2 {
		for dropped := range slices.Chunk(r.Features, size) {
			fewer := r
			fewer.Features = featureFilter{exactly: r.Features, without: dropped}.draw(r.Seed, nil)
			isListed := slices.ContainsFunc(smaller, func(other runSpec) bool { return slices.Equal(other.Features, fewer.Features) })
			if countWorkloads(fewer.Features) > 0 && !isListed {
				smaller = append(smaller, fewer)
			}
		}
	}
	return smaller
}

// TestShrink: a shrunk run has only the features and the life that its failure needs, and what these features need.
func TestShrink(t *testing.T) {
	filter := featureFilter{exactly: []string{"registers", "lists", "bank", "membership", "network-faults", "clock-faults"}}
	got := shrinkRun(runSpec{Seed: 1, Life: 3 * time.Minute, Features: filter.draw(1, nil)}, func(r runSpec) bool {
		return r.Life >= 20*time.Second && slices.Contains(r.Features, "lists") && slices.Contains(r.Features, "membership")
	})

	const want = "SEED=1 LIFE=22s FEATURES=five-nodes,lists,membership make swarm"
	if got.command() != want {
		t.Errorf("got %q, want %q", got.command(), want)
	}
}
