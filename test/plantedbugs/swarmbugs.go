package main

import "time"

// swarmTest searches fresh seeds without knowing what the bug is.
var swarmTest = testRun{
	pkg:         "test/integration/sim",
	pattern:     "^TestFaults$",
	wantMessage: "violation: ",
	searchTime:  10 * time.Minute,
	env:         []string{"SEEDS=", "LIFE=", "DURATION="},
	searchEnv:   []string{"DURATION=1h"},
}

// narrowSwarm runs the swarm with fixed features, one fresh seed at a time.
func narrowSwarm(features, wantMessage string) testRun {
	return testRun{
		pkg:         swarmTest.pkg,
		pattern:     swarmTest.pattern,
		wantMessage: wantMessage,
		env:         []string{"SEEDS=", "DURATION=", "LIFE=30s", "VIRTUAL=30s", "FEATURES=" + features},
	}
}

var (
	staleReadsSwarm = narrowSwarm("owners,follower-reads,uneven-links,sudden-faults", "violation: owner .: stale")
	retriesSwarm    = narrowSwarm("owners,lost-responses", "violation: owner")
	txnsSwarm       = narrowSwarm("lists,bank,rooms,step-delays", anomalies)
)

// swarmBugs names the released bugs that the swarm must find, in addition to their regression tests.
var swarmBugs = []string{
	"floor-update-aborts",
	"one-shard-not-validated",
	"read-below-commit",
	"range-slot-not-checked",
	"rejected-branch-commits",
	"expired-record-rejects",
	"stale-pages-lose-keys",
	"pages-mix-snapshots",
	"stale-range-torn",
	"watch-skips-deletion",
	"range-sees-loop-writes",
	"gone-lease-returns",
	"zookeeper-successor-expires",
	"consul-created-twice",
	"consul-old-critical-timer",
	"queue-backlog-fails",
	"barrier-opens-for-one",
	"compacted-ack-not-taken",
}

const (
	orderedFeatures   = "dense-keys,blind-bursts,step-delays,sudden-faults,clock-skew,small-limits"
	sequencerFeatures = "dense-keys,blind-bursts,step-delays,uneven-links,clock-skew"
	transferFeatures  = "dense-keys,blind-bursts,leader-transfers,clock-skew"
)

// narrowSwarmBugs breaks each safety rule of marks, lazy cleanup, waves and ordered writes. The swarm must find these bugs from
// fresh seeds with the given features.
var narrowSwarmBugs = map[string]string{
	"mark-above-read":             "chain,clock-skew",
	"mark-after-first-read":       "chain,clock-skew",
	"lazy-resolve-confirmed":      "pairs,sudden-faults,process-faults",
	"wave-replies-mixed-up":       orderedFeatures,
	"results-are-ordered":         "dense-keys,blind-bursts",
	"ordered-applied-early":       orderedFeatures,
	"ordered-commit-aborted":      sequencerFeatures,
	"ordered-commit-not-stored":   sequencerFeatures,
	"ordered-revisions-fall":      sequencerFeatures,
	"orders-share-keys":           transferFeatures,
	"revision-of-other-sequencer": transferFeatures,
}

// swarmTestFor returns the swarm that searches for a bug.
func swarmTestFor(name string) testRun {
	features, isNarrow := narrowSwarmBugs[name]
	if !isNarrow {
		return swarmTest
	}
	test := narrowSwarm(features, swarmTest.wantMessage)
	test.searchTime = swarmTest.searchTime
	return test
}
