package sim

import (
	"fmt"
	"hash/fnv"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/schedule"
)

// Resources that only exclude features. Package history has those that also permit errors.
const (
	nodeLog        = history.OtherResources << iota // the Raft log is in files that the simulator controls
	intactReplicas                                  // no replica loses its data
	nearbyNodes                                     // round trips are short
	slotOwners                                      // slots stay with their shards
	nameLookups                                     // DNS works
	memoryBudget                                    // no other feature sets or occupies it
	smallKeyspace                                   // there are few enough keys to copy, compare or replay them all
	fewDeletedKeys                                  // a slot move can scan them all in very small pages
)

// feature is a workload, a setting or a kind of fault that a seed of TestFaults may draw.
type feature struct {
	name    string
	percent int      // share of the densest seeds that draw it; for a workload, its weight among the workloads
	needs   []string // features that it turns on too
	// uses is what the feature cannot do without, and disturbs is what it takes from the others. Two features exclude each
	// other if one uses what the other disturbs. What a run disturbs also decides which errors it permits.
	uses, disturbs history.Resources
	// constant is set if the feature is in effect for the whole run. Other features are active when a request is
	// served under their name, or when they call swarm.active. A workload that is never active fails its run.
	constant bool
	// background is set if start only disturbs the cluster. Other features with a start function are workloads.
	background bool
	// paths lists the rare paths that the feature reports with swarm.reached. A long run must reach all of them.
	paths []string
	// minLife is how long a run must last for the timers of the feature to fire.
	minLife time.Duration

	configure func(s *swarm) // changes s.config or s.faults before the cluster starts
	start     func(s *swarm) // starts clients, once the cluster is ready
}

func (f feature) isWorkload() bool { return f.start != nil && !f.background }

func countWorkloads(names []string) (count int) {
	for name, f := range features {
		if f.isWorkload() && slices.Contains(names, name) {
			count++
		}
	}
	return count
}

var features = map[string]feature{}

// registerFeatures adds features to the swarm. Each file calls it in a package-level declaration.
func registerFeatures(added ...feature) bool {
	for _, f := range added {
		if _, exists := features[f.name]; exists {
			panic("duplicate feature " + f.name)
		}
		features[f.name] = f
	}
	return true
}

func featureNames() []string { return slices.Sorted(maps.Keys(features)) }

// withNeeds returns a feature and those that it needs.
func withNeeds(name string) []string {
	names := []string{name}
	for _, needed := range features[name].needs {
		names = append(names, withNeeds(needed)...)
	}
	return names
}

// compatible reports whether features can be in one run.
func compatible(names []string) bool {
	uses, disturbs := resourcesOf(names)
	return uses&disturbs == 0
}

func resourcesOf(names []string) (uses, disturbs history.Resources) {
	for _, name := range names {
		uses |= features[name].uses
		disturbs |= features[name].disturbs
	}
	return uses, disturbs
}

// disturbed returns what this run disturbs. Part of that depends on what its features have drawn.
func (s *swarm) disturbed() history.Resources {
	_, disturbs := resourcesOf(s.features)
	if !slices.Contains(s.faults, schedule.FullDisk) {
		disturbs &^= history.DiskSpace
	}
	if disturbs&slotOwners != 0 && s.config.Retention.Dedupe < s.maxCallTime() {
		disturbs |= history.Handovers
	}
	return disturbs
}

// isFaultless reports whether outages fail this run. That includes runs that have drawn neither noFaults nor any fault.
func (s *swarm) isFaultless() bool { return s.disturbed()&history.Service == 0 }

// checkWorkloadsRan returns an error if a workload was never active, because its checks would then pass for no reason.
func (s *swarm) checkWorkloadsRan() error {
	idle := slices.DeleteFunc(slices.Clone(s.features), func(name string) bool { return !features[name].isWorkload() || s.wasActive(name) })
	if len(idle) > 0 {
		return fmt.Errorf("these workloads did nothing: %s", strings.Join(idle, ", "))
	}
	return nil
}

func (a *activity) wasActive(name string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.ContainsFunc(slices.Collect(maps.Values(a.windows)), func(window map[string]bool) bool { return window[name] })
}

// randomStream returns a generator for one purpose, so that removing a feature does not change what the others draw.
func randomStream(seed uint64, purpose ...any) *rand.Rand {
	hash := fnv.New64a()
	fmt.Fprintln(hash, purpose...)
	return rand.New(rand.NewPCG(seed, hash.Sum64()))
}

func oneOf[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }

// featureFilter narrows what seeds draw.
type featureFilter struct{ exactly, with, without []string }

func filterFromEnv(t *testing.T) featureFilter {
	parse := func(variable string) []string {
		names := strings.FieldsFunc(os.Getenv(variable), func(r rune) bool { return r == ',' || r == ' ' })
		for _, name := range names {
			if _, ok := features[name]; !ok {
				t.Fatalf("%s: unknown feature %q; choose from %s", variable, name, strings.Join(featureNames(), ", "))
			}
		}
		return names
	}
	return featureFilter{exactly: parse("FEATURES"), with: parse("WITH"), without: parse("WITHOUT")}
}

