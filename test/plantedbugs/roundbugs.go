package main

var roundOutcomesTest = testRun{pkg: "shard/twophase", pattern: "^TestRoundOutcomes$"}

// roundBugs are bugs in the batching of two-phase commit.
var roundBugs = []bug{
	{"round-replies-mixed-up", "Every prepare of a round gets the outcome of the first one.",
		roundOutcomesTest.withMessage("want (ElseExecuted|Fenced)"), []edit{{"shard/twophase", `
			  out := &outcomes[pos]
			+ if BUG { out = &outcomes[0] }`}}},
	{"round-ignores-compare", "A batched transaction succeeds although a compare failed on its participant.",
		roundOutcomesTest.withMessage("want ElseExecuted"), []edit{{"shard/twophase", `
			  txn.decision.CompareFailed = txn.decision.CompareFailed || fsm.Code(reply.Code) == fsm.ElseExecuted
			+ if BUG { txn.decision.CompareFailed = false }`}}},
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
	{"round-during-recovery", "A shard that has lost its data prepares a round before it knows which slots it owns.",
		testRun{pkg: "shard", pattern: "^TestRoundDuringRecovery$", wantMessage: "to one shard and"}, []edit{{"shard", `
			+ if BUG { break }
			  return &peerpb.ShardReply{Result: &peerpb.ShardReply_Round{Round: &peerpb.RoundReply{}}}, nil
			  case *peerpb.ShardRequest_Prepare, *peerpb.ShardRequest_TxnResults,`}}},
}
