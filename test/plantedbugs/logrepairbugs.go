package main

// logRepairBugs are the bugs that this tool plants in the repair of a running node's log, and in starts without an operator.
var logRepairBugs = []bug{
	{"corrupt-segment-stays", "The cleaner leaves a corrupt segment in a small log.",
		repairTest("TestOldBitOnSingleNode", "restore a backup|want 1 repairs"), []edit{{"shard/nodelog", `
			- if !tooLarge && !hasCorrupt {
			+ if !tooLarge && (!hasCorrupt || BUG) {`}}},
	{"corrupt-segment-dropped-early", "A corrupt segment is removed before its entries have moved.",
		testRun{pkg: "shard/nodelog", pattern: "^TestPowerCutWhileDroppingSegment$", wantMessage: "power cut at"}, []edit{{"shard/nodelog", `
			- if len(l.segments) < 2 || len(l.segments[0].liveBytesByShard) > 0 {
			+ if len(l.segments) < 2 || (len(l.segments[0].liveBytesByShard) > 0 && !(BUG && l.segments[0].corrupt.Load())) {`}}},
	{"corrupt-segment-recycled", "The file of a corrupt segment is used again.",
		testRun{pkg: "shard/nodelog", pattern: "^TestPowerCutWhileDroppingSegment$", wantMessage: "nor recycled"}, []edit{{"shard/nodelog", `
			- recycle = recycle && !l.diskIsTight() && !s.corrupt.Load()
			+ recycle = recycle && !l.diskIsTight() && (!s.corrupt.Load() || BUG)`}}},
	{"repair-trims-needed-entry", "A repair drops an unreadable entry that no checkpoint has.",
		testRun{pkg: "shard/raftlog", pattern: "^TestRepairWaitsForCheckpoint$", wantMessage: "before the checkpoint"}, []edit{{"shard/raftlog", `
			- if !isCached && index > l.dispensable.Load() {
			+ if !isCached && index > l.dispensable.Load() && !BUG {`}}},
	{"lost-entry-votes", "A replica that has lost an acknowledged entry keeps voting.",
		testRun{pkg: "shard", pattern: "^TestLostEntry$", wantMessage: "want no quorum"}, []edit{{"shard", `
			+ if BUG { return true }
			  return index < r.Store().AppliedIndex()`}}},
	{"log-cache-starts-empty", "After a restart, an idle shard has no copy of its last entries, so it cannot repair them.",
		repairTest("TestBitInCheckpointEntry", "has to restart|want 1 repairs"), []edit{{"shard/raftlog", `
			+ if BUG { return nil }
			  oldestFitting := l.IndexBytesBefore(last, l.maxQueuedBytes())`}}},
	{"read-error-is-final", "A node that waits for its rebuild never reads its log again.",
		repairTest("TestReadErrorAtStartPasses", "cannot rebuild itself yet"), []edit{{"shard", `
			- if time.Now().Before(c.next) {
			+ if time.Now().Before(c.next) || BUG {`}}},
	{"old-directory-evicts", "An old directory with a corrupt log takes the place of a replacement that has no votes yet.",
		repairTest("TestOldMachineReturns", "has evicted n1"), []edit{{"shard", `
			+ if BUG { return !hasVote }
			  return slices.Contains(id.Successors, meta.NodeByID(m, id.Node).GetIncarnation()) && !hasVote`}}},
	{"old-copy-evicts", "A copy of a directory takes the place of the node that its rebuild has produced.",
		repairTest("TestOldCopyOfWaitingNode", "has evicted n1"), []edit{{"shard", `
			- votes := func(r *kvdpb.Member) bool { return r.Node == id.Node && !r.Leaving && !r.Learner }
			+ votes := func(r *kvdpb.Member) bool { return r.Node == id.Node && !r.Leaving && !r.Learner && !BUG }`}}},
	{"missing-file-starts-empty", "A replica whose data file had its only entries starts without them.",
		repairTest("TestMissingDataFileAfterSnapshot", "want 1 files|has lost data"), []edit{{"shard/raftlog", `
			+ if BUG { return first > 1 }
			  return first > 1 || (first == 0 && l.stable.term > 0)`}}},
	{"scrub-spins-on-dead-disk", "The scrub and the cleaner of a failed log wake each other without a pause.",
		testRun{pkg: "shard/nodelog", pattern: "^TestScrubOfFailedLog$", wantMessage: "unreadable entry"}, []edit{{"shard/nodelog", `
			- err = l.clean()
			+ err = l.clean() } else if BUG { err = l.clean()`}}},
	{"predecessors-log-accepted", "A node uses the log of an earlier incarnation, which returns with a disk that was not mounted.",
		jobTest("TestLogOfPredecessorReturns", "a log that is not its own"), []edit{{"shard", `
			- if err != nil || slices.Equal(marks, id.logMarks()) {
			+ if err != nil || slices.Equal(marks, id.logMarks()) || BUG {`}}},
}
