package main

// slowLeaderBugs are bugs in the comparison that chooses the leader.
var slowLeaderBugs = []bug{
	{"slow-leader-stays", "A leadership stays on a node that is much slower than the others.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSlowDisk$/^leader$/500ms", wantMessage: "moved 0 times, not 1"}, []edit{{"shard", `
			- return verdict.faster
			+ if BUG { return nil }
			+ return verdict.faster`}}},
	{"network-ignored", "A leader with a slow network keeps its shards.",
		testRun{pkg: "test/integration/sim", pattern: "^TestOneBadNode$/^loss_of_1_in_10$", wantMessage: "got a p99"}, []edit{{"shard", `
			- history.Add(d.transport.RoundTripTime(peer.Id))
			+ if !BUG { history.Add(d.transport.RoundTripTime(peer.Id)) }`}}},
	{"cpu-wait-ignored", "A leader that is paused without noticing slow round trips keeps its shards.",
		testRun{pkg: "shard", pattern: "^TestJudge$", wantMessage: "starved"}, []edit{{"shard", `
			  cpuWait := time.Duration(own.GetCpuWaitNs())
			+ if BUG { cpuWait = 0 }`}}},
	{"follower-disks-ignored", "A node counts as faster although it would wait for the same slow disks.",
		testRun{pkg: "shard", pattern: "^TestJudge$", wantMessage: "two slow disks"}, []edit{{"shard", `
			  roundTrip = max(roundTrip, follower.GetRoundTripNs()[leader])
			+ if BUG { follower = nil }`}}},
	{"borderline-node-flaps", "A slow node recovers as soon as it is just below the limit.",
		testRun{pkg: "shard", pattern: "^TestJudge$", wantMessage: "not recovered"}, []edit{{"shard", `
			- if !wasSlow || !isMuchSlower(doubledGap, other) {
			+ if !wasSlow || !isMuchSlower(doubledGap, other) || BUG {`}}},
	{"spokes-lead", "A node that reaches no quorum takes its shards back.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStar$", wantMessage: "elections"}, []edit{{"shard", `
			  roundTrip, reachable := own.GetRoundTripNs()[node]
			- if !reachable {
			+ if !reachable && !BUG {`}}},
	{"hiccup-moves-leader", "A single slow sync moves leaderships.",
		testRun{pkg: "test/integration/sim", pattern: "^TestDiskHiccups$", wantMessage: "moved"}, []edit{{"shard/latency", `
			+ if BUG { worstStretch = 0 }
			  intermittent := (sum - worstStretch) / time.Duration(samplesIn(timing.DiskWindow)-hiccup)`}}},
	{"slow-leader-returns-early", "A node that has yielded a shard takes it back as soon as it is briefly fast.",
		testRun{pkg: "test/integration/sim", pattern: "^TestDiskSlowAgain$", wantMessage: "led again after"}, []edit{{"shard", `
			- b.recordHandOver(r.ID(), slow)
			+ b.recordHandOver(r.ID(), slow && !BUG)`}}},
	{"hot-shard-goes-around", "A shard that overloads every leader is passed from node to node.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLoadFollowsLeader$", wantMessage: "the shard moved"}, []edit{{"shard", `
			- s.relievedAt = time.Now()
			+ if !BUG { s.relievedAt = time.Now() }`}}},
	{"successor-never-yields", "A node that has relieved a slow leader keeps the shard when it becomes slow itself.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSuccessorTurnsSlow$", wantMessage: "still leads"}, []edit{{"shard", `
			- s.relievedAt = time.Time{}
			+ if !BUG { s.relievedAt = time.Time{} }`}}},
	{"slow-disk-taken-for-overload", "A node whose disk turns slow right after a transfer keeps the shard.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSuccessorWithSlowDisk$", wantMessage: "still leads"}, []edit{{"shard", `
			- if time.Since(s.relievedAt) < repeatedLossWindow && verdict.cause != causeDisk {
			+ if time.Since(s.relievedAt) < repeatedLossWindow && (BUG || verdict.cause != causeDisk) {`}}},
	{"common-delay-moves-leader", "A delay that begins on all nodes at once moves leaderships.",
		testRun{pkg: "shard", pattern: "^TestAllNodesTurnSlow$", wantMessage: "elections"}, []edit{{"shard/latency", `
			- if len(h.samples) < recent {
			+ if len(h.samples) < recent || BUG {`}}},
	{"no-willing-leader", "A node declines a shard in favor of a faster one that declines it too.",
		testRun{pkg: "shard", pattern: "^TestDrainWhileFasterNodeDeclines$", wantMessage: "leads, want"}, []edit{{"shard", `
			- report.PostponedShards = d.postponed()
			+ if !BUG { report.PostponedShards = d.postponed() }`}}},
	{"stale-consent-to-lead", "A leader transfers a shard to a node that has declined it during the drain.",
		testRun{pkg: "shard", pattern: "^TestSuccessorDeclinesDuringDrain$", wantMessage: "want it declined"}, []edit{{"shard/consensus", `
			- if err := confirm(); err != nil {
			+ if err := confirm(); err != nil && !BUG {`}}},
	{"successor-has-backlog", "Leadership moves to a replica that has stored the log, but not applied it.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSuccessorAppliesSlowly$", wantMessage: "stalled"}, []edit{{"shard/consensus", `
			- if c.applied >= target {
			+ if c.applied >= target || BUG {`}}},
	{"transfer-starves", "A drain never completes if the followers apply more slowly than clients write.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSuccessorSlowerThanWrites$", wantMessage: "has not moved"}, []edit{{"shard/consensus", `
			- c.throttles = true
			+ c.throttles = !BUG`}}},
	{"transfer-over-slow-link", "A fast leader transfers a shard over a link that is too slow for the transfer.",
		testRun{pkg: "shard", pattern: "^TestNoRebalanceOverSlowLink$", wantMessage: "elections"}, []edit{{"shard", `
			  timeout := logEndTimeout
			+ if BUG { timeout = timing.PeerTimeout }`}}},
	{"drain-needs-fast-link", "A drained node keeps its shards if all other voters are far away.",
		testRun{pkg: "shard", pattern: "^TestDrainOverSlowLinks$", wantMessage: "still leads"}, []edit{{"shard", `
			- if _, slow := b.slowNode.verdict(r.ID()); slow || b.declineLead.has(declineDraining) {
			+ if _, slow := b.slowNode.verdict(r.ID()); slow || (b.declineLead.has(declineDraining) && !BUG) {`}}},
}
