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

// progressBugs deny service without breaking safety. There is one for each of the swarm's checks of progress.
var progressBugs = []bug{
	{"healthy-cluster-unavailable", "Stale reads fail immediately although the cluster is healthy.",
		narrowSwarm("registers,no-faults", "progress violation: outage .*stale get .*unavailable"), []edit{{"client", `
			  func (c *Client) GetWithInfo(ctx context.Context, key string, opts ...GetOption) (GetResult, error) {
			+ if BUG && len(opts) > 0 { return GetResult{}, ErrUnavailable }`}}},
	{"read-never-sent", "Stale reads wait for their deadlines without being sent.",
		narrowSwarm("registers,no-faults", "progress violation: outage .*stale get .*deadline exceeded"), []edit{{"client", `
			  func (c *Client) GetWithInfo(ctx context.Context, key string, opts ...GetOption) (GetResult, error) {
			+ if BUG && len(opts) > 0 { <-ctx.Done(); return GetResult{}, ctx.Err() }`}}},
	{"healthy-session-lost", "A session is lost at its first renewal.",
		narrowSwarm("recipes,no-faults", "progress violation: outage .*session lost"), []edit{{"client/concurrency", `
			  _, err = s.client.RenewLock(ctx, r.lock.name, r.lock.token, r.lease)
			  }
			+ if BUG { return client.ErrLeaseNotFound }`}}},
	{"slow-renewals", "Renewals miss their bound, but not the wider one of the dense keys in the same run.",
		narrowSwarm("dense-keys,leases,no-faults", "progress violation: a keep-alive of leases. took"), []edit{{"client/internal/cluster", `
			+ if BUG && t.Op == "keep-alive" { time.Sleep(2510 * time.Millisecond) }
			  t.Took = time.Since(t.Began)`}}},
	{"client-never-recovers", "After one read has timed out, a client rejects all reads.",
		narrowSwarm(recoveryFeatures, "progress violation: client . of counters was served no"), []edit{{"client", `
			+ func (c *Client) rejectsReads() bool { return BUG && c.gaveUp }
			  type Client struct {
			+ gaveUp bool`}, {"client", `
			  func (c *Client) GetWithInfo(ctx context.Context, key string, opts ...GetOption) (GetResult, error) {
			+ if c.rejectsReads() { return GetResult{}, ErrUnavailable }
			+ if BUG { defer func() { c.gaveUp = ctx.Err() != nil }() }`}}},
	{"backoff-never-ends", "After one read has timed out, a client backs off for a second before every read.",
		narrowSwarm(recoveryFeatures, "progress violation: the rate of counters fell"), []edit{{"client", `
			+ func (c *Client) delaysReads() bool { return BUG && c.backsOff }
			  type Client struct {
			+ backsOff bool`}, {"client", `
			  func (c *Client) GetWithInfo(ctx context.Context, key string, opts ...GetOption) (GetResult, error) {
			+ if c.delaysReads() { pause, cancel := context.WithTimeout(ctx, 1e9); <-pause.Done(); cancel() }
			+ if BUG { defer func() { c.backsOff = c.backsOff || ctx.Err() != nil }() }`}}},
}

const recoveryFeatures = "counters,client-partitions,lost-responses"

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

// narrowSwarmBugs breaks rules of marks, lazy cleanup, turns and durability. The swarm must find these bugs from
// fresh seeds with the given features.
var narrowSwarmBugs = map[string]string{
	"mark-above-read":               "chain,clock-skew",
	"mark-after-first-read":         "chain,clock-skew",
	"lazy-resolve-confirmed":        "pairs,sudden-faults,process-faults",
	"follower-responds-before-sync": "owners,volatile-disks,slow-syncs,sudden-faults",
	"pipeline-commits-before-sync":  "owners,volatile-disks,sudden-faults",
	"successor-has-backlog":         "owners,planned-changes",
	"turn-in-any-order":             "dense-keys,blind-bursts,no-faults",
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
