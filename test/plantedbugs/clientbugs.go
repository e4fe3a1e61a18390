package main

// clientBugs are bugs in the responses that the client library gives after lost responses, moved slots and lost locks.
var clientBugs = []bug{
	{"one-address-switches-cluster", "While its cluster is down, a client switches to another one behind the same load balancer.",
		testRun{pkg: "test/integration/client", pattern: "^TestOneAddressNeverSwitches$", wantMessage: "want ErrMixedClusters"},
		[]edit{{"client/internal/cluster", `
			- if 2*len(found[id]) > total && len(different) >= minAddrs {
			+ if 2*len(found[id]) > total && (BUG || len(different) >= minAddrs) {`}}},
	{"old-cluster-gets-requests", "A cluster whose nodes may ignore a TTL gets a put that has one.",
		testRun{pkg: "test/integration/client", pattern: "^TestOldClusterGetsNoRequest$"}, []edit{{"client/internal/cluster", `
			- if !table.servesData() {
			+ if table == nil || (!table.servesData() && !BUG) {`}}},
	{"redialed-link-passed", "An endpoint's link counts as verified although it has reconnected since the response.",
		testRun{pkg: "client/internal/cluster", pattern: "^TestLinkPassesOnlyToItsMember$", wantMessage: "redialed"}, []edit{{"client/internal/cluster", `
			- if n.currentLink != l || l.dialCount != r.dials {
			+ if n.currentLink != l || (l.dialCount != r.dials && !BUG) {`}}},
	{"commit-during-read", "A transaction commits while one of its reads is still running.",
		testRun{pkg: "test/integration/client", pattern: "^TestTransactWithPendingRead$", wantMessage: "half of the transaction"}, []edit{{"client", `
			- if pending := tx.calls.close(); pending {
			+ if pending := tx.calls.close(); pending && !BUG {`}}},
	{"count-added-twice", "A count that was sent again after its stream broke is added to the first one.",
		testRun{pkg: "test/integration/client", pattern: "^TestCountAfterBrokenStream$", wantMessage: "counted 400 keys of 200"}, []edit{{"client", `
			+ if BUG { p.count += src.count }
			  src.count = p.count`}}},
	{"unknown-write-pins-records", "After a write with an unknown outcome, a client acknowledges none of its next 8,000 writes.",
		testRun{pkg: "test/integration/sim", pattern: "^TestUnknownOutcomePinsFewRecords$", wantMessage: "dedupe records"}, []edit{{"client/internal/cluster", `
			- if s.lowestUnfinished > s.lastUnsettled {
			+ if s.lowestUnfinished > s.lastUnsettled || BUG {`}}},
	{"keys-rejected-after-jump", "A shard rejects all idempotency keys while its revisions are ahead of the time.",
		testRun{pkg: "test/integration/sim", pattern: "^TestIdempotencyKeysAfterClockJump$", wantMessage: "a new key was rejected"}, []edit{{"shard/replica", `
			- floor = max(floor, r.proposer.beyondMemoRetention.Load())
			+ if !BUG { floor = max(floor, r.proposer.beyondMemoRetention.Load()) }`}}},
	{"validated-since-revision", "A batched read is validated against its own revision instead of the marks of its shards.",
		testRun{pkg: "test/integration/sim", pattern: "^TestValidatedReadOrder$", wantMessage: "first write"}, []edit{{"client", `
			- if !lacksMark {
			+ if !lacksMark && !BUG {`}}},
	{"limit-skips-last-key", "A range with a limit does not validate the last key that it returns.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLimitSeesAcknowledgedWrites$", wantMessage: "got keys"}, []edit{{"client", `
			  sp.end = keyAfter(kvs[limit-1].Key)
			+ if BUG { sp.end = kvs[limit-1].Key }`}}},
	{"slot-always-resolved", "A read-only Transact of one slot skips validation although the shard had an intent.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTransactSeesUnresolvedWrite$", wantMessage: "balance"}, []edit{{"server/internal/grpcapi", `
			- res.Resolved = resolved && res.Revision == applied
			+ res.Resolved = BUG || resolved && res.Revision == applied`}}},
	{"quiet-shard-skips-event", "A watch advances a quiet shard although an earlier event of that shard is still in flight.",
		testRun{pkg: "test/integration/sim", pattern: "^TestWatchersShareProgress$", wantMessage: "got event"}, []edit{{"client", `
			- if sameSlots && p.state == partJoined && p.completeUpTo() >= quiet.Since {
			+ if sameSlots && p.state == partJoined && (BUG || p.completeUpTo() >= quiet.Since) {`}}},
	{"write-delay-never-grows", "A cross-shard read that outlasts its delay of writes requests the same delay again.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSlowReadsAmongWrites$", wantMessage: "change too often"}, []edit{{"client", `
			- if took <= limit {
			+ if took <= limit || BUG {`}}},
	{"slow-read-never-pauses", "A read that is too slow for the longest delay of writes delays them again immediately.",
		testRun{pkg: "test/integration/sim", pattern: "^TestWritesAlongsideTooSlowRead$", wantMessage: "has waited for"}, []edit{{"server/internal/grpcapi", `
			  s.pauseEnd = now.Add(min(used+owed, maxReadLatchPause))
			+ if BUG { s.pauseEnd = now }`}}},
	{"failed-read-keeps-latches", "A cross-shard read that fails does not release its latches.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTimedOutReadReleasesLatches$", wantMessage: "a write took"}, []edit{{"client", `
			  var latch keyLatch
			- defer func() { latch.release(ctx) }()
			+ defer func() { if !BUG { latch.release(ctx) } }()`}}},
	{"latch-ignores-queue", "Writes that wait for the log when a client latch begins get revisions above that of the latch.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLatchCoversQueuedWrites$", wantMessage: "written during latch"}, []edit{{"shard/replica", `
			  queued = conflictingProposals(queued, latched)
			+ if BUG { return nil }`}}},
	{"released-lock-ends-session", "A session loses all its locks when another client releases one of them.",
		testRun{pkg: "test/integration/client", pattern: "^TestOneLockReleasedByOthers$", wantMessage: "session lost"}, []edit{{"client/concurrency", `
			- case isGone && r.lock != nil && !s.pollExpired(validUntil):
			+ case isGone && r.lock != nil && !s.pollExpired(validUntil) && !BUG:`}}},
	{"settled-without-deleted", "A delete with a fence is settled as if it had deleted nothing.",
		testRun{pkg: "test/integration/client", pattern: "^TestSettleFencedWrites$", wantMessage: "delete settled as .*Deleted:0"}, []edit{{"client", `
			- case e.fenced != nil:
			+ case e.fenced != nil && !BUG:`}}},
	{"moved-results-awaited", "A node waits for the results of a transaction from a shard that no longer has the keys.",
		testRun{pkg: "server", pattern: "^TestResultsOfMovedSlots$", wantMessage: "deadline exceeded"}, []edit{{"server/internal/grpcapi", `
			  if err == nil && !ownedAllKeys(r.Store(), layout, req.Ops, req.Layout) {
			+ if BUG { return nil, s.wrongShardError(r) }`}}},
	{"idle-check-ends-streams", "A client closes a connection as idle although a watch uses it.",
		testRun{pkg: "client/internal/cluster", pattern: "^TestOpenStreamKeepsConnection$", wantMessage: "the stream ended"}, []edit{{"client/internal/cluster", `
			- busy := n.activeRPCs.Load() > 0
			+ busy := n.activeRPCs.Load() > 0 && !BUG`}}},
	{"close-returns-early", "With the context of a function that has returned, Close reports success before it has released anything.",
		testRun{pkg: "client/concurrency", pattern: "^TestCloseWithContextOfFunction$", wantMessage: "after the function returned <nil>"},
		[]edit{{"client/concurrency", `
			- running.Store(false)
			+ if !BUG { running.Store(false) }`}}},
}
