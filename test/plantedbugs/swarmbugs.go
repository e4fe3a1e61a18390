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
	"mark-above-read",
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
