package main

// repairTest runs one of the simulator's tests of corrupt replicas.
func repairTest(name, wantMessage string) testRun {
	return testRun{pkg: "test/integration/sim", pattern: "^" + name + "$", wantMessage: wantMessage}
}

// repairBugs are the bugs that this tool plants in the detection and the repair of corruption.
var repairBugs = []bug{
	{"page-sums-ignored", "A file whose pages do not match their sums passes.",
		testRun{pkg: "store", pattern: "^TestEveryLostWriteIsFound$"}, []edit{{"store", `
			- if (part == allParts || part == i) && s[i] != counted[i] {
			+ if (part == allParts || part == i) && s[i] != counted[i] && !BUG {`}}},
	{"rewrite-hides-corruption", "A rewrite gives corrupt pages valid sums.",
		testRun{pkg: "store", pattern: "^TestStalePageDoesNotSpread$"}, []edit{{"store", `
			+ if BUG { return size, nil }
			  return size, verify()`}}},
	{"corrupt-hints-kept", "A repaired replica replays the lookups in its corrupt file.",
		testRun{pkg: "store", pattern: "^TestCreateRemovesHints$"}, []edit{{"store", `
			+ if BUG { hints = nil }
			  for _, name := range hints {`}}},
	{"scrub-skipped", "The scrub reads nothing.",
		repairTest("TestScrubFindsCorruption", "want 1 files"), []edit{{"shard", `
			+ if BUG { continue }
			  if err := r.Store().Scrub(ctx, part); err != nil {`}}},
	{"unverified-leads", "A replica serves before its file is verified, although another one could.",
		repairTest("TestUnverifiedReplicaDoesNotServe", "want"), []edit{{"shard/replica", `
			+ if BUG { return nil }
			  successor, err := r.cfg.Host.VerifiedVoter(ctx, r)`}}},
	{"unverified-stale-reads", "A follower serves stale reads before its file is verified.",
		repairTest("TestUnverifiedReplicaDoesNotServe", "the unverified replica serves"), []edit{{"shard/replica", `
			- if !r.mayServeReads() {
			+ if !r.mayServeReads() && !BUG {`}}},
	{"unverified-reads-at-revision", "A follower serves reads at a revision before its file is verified.",
		repairTest("TestUnverifiedFollowerDoesNotServeRevisions", "the unverified replica serves"), []edit{{"shard/replica", `
			- if rev != 0 && rev <= r.store.Revision() && r.mayServeReads() {
			+ if rev != 0 && rev <= r.store.Revision() && (r.mayServeReads() || BUG) {`}}},
	{"unverified-gives-slots", "Slots move away from a leader before its file is verified.",
		repairTest("TestUnverifiedLeaderDoesNotGiveSlots", "key not found"), []edit{{"shard/replica", `
			- case !r.store.Verified():
			+ case !r.store.Verified() && !BUG:`}}},
	{"retired-replica-waits", "A request keeps waiting for an intent of a replica that was found corrupt.",
		repairTest("TestWaitForIntentEndsWithRepair", "want Unavailable"), []edit{{"shard/replica", `
			- stop := context.AfterFunc(r.lifetime, func() { cancel(r.NotLeader()) })
			+ stop := context.AfterFunc(r.lifetime, func() { if !BUG { cancel(r.NotLeader()) } })`}}},
	{"repair-leaves-gap", "A repair accepts a file that the local log does not continue.",
		repairTest("TestRepairFromLaggingOrNewerReplica", "want"), []edit{{"shard", `
			- if meta.Index < minIndex {
			+ if meta.Index < minIndex && !BUG {`}}},
	{"repair-keeps-term", "A repaired replica has entries of a term that it has not stored.",
		repairTest("TestRepairFromLaggingOrNewerReplica", "is not ready"), []edit{{"shard/raftlog", `
			+ if BUG { return nil }
			  return l.setTerm(term)`}}},
	{"last-copy-pruned", "A full disk makes a node delete a corrupt file before the replica is repaired.",
		repairTest("TestCorruptionIsRemembered", "even on a full disk"), []edit{{"shard", `
			- if !isDue || mayBeLastCopy(f.shard) {
			+ if !isDue || (mayBeLastCopy(f.shard) && !BUG) {`}}},
	{"repair-discards-early", "A repair deletes the corrupt file for its space although no majority is verified.",
		repairTest("TestRepairTakesSpaceOfCorruptFile", "want"), []edit{{"shard", `
			- return 2*verified > len(voters)
			+ return 2*verified > len(voters) || BUG`}}},
	{"outvoted-file-reused", "A file that has lost a comparison goes back in use.",
		repairTest("TestOutvotedFileIsNotReused", "want"), []edit{{"shard", `
			- if errors.Is(cause, errOutvoted) {
			+ if errors.Is(cause, errOutvoted) && !BUG {`}}},
	{"panic-quarantines", "A software fault in a read counts as disk damage.",
		testRun{pkg: "store", pattern: "^TestPanicInRead$"}, []edit{{"store", `
			+ if BUG { return s.fail(err) }
			  return s.diagnose(ctx, err)`}}},
	{"apply-fault-quarantines", "A software fault while applying an entry counts as disk damage.",
		repairTest("TestFaultInApplyKeepsFile", "files in the quarantine"), []edit{{"shard", `
			- if store.MayBeSoftwareFault(cause) {
			+ if store.MayBeSoftwareFault(cause) && !BUG {`}}},
	{"replaced-replica-counts", "Two of three nodes are replaced, because the old replicas of the first still respond.",
		testRun{pkg: "shard/planner", pattern: "^TestReplacedReplicaIsNotHealthy$", wantMessage: "want to wait"}, []edit{{"shard/planner", `
			- case slices.ContainsFunc(s.members, func(r replica) bool { return r.ID == m.ID && r.lost }):
			+ case slices.ContainsFunc(s.members, func(r replica) bool { return r.ID == m.ID && r.lost && !BUG }):`}}},
	{"closed-shard-fails-probe", "A single node with one closed shard drops out of its load balancer.",
		repairTest("TestLastCopy", "want SERVING"), []edit{{"shard", `
			- if n.servesAllOpenShards() {
			+ if n.servesAllOpenShards() && !BUG {`}}},
	{"corrupt-write-looks-torn", "After a crash, a log forgets the last write that its scrub has found corrupt.",
		testRun{pkg: "shard/nodelog", pattern: "^TestScrubOfLastWrite$"}, []edit{{"shard/nodelog", `
			+ if BUG { return nil }
			  return l.submit(&request{kind: kindSync})`}}},
	{"rebuild-founds-cluster", "Nodes with corrupt logs forget their cluster.",
		repairTest("TestRebuildNeedsMajority", "want|cannot rebuild"), []edit{{"shard", `
			+ if BUG { old.ClusterID = "" }
			  n.logScrubber.setCorruption(cause)`}}},
	{"rebuild-deletes-lost-writes", "A rebuilt node deletes its files from before a recovery.",
		repairTest("TestRebuildAfterRecovery", "want the files"), []edit{{"shard", `
			- if generation != n.Map().Generation {
			+ if generation != n.Map().Generation && !BUG {`}}},
	{"repair-waits-forever", "Corrupt replicas wait for an intact one that can never catch up.",
		repairTest("TestIntactReplicaTooFarBehind", "lack acknowledged writes"), []edit{{"shard", `
			- case rp.intactMinorityIsBehind(shard, peers):
			+ case rp.intactMinorityIsBehind(shard, peers) && !BUG:`}}},
	{"repair-counts-on-log", "Corrupt replicas wait for entries that an intact one has logged, but cannot apply without them.",
		repairTest("TestIntactReplicaTooFarBehind", "lack acknowledged writes"), []edit{{"shard", `
			- newestIntact = max(newestIntact, cmp.Or(peer.AppliedIndex, peer.LastIndex))
			+ newestIntact = max(newestIntact, cmp.Or(peer.AppliedIndex, peer.LastIndex)); if BUG { newestIntact = peer.LastIndex }`}}},
	{"minority-outvotes", "A comparison declares replicas corrupt without a majority.",
		repairTest("TestComparisonWithoutMajority", "has given up"), []edit{{"shard", `
			- if 2*len(agreeing) > len(voters) {
			+ if 2*len(agreeing) > len(voters) || BUG {`}}},
}
