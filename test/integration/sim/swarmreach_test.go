package sim

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/shard"
)

// overlapWindow is the unit of virtual time in which two features must be active to count as overlapping.
const overlapWindow = 2 * time.Second

// rareMessages are log messages that prove that a rare path ran.
var rareMessages = []string{
	"installed a snapshot",
	"repaired a corrupt replica",
	"repaired the Raft log",
	"rebuilding the node from its peers",
	"it cannot rebuild itself yet",
	"log is behind the installed snapshot",
	"deleted a replica that is no longer assigned",
	"took ownership of slots",
	messageGathered,
	messageSplit,
	"deleting a large range of etcd keys",
	"a log write is stalled",
	"the disk is slow",
	"another node would commit much faster",
	"wall clock is too far out of sync",
	"released a history hold because it was not renewed",
}

// rareMetrics has, by path, the metric and label value that prove that it ran.
var rareMetrics = map[string][2]string{
	"intent committed after an inquiry": {"kvd_txn_settled_total", "executed"},
	"intent aborted after an inquiry":   {"kvd_txn_settled_total", "aborted"},
	"transaction deduplicated":          {"kvd_txn_attempts_total", "repeated"},
	"attempt ended by a conflict":       {"kvd_txn_attempts_total", "died"},
	"transaction took a turn":           {"kvd_txn_turns_total", ""},
	"void log entry":                    {"kvd_fsm_void_entries_total", ""},
	"log read from disk":                {"kvd_log_reads_total", "disk"},
	"rejection for lack of memory":      {"kvd_memory_rejected_total", ""},
}

// Rare states of replicas.
const (
	pathLeftovers       = "copy over leftovers"
	pathLeaseCheckpoint = "lease checkpoint"
)

// uncoveredPaths are reported if they run, but not required, because no feature makes them likely. The testing page lists them.
var uncoveredPaths = []string{pathLeftovers, "log is behind the installed snapshot", "transaction deduplicated", "void log entry"}

// maxSuggestedWorkloads bounds the CPU time of a run that aims at missing pairs.
const maxSuggestedWorkloads = 10

// pathConditions has the features that make a rare path likely, apart from the one that reports it.
var pathConditions = map[string][]string{
	"a log write is stalled":                             {"owners", "slow-disks"},
	"repaired a corrupt replica":                         {"owners", "corruption"},
	"repaired the Raft log":                              {"owners", "corrupt-logs"},
	"rebuilding the node from its peers":                 {"owners", "corrupt-logs"},
	"it cannot rebuild itself yet":                       {"owners", "corrupt-logs", "process-faults"},
	"the disk is slow":                                   {"owners", "slow-disks"},
	"another node would commit much faster":              {"owners", "gray-failures"},
	"released a history hold because it was not renewed": {"mirror", "process-faults"},
	"rejection for lack of memory":                       {"dense-requests"},
	"transaction took a turn":                            {blindBursts},
	"dedupe record expired":                              {"short-dedupe", "lost-responses"},
	"write over quota":                                   {"quotas"},
	"watch overflowed its buffer":                        {"small-pages"},
	"long lease expired":                                 {noFaults},
	"read-only Transact needed a latch":                  {blindBursts},
	messageGathered:                                      {hotPairs},
	messageSplit:                                         {"owners", defaultLayout},
	pathPipelined:                                        {"owners", "slow-syncs"},
	pathCommittedQueued:                                  {"owners", "slow-disks"},
	pathSettledIncrement:                                 {"client-partitions"},
	pathLeaseCheckpoint:                                  {"long-leases"},
}

func (s *swarm) noteRareStates(leader *shard.Replica) {
	for _, foreign := range leader.FSM().UnownedSlots() {
		if foreign.Move != 0 {
			s.active("slot-moves")
		}
		if foreign.Leftovers {
			s.reached(pathLeftovers)
		}
	}
	if leader.Leases().Clock() > 0 {
		s.reached(pathLeaseCheckpoint)
	}
}

func (s *swarm) noteRareMetrics(node string) {
	families := s.cluster.gather(node)
	for path, metric := range rareMetrics {
		if sumMetric(families, metric[0], metric[1]) > 0 {
			s.reached(path)
		}
	}
}

func (s *swarm) noteRareMessages() {
	for i := range s.config.Nodes {
		log, err := os.ReadFile(filepath.Join(s.config.Dir, fmt.Sprintf("n%d.log", i+1)))
		s.report(err)
		for _, message := range rareMessages {
			if bytes.Contains(log, []byte(message)) {
				s.reached(message)
			}
		}
	}
}

// activity records what happened in one run. It is safe for concurrent use.
type activity struct {
	mu      sync.Mutex
	windows map[int64]map[string]bool // active features
	paths   map[string]bool
}

func newActivity() *activity {
	return &activity{windows: make(map[int64]map[string]bool), paths: make(map[string]bool)}
}

// active notes that a feature is doing something now.
func (a *activity) active(name string) { a.activeSince(name, time.Now()) }