func (f featureFilter) narrows() bool { return len(f.exactly)+len(f.with)+len(f.without) > 0 }

// draw returns the sorted features of a seed. It includes the preferred ones as far as the filter allows.
func (f featureFilter) draw(seed uint64, preferred []string) (drawn []string) {
	candidates := slices.Concat(f.with, f.exactly)
	if len(f.exactly) == 0 {
		candidates = append(candidates, preferred...)
		if countWorkloads(preferred) == 0 {
			candidates = append(candidates, drawWorkloads(seed)...)
		}
		// A setting must not bring its workload into every seed.
		for _, name := range drawBackground(seed) {
			if countWorkloads(slices.Concat(candidates, withNeeds(name))) == countWorkloads(candidates) {
				candidates = append(candidates, name)
			}
		}
	}

	for _, name := range candidates {
		extended := slices.Concat(drawn, withNeeds(name))
		if compatible(extended) && !slices.ContainsFunc(extended, func(name string) bool { return slices.Contains(f.without, name) }) {
			drawn = extended
		}
	}
	slices.Sort(drawn)
	return slices.Compact(drawn)
}

// drawBackground returns the settings and faults of a seed, in order of precedence.
func drawBackground(seed uint64) []string {
	rng := randomStream(seed, "background")
	density := oneOf(rng, 0.5, 1, 1)
	drawn := slices.DeleteFunc(featureNames(), func(name string) bool {
		return features[name].isWorkload() || 100*randomStream(seed, "draw", name).Float64() >= density*float64(features[name].percent)
	})
	rng.Shuffle(len(drawn), func(i, j int) { drawn[i], drawn[j] = drawn[j], drawn[i] })

	// A seed without faults would rarely win against every kind of fault.
	if i := slices.Index(drawn, noFaults); i > 0 {
		drawn[0], drawn[i] = drawn[i], drawn[0]
	}
	return drawn
}

// drawWorkloads returns the workloads of a seed. Most seeds have few, because CPU time grows with the number of clients.
func drawWorkloads(seed uint64) (drawn []string) {
	var weighted []string
	for _, name := range featureNames() {
		if features[name].isWorkload() {
			weighted = append(weighted, slices.Repeat([]string{name}, features[name].percent)...)
		}
	}

	rng := randomStream(seed, "workloads")
	for range oneOf(rng, 1, 1, 2, 2, 2, 3, 3, 6) {
		drawn = append(drawn, oneOf(rng, weighted...))
	}
	return drawn
}

// dealFeatures spreads all features over some runs, so that even a short test uses each of them.
func dealFeatures(runs int) [][]string {
	hands := make([][]string, runs)
	hands[runs-1] = []string{noFaults}
	hands[0] = []string{leaseLimits} // it excludes many workloads, so no hand would accept it later
	hands[1] = withNeeds(keyFlood)   // and this one excludes all moves of slots
	for i, name := range featureNames() {
		for offset := 0; offset < runs && name != noFaults && name != leaseLimits && name != keyFlood; offset++ {
			hand := &hands[(i+offset)%runs]
			if extended := slices.Concat(*hand, withNeeds(name)); compatible(extended) {
				*hand = extended
				break
			}
		}
	}
	return hands
}

// TestDrawFeatures checks that the default runs use every feature, and that a printed configuration can be repeated and narrowed.
func TestDrawFeatures(t *testing.T) {
	dealt := slices.Concat(dealFeatures(defaultRuns)...)
	for name, f := range features {
		for _, mentioned := range slices.Concat([]string{name}, f.needs) {
			if _, known := features[mentioned]; !known || !slices.Contains(dealt, mentioned) {
				t.Errorf("feature %q is unknown, or in none of the default runs", mentioned)
			}
		}
	}

	for seed := range uint64(100) {
		drawn := featureFilter{}.draw(seed, nil)
		if got := (featureFilter{exactly: drawn}).draw(seed, nil); !slices.Equal(got, drawn) {
			t.Errorf("seed %d repeats as %v, want %v", seed, got, drawn)
		}
		if got := (featureFilter{exactly: drawn, without: drawn[:1]}).draw(seed, nil); slices.Contains(got, drawn[0]) {
			t.Errorf("seed %d narrows to %v, want no %s", seed, got, drawn[0])
		}
	}
}

// TestIdleWorkload checks that a workload fails its run until one of its own requests is served. A fault may have no effect.
func TestIdleWorkload(t *testing.T) {
	s := &swarm{features: []string{"counters", "lists", "network-faults"}, activity: newActivity()}
	s.recorder.OnServed = s.active
	s.recorder.RecordCall("lists", 0, history.CallGet, nil)
	s.recorder.RecordCall("counters", 0, history.CallIncrement, client.ErrUnavailable)
	if got, want := fmt.Sprint(s.checkWorkloadsRan()), "these workloads did nothing: counters"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}

	s.recorder.RecordCall("counters", 0, history.CallIncrement, nil)
	if err := s.checkWorkloadsRan(); err != nil {
		t.Error(err)
	}
}
