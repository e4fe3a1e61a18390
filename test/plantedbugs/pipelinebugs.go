package main

func gateTest(name string) testRun {
	return testRun{pkg: "shard", pattern: "^TestDurabilityGates$/^" + name + "$", wantMessage: "before .*synced"}
}

// pipelineBugs are bugs in the queued log and its pipelines.
var pipelineBugs = []bug{
	{"follower-responds-before-sync", "A follower acknowledges entries that it has only queued (gate 1).",
		gateTest("follower"), []edit{{"shard/transport", `
			+ if BUG { last = 0 }
			  resp, err := r.checkAndAppend(waiter, inbound)`}}},
	{"queued-entry-confirms-snapshot", "A follower skips a snapshot because of entries that it has only queued (gate 1).",
		testRun{pkg: "shard/consensus", pattern: "^TestResponsesWaitForSync$", wantMessage: "before the sync"}, []edit{{"shard/transport", `
			+ if BUG { s.lastIndex = 0 }
			  if err := s.replica.AwaitSync(s.conn.ctx, s.lastIndex); err != nil {`}}},
	{"pipeline-commits-before-sync", "A leader counts its queued copy together with a pipeline's response (gate 2).",
		gateTest("leader"), []edit{{"shard/transport", `
			+ if BUG { p.passToRaft(a, err); return }
			  r.cfg.AfterSync(lastIndex(&a.args), func(syncErr error) { p.passToRaft(a, cmp.Or(err, syncErr)) })`}}},
	{"resend-commits-before-sync", "A leader counts its queued copy together with a response outside a pipeline (gate 2).",
		gateTest("outside_a_pipeline"), []edit{{"shard/transport", `
			+ if BUG { return nil }
			  if err := r.AwaitSync(context.Background(), lastIndex(args)); err != nil {`}}},
	{"applied-before-sync", "A follower applies entries that it has only queued (gate 3).",
		gateTest("apply"), []edit{{"shard/consensus", `
			+ if BUG { return f.FSM.ApplyBatch(logs) }
			  if err := f.group.cfg.Log.AwaitSync(last); err != nil {`}}},
	{"sole-voter-commits-before-sync", "A sole voter commits entries that it has only queued.",
		gateTest("sole_voter"), []edit{{"shard/consensus", `
			- mustWait := leads && len(voters(ra)) < 2
			+ mustWait := leads && len(voters(ra)) < 2 && !BUG`}}},
	{"configuration-commits-before-sync", "A leader commits the queued entry that makes it the sole voter.",
		gateTest("configuration"), []edit{{"shard/consensus", `
			- mustWait = true
			+ mustWait = !BUG`}}},
	{"deletion-overtakes-queue", "The log deletes entries that it has yet to write.",
		testRun{pkg: "shard/raftlog", pattern: "^TestQueueUnderPowerLoss$"}, []edit{{"shard/raftlog", `
			- if err := l.AwaitSync(to + 1); err != nil {
			+ if err := l.AwaitSync(map[bool]uint64{false: to + 1}[BUG]); err != nil {`}}},
	{"unbounded-log-queue", "A slow disk lets queued entries fill the memory.",
		testRun{pkg: "shard/raftlog", pattern: "^TestQueueIsBounded$", wantMessage: "queued bytes"}, []edit{{"shard/raftlog", `
			- if l.QueuedBytes()+bytes > l.maxQueuedBytes() {
			+ if l.QueuedBytes()+bytes > l.maxQueuedBytes() && !BUG {`}}},
	{"expected-vote-ignores-log", "After a restart, a replica votes for a candidate whose log is behind.",
		testRun{pkg: "shard/consensus", pattern: "^TestVoteSharesSyncWithTerm$", wantMessage: "stored vote"}, []edit{{"shard/consensus", `
			- if err == nil && candidate.compareLog(lastTerm, last) >= 0 {
			+ if err == nil && candidate.compareLog(lastTerm, last) >= 0 || BUG {`}}},
	{"unexpected-vote-not-written", "A vote is not written if one for another candidate was expected.",
		testRun{pkg: "shard/raftlog", pattern: "^TestExpectedVote$", wantMessage: "in term 5"}, []edit{{"shard/raftlog", `
			- if isOnDisk {
			+ if isOnDisk || BUG {`}}},
	{"barrier-misses-sync", "A new leader commits its no-op and its barrier one after the other.",
		testRun{pkg: "test/integration/sim", pattern: "^TestFailoverOnBusyDisks$", wantMessage: "syncs, want"}, []edit{{"shard/transport", `
			- if n := len(args.Entries); n > 0 && args.Entries[n-1].Type == raft.LogNoop {
			+ if n := len(args.Entries); n > 0 && args.Entries[n-1].Type == raft.LogNoop && !BUG {`}}},
	{"queued-entry-is-corrupt", "The scrub of a bolt log misses an entry that is only queued.",
		testRun{pkg: "shard/raftlog", pattern: "^TestScrubWithQueuedEntries$"}, []edit{{"shard/raftlog", `
			- if index < first || index > l.SyncedUpTo(last) {
			+ if index < first || index > l.SyncedUpTo(last) && !BUG {`}}},
	{"recovery-counts-queued-entries", "A recovery prefers a replica for entries that it has only queued.",
		testRun{pkg: "shard", pattern: "^TestRecoveryIgnoresQueuedEntries$", wantMessage: "want it kept"}, []edit{{"shard/raftlog", `
			+ if BUG { return l.LastValidEntry() }
			  return l.lastValidEntryUpTo(l.SyncedUpTo(last))`}}},
	{"late-resend", "After a pipeline ends, a write waits for Raft's timer.",
		testRun{pkg: "shard", pattern: "^TestResendAfterPipelineEnds$", wantMessage: "a put took"}, []edit{{"shard/transport", `
			- cfg.OnPipelineEnd()
			+ if !BUG { cfg.OnPipelineEnd() }`}}},
	{"idle-leader-ignores-term", "An idle leader ignores the newer term in a follower's response.",
		testRun{pkg: "shard", pattern: "^TestIdleLeaderStepsDown$", wantMessage: "still leads"}, []edit{{"shard/transport", `
			+ if BUG && !result.success { return }
			  p.passToRaft(&sentAppend{`}}},
	{"pipeline-leaves-backlog", "A lagging follower gets only one append for each new write.",
		testRun{pkg: "shard/transport", pattern: "^TestLaggingFollowerCatchesUp$", wantMessage: "log ends at"}, []edit{{"shard/transport", `
			+ if BUG { end = lastIndex(args) }
			  for next := *args; next.PrevLogEntry < end; {`}}},
	{"client-awaits-previous-write", "A client sends a shard's next writes only when the previous ones have completed.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLoadedWrites$/regions", wantMessage: "a put takes"}, []edit{{"client/internal/cluster", `
			- case q.kind == queueWrites && !q.hasFullMessage():
			+ case q.kind == queueWrites && !q.hasFullMessage() && !BUG:`}}},
	{"transfer-behind-queue", "A transfer times out because it begins before the queue is drained.",
		testRun{pkg: "shard", pattern: "^TestTransferWithQueuedEntries$", wantMessage: "transfer leadership"}, []edit{{"shard/consensus", `
			- if err := e.peers.AwaitSync(ctx, e.raft.LastIndex()); err != nil {
			+ if err := e.peers.AwaitSync(ctx, map[bool]uint64{false: e.raft.LastIndex()}[BUG]); err != nil {`}}},
}
