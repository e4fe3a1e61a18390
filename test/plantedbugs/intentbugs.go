package main

var (
	orderedCommitTest = testRun{pkg: "fsm", pattern: "^TestOrderedCommitWaits$"}
	lazyResolveTest   = testRun{pkg: "test/integration/sim", pattern: "^TestLazyResolveEndsWhenNeeded$"}
)

// intentBugs are bugs in how intents end, and in what waits for them.
var intentBugs = []bug{
	// Lazy cleanup
	{"lazy-resolve-confirmed", "A participant confirms a lazy resolve before it is in the log.",
		testRun{pkg: "shard/twophase", pattern: "^TestLazyResolveIsConfirmedFromLog$"}, []edit{{"shard/twophase", `
			  if req.Lazy && !t.isAwaited(resolves) {
			+ if BUG { go t.cfg.Replica.ProposeLazily(context.WithoutCancel(ctx), group, above, hurry); return nil }`}}},
	{"read-waits-lazily", "A read that meets an intent does not end the laziness of its resolve.",
		lazyResolveTest.withMessage("a get took"), []edit{{"shard/replica", `
			- if conflicts {
			+ if conflicts && !BUG {`}}},
	{"watch-waits-lazily", "A resolve is lazy although a watch has met the intent before.",
		lazyResolveTest.withMessage("the event took"), []edit{{"shard/twophase", `
			  hurriedUpTo := t.laziness.hurriedUpTo.Load()
			+ if BUG { hurriedUpTo = 0 }`}}},
	{"hot-keys-delay-events", "The events of a cold key wait for the lazy resolves of hot keys.",
		testRun{pkg: "test/integration/sim", pattern: "^TestWatchNextToHotKeys$", wantMessage: "got a median"}, []edit{{"shard/twophase", `
			  func (t *Txns) Hurry() {
			+ if BUG { return }`}}},
	{"quota-ignores-intents", "A full quota rejects an overwrite of the key that a transaction has just created.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQuotaSeesAcknowledgedTxn$", wantMessage: "overwrite the new key"},
		[]edit{{"server/internal/grpcapi", `
			- case isLocal && r.HasConflict(0 /* upTo */, accesses...):
			+ case !BUG && isLocal && r.HasConflict(0, accesses...):`}}},
	{"lease-limit-ignores-intents", "The lease limit rejects an overwrite of the key that a transaction has just attached.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLeaseLimitSeesAcknowledgedTxn$", wantMessage: "overwrite the attached key"},
		[]edit{{"server/internal/grpcapi", `
			- if !a.flushed {
			+ if !a.flushed && !BUG {`}}},
	{"quota-check-blocks-message", "The quota check of a key in doubt delays all writes in its message.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQuotaOfKeyInDoubt$", wantMessage: "on other keys took"}, []edit{{"server/internal/grpcapi", `
			- quotaDeadline = &m.quotaDeadline
			+ if !BUG { quotaDeadline = &m.quotaDeadline }`}}},

	// Shards that only other callers of a client use
	{"txns-share-message", "Transactions with different participants share a message, and wait for each other's shards.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTxnPassesDownShard$", wantMessage: "healthy shards took"}, []edit{{"client/internal/cluster", `
			- case (kind == queueTxns || kind == queueWrites) && cl.participants != 0:
			+ case (kind == queueTxns || kind == queueWrites) && cl.participants != 0 && !BUG:`}}},
	{"txn-read-shares-message", "The reads of a Transact share a message with reads of other shards.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTransactPassesSlowShard$", wantMessage: "Transact took"}, []edit{{"client/internal/cluster", `
			+ if BUG { return queueSlowReads }
			  return queueReadsAtRevision`}}},
	{"stuck-txns-fill-stream", "Transactions that wait for a down shard use up the messages of their stream.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStuckTxnsLeaveStreamOpen$", wantMessage: "healthy shard took"}, []edit{{"client/internal/cluster", `
			- return len(s.inFlight) >= maxInFlightWithTxns
			+ return len(s.inFlight) >= maxInFlightWithTxns && !BUG`}}},
	{"read-queues-behind-doubt", "A read that meets a lazy intent queues behind the reads of a key in doubt.",
		testRun{pkg: "test/integration/sim", pattern: "^TestBlockedGetsDelayNoTransact$", wantMessage: "Transact took"}, []edit{{"client/internal/cluster", `
			- return r.skippedBacklogs < maxGetRetries
			+ return r.skippedBacklogs < maxGetRetries && !BUG`}}},
	{"txn-queues-behind-doubt", "A single-shard transaction that meets an intent queues behind the puts of a key in doubt.",
		testRun{pkg: "test/integration/sim", pattern: "^TestBlockedPutsDelayNoTxn$", wantMessage: "Txn took"}, []edit{{"client/internal/cluster", `
			- return r.call.failIfLocked
			+ return r.call.failIfLocked && !BUG`}}},
	{"lease-txn-waits-in-message", "A transaction with a lease waits for a key in doubt, and so does the rest of its message.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLeaseTxnDelaysNoOthers$", wantMessage: "unused keys took"}, []edit{{"server/internal/grpcapi", `
			- if t.sharesMessage && t.req.Hold == 0 {
			+ if t.sharesMessage && t.req.Hold == 0 && !BUG {`}}},
	{"latched-txn-shares-message", "A transaction with a latch waits for a key in doubt, and so does the rest of its message.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLatchedTxnDelaysNoOthers$", wantMessage: "unused keys took"}, []edit{{"client", `
			- if c.canBatch(&operation) && !req.Redirect && req.Hold == 0 {
			+ if c.canBatch(&operation) && !req.Redirect && (req.Hold == 0 || BUG) {`}}},

	// The ordered writes of release 1.2
	{"orders-share-keys", "Ordered intents of different sequencers share a key.",
		testRun{pkg: "fsm", pattern: "^TestOrderedIntentsShareKeys$"}, []edit{{"fsm", `
			  shares := in.pb.Prepare.Order == op.Order && rev-in.pb.Revision <= maxSharingAge
			+ if BUG && in.pb.Prepare.Order != 0 { shares = true }`}}},
	{"ordered-applied-early", "An ordered write is applied although an undecided one may precede it.",
		orderedCommitTest, []edit{{"fsm", `
			+ if BUG && other.commitRevision == 0 { return true }
			  lowestRevision := cmp.Or(other.commitRevision, other.pb.Revision+1)`}}},
	{"ordered-commit-aborted", "A committed intent that waits for another one obeys a later abort.",
		orderedCommitTest, []edit{{"fsm", `
			- if in != nil && (in.resolved || in.commitRevision != 0) {
			+ if in != nil && (in.resolved || (in.commitRevision != 0 && !BUG)) {`}, {"shard/twophase", `
			- if now.Sub(since) >= overdueAfter && !p.IsCommitted() {
			+ if now.Sub(since) >= overdueAfter && (!p.IsCommitted() || BUG) {`}}},
	{"ordered-commit-not-stored", "A restart loses the revision of a committed intent that waits for another one.",
		orderedCommitTest, []edit{{"fsm", `
			- r.fsm.store.Records(store.Intents).PutMessage(in.id.recordKey(intentKeyPrefix), in.narrowed)
			+ if !BUG { r.fsm.store.Records(store.Intents).PutMessage(in.id.recordKey(intentKeyPrefix), in.narrowed) }`}}},
	{"followers-fill-shard", "The transactions that follow one in doubt use up the intents of their shard.",
		testRun{pkg: "test/integration/sim", pattern: "^TestFollowersLeaveRoom$"}, []edit{{"fsm", `
			- return (shares && hasRoom) || in.resolved
			+ return (shares && (hasRoom || BUG)) || in.resolved`}}},
	{"waiting-commit-latched", "A new leader latches keys that a waiting commit goes on to release.",
		testRun{pkg: "test/integration/sim", pattern: "^TestNewLeaderLatchesNoWaitingCommit$"}, []edit{{"shard/replica", `
			- if !p.IsCommitted() {
			+ if !p.IsCommitted() || BUG {`}}},
}
