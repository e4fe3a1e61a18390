package ageing

import (
	"fmt"
	"slices"
	"testing"
)

// checkLevelsOff returns an error if a size keeps growing. The first two fifths of the samples, of which there must be at
// least five, are the warm-up. The medians of the other three must not rise by more than slack twice in a row. The slack is
// absolute, because a large baseline would hide a slow leak from a ratio.
func checkLevelsOff(samples []int64, slack int64) error {
	var medians []int64
	for fifth := 2; fifth < 5; fifth++ {
		window := slices.Sorted(slices.Values(samples[fifth*len(samples)/5 : (fifth+1)*len(samples)/5]))
		medians = append(medians, window[len(window)/2])
	}
	if medians[1]-medians[0] > slack && medians[2]-medians[1] > slack {
		return fmt.Errorf("keeps growing: the medians are %v, want steps of at most %d", medians, slack)
	}
	return nil
}

// pendingAlerts counts the consecutive samples in which the condition of each alert has held.
type pendingAlerts map[string]int

// samplesToFire stands in for the "for" clause of a rule. At 10 s per sample, it is shorter than any of them.
const samplesToFire = 3

// observe records the conditions that hold in a sample, and returns the alerts that begin to fire.
func (p *pendingAlerts) observe(holding []string) (firing []string) {
	next := pendingAlerts{}
	for _, alert := range holding {
		next[alert] = (*p)[alert] + 1
		if next[alert] == samplesToFire {
			firing = append(firing, alert)
		}
	}
	*p = next
	return firing
}

// Steady growth fails a run, even above a large baseline or under a sawtooth. A warm-up, a single step or a spike does not.
func TestCheckLevelsOff(t *testing.T) {
	for name, c := range map[string]struct {
		size  func(i int64) int64
		leaks bool
	}{
		"constant":            {func(int64) int64 { return 100 }, false},
		"warm-up":             {func(i int64) int64 { return 100 * min(i, 40) }, false},
		"sawtooth":            {func(i int64) int64 { return 100 * (i % 7) }, false},
		"one step":            {func(i int64) int64 { return 1000 * (i / 70) }, false},
		"final spike":         {func(i int64) int64 { return 1000 * (i / 88) }, false},
		"within the slack":    {func(i int64) int64 { return i / 2 }, false},
		"slow leak":           {func(i int64) int64 { return 1e6 + i }, true},
		"leak under sawtooth": {func(i int64) int64 { return 100*(i%6) + i }, true},
	} {
		var samples []int64
		for i := range int64(90) {
			samples = append(samples, c.size(i))
		}
		if err := checkLevelsOff(samples, 10); (err != nil) != c.leaks {
			t.Errorf("%s: got %v, want an error: %t", name, err, c.leaks)
		}
	}
}

// An alert fires once, and only if its condition holds without interruption.
func TestPendingAlerts(t *testing.T) {
	var pending pendingAlerts
	var fired []string
	for _, holding := range [][]string{{"brief"}, {"brief", "lasting"}, {"lasting"}, {"brief", "lasting"}, {"lasting"}} {
		fired = append(fired, pending.observe(holding)...)
	}
	if want := []string{"lasting"}; !slices.Equal(fired, want) {
		t.Errorf("got %v, want %v", fired, want)
	}
}