func (a *activity) activeSince(name string, since time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for window := since.UnixNano() / int64(overlapWindow); window <= time.Now().UnixNano()/int64(overlapWindow); window++ {
		if a.windows[window] == nil {
			a.windows[window] = make(map[string]bool)
		}
		a.windows[window][name] = true
	}
}

// reached notes that a rare path ran.
func (a *activity) reached(path string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.paths[path] = true
}

// reach counts the runs in which each pair of features overlapped, and in which each rare path ran.
type reach struct {
	mu           sync.Mutex
	pairs, paths map[string]int
}

func newReach() *reach {
	r := &reach{pairs: make(map[string]int), paths: make(map[string]int)}
	paths := slices.Concat(rareMessages, slices.Collect(maps.Keys(rareMetrics)), []string{pathLeftovers, pathLeaseCheckpoint})
	for a, f := range features {
		paths = append(paths, f.paths...)
		for b := range features {
			if a < b && compatible(slices.Concat(withNeeds(a), withNeeds(b))) {
				r.pairs[a+"+"+b] = 0
			}
		}
	}
	for _, path := range paths {
		if !slices.Contains(uncoveredPaths, path) {
			r.paths[path] = 0
		}
	}
	return r
}

func (r *reach) add(drawn []string, run *activity) {
	overlapped := make(map[string]bool)
	for _, window := range run.windows {
		active := slices.DeleteFunc(slices.Clone(drawn), func(name string) bool { return !window[name] && !features[name].constant })
		for i, b := range active {
			for _, a := range active[:i] {
				overlapped[a+"+"+b] = true
			}
		}
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	for pair := range overlapped {
		r.pairs[pair]++
	}
	for path := range run.paths {
		r.paths[path]++
	}
}

// suggest returns features for a run that may reach a missing path and many missing pairs, or nil if none is missing.
func (r *reach) suggest(rng *rand.Rand) (chosen []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	add := func(names ...string) {
		extended := slices.Clone(chosen)
		for _, name := range names {
			extended = append(extended, withNeeds(name)...)
		}
		if compatible(extended) && countWorkloads(extended) <= maxSuggestedWorkloads {
			chosen = slices.Compact(slices.Sorted(slices.Values(extended)))
		}
	}

	paths, pairs := unreached(r.paths), unreached(r.pairs)
	if len(paths) > 0 && (len(pairs) == 0 || rng.IntN(2) == 0) {
		path := oneOf(rng, paths...)
		for name, f := range features {
			if slices.Contains(f.paths, path) {
				add(name)
			}
		}
		add(pathConditions[path]...)
		return chosen
	}

	rng.Shuffle(len(pairs), func(i, j int) { pairs[i], pairs[j] = pairs[j], pairs[i] })
	// The pairs that lack only one feature come first, because a run has space for twice as many of those.
	for _, mayLackBoth := range []bool{false, true} {
		for _, pair := range pairs {
			a, b, _ := strings.Cut(pair, "+")
			lacksBoth := len(chosen) > 0 && !slices.Contains(chosen, a) && !slices.Contains(chosen, b)
			if len(chosen) < 2*maxSuggestedWorkloads && (mayLackBoth || !lacksBoth) {
				add(a, b)
			}
		}
	}
	return chosen
}

// isComplete reports whether all feature pairs and rare paths were reached.
func (r *reach) isComplete() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(unreached(r.pairs))+len(unreached(r.paths)) == 0
}

func unreached(counts map[string]int) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(counts)), func(name string) bool { return counts[name] > 0 })
}

// TestSuggestionsReachAllPairs checks that one run per feature can bring all features together.
func TestSuggestionsReachAllPairs(t *testing.T) {
	r := newReach()
	clear(r.paths)
	for seed := range uint64(len(features)) {
		run := newActivity()
		drawn := featureFilter{}.draw(seed, r.suggest(randomStream(seed)))
		run.windows[0] = make(map[string]bool)
		for _, name := range drawn {
			run.windows[0][name] = true
		}
		r.add(drawn, run)
		if len(unreached(r.pairs)) == 0 {
			t.Logf("%d runs reach all pairs", seed+1)
			return
		}
	}
	t.Errorf("got no run with %v, want all pairs", unreached(r.pairs))
}

// report logs the reach. If complete is set, the test fails for each pair or path that no run reached.
func (r *reach) report(t *testing.T, complete bool) {
	countsByKind := map[string]map[string]int{"feature pairs": r.pairs, "rare paths": r.paths}
	for _, kind := range slices.Sorted(maps.Keys(countsByKind)) {
		counts := countsByKind[kind]
		var reached, missed []string
		for _, name := range slices.Sorted(maps.Keys(counts)) {
			if counts[name] == 0 {
				missed = append(missed, name)
			} else {
				reached = append(reached, fmt.Sprintf("%s (%d)", name, counts[name]))
			}
		}

		t.Logf("reached %d of %d %s: %s", len(reached), len(counts), kind, strings.Join(reached, ", "))
		switch {
		case len(missed) == 0:
		case complete:
			t.Errorf("no run reached these %s: %s", kind, strings.Join(missed, ", "))
		case len(missed) < len(reached):
			t.Logf("missing %s: %s", kind, strings.Join(missed, ", "))
		}
	}
}
