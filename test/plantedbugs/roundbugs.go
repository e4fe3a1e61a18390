package main

var (
	sharedRoundTest    = testRun{pkg: "shard/twophase", pattern: "^TestSharedRound$"}
	unsharedRoundsTest = testRun{pkg: "shard/twophase", pattern: "^TestUnsharedRounds$"}
)

// roundBugs are bugs in the batching of two-phase commit.
var roundBugs = []bug{
	{"round-replies-mixed-up", "Every batch in a shared round gets the replies of the first one.",
		sharedRoundTest.withMessage("want (ElseExecuted|Fenced)"), []edit{{"shard/twophase", `
			+ if BUG { continue }
			  replies = replies[len(c.clientLatches):]`}}},
	{"round-ignores-compare", "A batched transaction succeeds although a compare failed on its participant.",
		sharedRoundTest.withMessage("want ElseExecuted"), []edit{{"shard/twophase", `
			  txn.decision.CompareFailed = txn.decision.CompareFailed || fsm.Code(reply.Code) == fsm.ElseExecuted
			+ if BUG { txn.decision.CompareFailed = false }`}}},
	{"lone-batch-waits", "A batch waits for the message in flight, although no other batch could share its round.",
		unsharedRoundsTest.withMessage("transaction 1 took"), []edit{{"shard/twophase", `
			- canShare := v.ctx != nil && v.activeCalls[shard] != 1
			+ canShare := v.ctx != nil && (v.activeCalls[shard] != 1 || BUG)`}}},
	{"shared-round-unbounded", "A large batch joins a shared round, and so bypasses its user's fair share.",
		unsharedRoundsTest.withMessage("transaction 2 took"), []edit{{"shard/twophase", `
			- if !canShare || bytes > maxSharedRoundBytes {
			+ if !canShare || (bytes > maxSharedRoundBytes && !BUG) {`}}},
	{"batch-rejects-deletes", "A coordinator with a full disk rejects the deletes that share a batch with a put.",
		testRun{pkg: "shard/twophase", pattern: "^TestBatchOnFullCoordinator$", wantMessage: "disk is full"}, []edit{{"shard/twophase", `
			- if proposeErr != nil && len(txns) > 1 {
			+ if proposeErr != nil && len(txns) > 1 && !BUG {`}}},
	{"batch-meets-own-latch", "A transaction leaves its batch because of its client's latch on the anchor.",
		testRun{pkg: "shard/twophase", pattern: "^TestBatchReleasesClientLatches$", wantMessage: "individual"}, []edit{{"shard/twophase", `
			  func (t *Txns) latchAnchor(ctx context.Context, latches *latch.Table, req latch.Request) error {
			+ if BUG { req.OwnClientLatch = 0 }`}}},
	{"round-meets-own-latch", "A transaction leaves its batch because of its client's latch on a participant.",
		testRun{pkg: "shard/twophase", pattern: "^TestBatchReleasesClientLatches$", wantMessage: "individual"}, []edit{{"shard/twophase", `
			- clientLatches[i] = txn.ClientLatch
			+ if !BUG { clientLatches[i] = txn.ClientLatch }`}}},
	{"abort-queue-unbounded", "The aborts for a stalled participant queue without a limit.",
		testRun{pkg: "shard/twophase", pattern: "^TestQueuedAbortsAreDropped$", wantMessage: "queued aborts"}, []edit{{"shard/twophase", `
			- if !res.pb.Committed && len(v.queues[shard]) >= maxAborts {
			+ if !res.pb.Committed && len(v.queues[shard]) >= maxAborts && !BUG {`}}},
	{"aborts-never-expire", "An anchor keeps the aborts that it cannot deliver.",
		testRun{pkg: "shard/twophase", pattern: "^TestQueuedAbortsAreDropped$", wantMessage: "want 0"}, []edit{{"shard/twophase", `
			- res.abortUntil = time.Now().Add(abortTimeout)
			+ if !BUG { res.abortUntil = time.Now().Add(abortTimeout) }`}}},
	{"round-aborts-unknown", "A batch is aborted although its decisions may still commit.",
		testRun{pkg: "shard/twophase", pattern: "^TestUnknownBatchStaysLive$", wantMessage: "intents, want 2"}, []edit{{"shard/twophase", `
			- if errors.Is(proposeErr, consensus.ErrOutcomeUnknown) {
			+ if errors.Is(proposeErr, consensus.ErrOutcomeUnknown) && !BUG {`}}},
	{"round-loses-resolves", "A participant with a full disk confirms resolves that it has not executed.",
		testRun{pkg: "shard/twophase", pattern: "^TestRoundOnFullDisk$", wantMessage: "key 1 of shard 2"}, []edit{{"shard/twophase", `
			+ if BUG { req.Resolve = nil }
			  return &peerpb.RoundReply{}, t.resolve(ctx, req.Resolve)`}}},
	{"round-during-recovery", "A shard that has lost its data prepares a round before it knows which slots it owns.",
		testRun{pkg: "shard", pattern: "^TestRoundDuringRecovery$", wantMessage: "to one shard and"}, []edit{{"shard", `
			+ if BUG { break }
			  op.Round = &peerpb.RoundRequest{Resolve: op.Round.GetResolve()}`}}},
}
