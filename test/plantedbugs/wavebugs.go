package main

var (
	orderedRevisionTest = testRun{pkg: "shard/twophase", pattern: "^TestOrderedRevisionIsFromItsWave$", wantMessage: "unusable"}
	orderedCommitTest   = testRun{pkg: "fsm", pattern: "^TestOrderedCommitWaits$"}
	lazyResolveTest     = testRun{pkg: "test/integration/sim", pattern: "^TestLazyResolveEndsWhenNeeded$"}
	slowShardTest       = testRun{pkg: "shard/twophase", pattern: "^TestOtherShardIsSlow$"}
)

// waveBugs are bugs in lazy cleanup, waves and ordered writes.
var waveBugs = []bug{
	// Lazy cleanup
	{"lazy-resolve-confirmed", "A participant confirms a lazy resolve before it is in the log.",
		testRun{pkg: "shard/twophase", pattern: "^TestLazyResolveIsConfirmedFromLog$"}, []edit{{"shard/twophase", `
			  if req.Lazy && !awaited {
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

	{"retry-dies-for-itself", "A retry gives way to its own aborted attempt, so a rejection on three shards looks like a conflict.",
		testRun{pkg: "shard/latch", pattern: "^TestRetryWaitsForEarlierAttempt$"}, []edit{{"shard/latch", `
			- return req.Age.Older(other.Age) || req.retries(&other.Request)
			+ return req.Age.Older(other.Age) || (!BUG && req.retries(&other.Request))`}}},

	// Shards that only other callers of a client use
	{"txns-share-message", "Transactions with different participants share a message, and wait for each other's shards.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTxnPassesDownShard$", wantMessage: "healthy shards took"}, []edit{{"client/internal/cluster", `
			- case kind == queueTxns && cl.participants != 0:
			+ case kind == queueTxns && cl.participants != 0 && !BUG:`}}},
	{"txn-read-shares-message", "The reads of a Transact share a message with reads of other shards.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTransactPassesSlowShard$", wantMessage: "Transact took"}, []edit{{"client/internal/cluster", `
			+ if BUG { return queueSlowReads }
			  return queueReadsAtRevision`}}},
	{"older-txn-keeps-waiting", "A transaction waits for a younger one in doubt, and so does the rest of its message.",
		testRun{pkg: "test/integration/sim", pattern: "^TestOlderTxnDelaysNoOthers$", wantMessage: "unused keys took"}, []edit{{"shard/twophase", `
			  wait = limitedLatchWait
			+ if BUG { wait = time.Minute }`}}},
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
			- if c.canBatch(&operation) && !IsIdempotent(ctx) && req.Hold == 0 {
			+ if c.canBatch(&operation) && !IsIdempotent(ctx) && (req.Hold == 0 || BUG) {`}}},

	// Waves
	{"latch-queue-never-drains", "Once blind transactions queue for latches, they are never ordered again.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLatchQueueDrains$", wantMessage: "got a median"}, []edit{{"shard/twophase", `
			- hasTries := b.try < maxWaveTries || letsQueueDrain
			+ hasTries := b.try < maxWaveTries || (letsQueueDrain && !BUG)`}}},
	{"tries-in-shared-message", "Blind transactions use all their time although others wait for their message.",
		testRun{pkg: "test/integration/sim", pattern: "^TestHotBurstSparesColdKeys$", wantMessage: "got a median"}, []edit{{"shard/twophase", `
			- case mayRetry && txn.LimitsWait && b.try >= maxWaveTries:
			+ case mayRetry && txn.LimitsWait && b.try >= maxWaveTries && !BUG:`}}},
	{"blind-tries-too-long", "A blind transaction keeps trying for a second while others queue for its keys.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQueueThatNeverDrains$", wantMessage: "the slowest transaction took"}, []edit{{"shard/twophase", `
			- return hasTries && time.Since(b.began) < maxWaveTime && w.allowsTry(b.key.blind)
			+ return hasTries && (time.Since(b.began) < maxWaveTime || BUG && time.Since(b.began) < time.Second) && w.allowsTry(b.key.blind)`}}},
	{"blocked-round-sets-pace", "Healthy participants count as slow next to one that rejects its round without a log entry.",
		testRun{pkg: "shard/twophase", pattern: "^TestBlockedRoundSetsNoPace$", wantMessage: "left out"}, []edit{{"shard/twophase", `
			- if resp.err != nil || !resp.round.tookEntry(resp.reply) {
			+ if resp.err != nil || !resp.round.tookEntry(resp.reply) && !BUG {`}}},
	{"wave-to-older-node", "Waves are sent before all nodes support them.",
		testRun{pkg: "shard/twophase", pattern: "^TestWavesMergeRounds$", wantMessage: "older feature level"}, []edit{{"shard/twophase", `
			- if !isUseful || isLogSlow || w.cfg.Replica.FeatureLevel() < level.TxnWaves {
			+ if !isUseful || isLogSlow || (w.cfg.Replica.FeatureLevel() < level.TxnWaves && !BUG) {`}}},
	{"wave-waits-for-sequencer", "Transactions stall while their sequencer is down.",
		slowShardTest.withMessage("slowest transaction"), []edit{{"shard/twophase", `
			+ if BUG && !req.Probe { timeout = time.Minute }
			  ctx, cancel := context.WithTimeout(w.ctx, timeout)`}}},
	{"wave-over-slow-link", "Rounds keep going through a sequencer that is far from their participant.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSequencerFarFromParticipant$", wantMessage: "got a median"}, []edit{{"shard/twophase", `
			- isFar := took-served > max(maxTransitTime, served)
			+ isFar := took-served > max(maxTransitTime, served) && !BUG`}}},
	{"waves-on-slow-logs", "An overloaded cluster tries each transaction in a wave that cannot wait for it.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSlowLogsUseNoWaves$", wantMessage: "want none"}, []edit{{"shard/twophase", `
			- isLogSlow := s.slowDecisions.Load() >= maxSlowRounds
			+ isLogSlow := s.slowDecisions.Load() >= maxSlowRounds && !BUG`}}},
	{"stalled-sequencer-chosen", "An anchor returns at once to the sequencer that it has given up.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStutteringSequencer$", wantMessage: "want at"}, []edit{{"shard/twophase", `
			- s.avoidedUntil.Store(chosen.shard, time.Now().Add(avoidTime))
			+ if !BUG { s.avoidedUntil.Store(chosen.shard, time.Now().Add(avoidTime)) }`}}},
	{"stalls-forgotten", "One quick wave makes an anchor keep a sequencer that is stalled most of the time.",
		testRun{pkg: "shard/twophase", pattern: "^TestRepeatedStalls$", wantMessage: "given up: got false"}, []edit{{"shard/twophase", `
			- s.lostTime = max(0, s.lostTime-(roundTrip+held)/2)
			+ s.lostTime = max(0, s.lostTime-(roundTrip+held)/2); if BUG { s.lostTime = 0 }`}}},
	{"idle-anchor-misses-stall", "A sequencer that stalls repeatedly delays the same transactions once for each anchor.",
		testRun{pkg: "shard/twophase", pattern: "^TestIdleAnchor$", wantMessage: "kept the sequencer: got true"}, []edit{{"shard/twophase", `
			- if chosen == nil || w.isSending() {
			+ if chosen == nil || w.isSending() || BUG {`}}},
	{"idle-sequencer-not-probed", "Anchors wait for a failed sequencer one after the other.",
		testRun{pkg: "shard/twophase", pattern: "^TestIdleAnchor$", wantMessage: "kept the sequencer: got true"}, []edit{{"shard/twophase", `
			- if time.Since(w.repliedAt) > maxRoundTime {
			+ if time.Since(w.repliedAt) > maxRoundTime && !BUG {`}}},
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
	{"next-sequencer-at-once", "A transaction meets the stalls of two sequencers.",
		testRun{pkg: "shard/twophase", pattern: "^TestPauseBetweenSequencers$", wantMessage: "was used after"}, []edit{{"shard/twophase", `
			- _ = notify.Pause(w.ctx, reselectDelay)
			+ if !BUG { _ = notify.Pause(w.ctx, reselectDelay) }`}}},
	{"new-sequencer-skips-pause", "A transaction also meets the stall of a sequencer that was chosen while it waited.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSequencerChosenDuringStall$", wantMessage: "the slowest transaction took"}, []edit{{"shard/twophase", `
			+ if BUG && s.chosen.Load() != chosen { return }
			  if s.chosen.Swap(nil) != nil {`}}},
	{"late-wave-not-aborted", "A prepare that arrives after its attempt has ended locks its keys until the sweep.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLateWave$", wantMessage: "want none"}, []edit{{"shard/twophase", `
			- txn.mayHaveIntents = b.route.waves != nil
			+ txn.mayHaveIntents = b.route.waves != nil && !BUG`}}},
	{"wave-waits-for-participant", "A slow participant delays every wave.",
		slowShardTest.withMessage("got a median"), []edit{{"shard/twophase", `
			- if p.rounds >= maxSlowRounds {
			+ if p.rounds >= maxSlowRounds && !BUG {`}}},
	{"slow-minority-in-waves", "A participant whose log is slower than most delays every wave.",
		testRun{pkg: "shard/twophase", pattern: "^TestSlowLogsAreLeftOut$", wantMessage: "slow minority"}, []edit{{"shard/twophase", `
			- if 2*logged >= expected {
			+ if 2*logged >= expected && !BUG {`}}},
	{"slow-majority-in-waves", "Participants with slow logs delay every wave if they are the majority.",
		testRun{pkg: "shard/twophase", pattern: "^TestSlowLogsAreLeftOut$", wantMessage: "slow majority"}, []edit{{"shard/twophase", `
			- if logged == 1 {
			+ if logged == 1 && !BUG {`}}},
	{"wave-round-unbounded", "A large batch joins a wave, and so bypasses its user's fair share.",
		testRun{pkg: "shard/twophase", pattern: "^TestWaveByteLimits$", wantMessage: "above a participant"}, []edit{{"shard/twophase", `
			- if w.bytes[shard]+bytes > maxSharedRoundBytes || total > maxWaveBytes {
			+ if (w.bytes[shard]+bytes > maxSharedRoundBytes && !BUG) || total > maxWaveBytes {`}}},
	{"wave-request-unbounded", "An anchor's request grows with the number of participants.",
		testRun{pkg: "shard/twophase", pattern: "^TestWaveByteLimits$", wantMessage: "above the total"}, []edit{{"shard/twophase", `
			+ if BUG { total = 0 }
			  bytes := len(batch.calls[i].group)`}}},
	{"wave-bytes-not-reset", "Earlier waves count toward the byte limit, so an anchor stops using waves.",
		testRun{pkg: "shard/twophase", pattern: "^TestLargeTxnSkipsWave$", wantMessage: "2 used 0 waves"}, []edit{{"shard/twophase", `
			- clear(w.bytes)
			+ if !BUG { clear(w.bytes) }`}}},
	{"merged-round-unbounded", "A participant's round grows with the number of anchors.",
		testRun{pkg: "shard/twophase", pattern: "^TestMergedRoundByteLimit$", wantMessage: "merged round has"}, []edit{{"shard/twophase", `
			- if len(m.req.Prepares)+len(round.Prepares) > maxMergedRoundBytes {
			+ if len(m.req.Prepares)+len(round.Prepares) > maxMergedRoundBytes && !BUG {`}}},
	{"wave-replies-mixed-up", "Every anchor in a wave gets the replies of the first one.",
		testRun{pkg: "shard/twophase", pattern: "^TestWaveRepliesMatch$"}, []edit{{"shard/twophase", `
			+ if BUG { continue }
			  replies = replies[count:]`}}},

	// Ordered writes
	{"orders-share-keys", "Ordered intents of different sequencers share a key.",
		testRun{pkg: "fsm", pattern: "^TestOrderedIntentsShareKeys$"}, []edit{{"fsm", `
			  shares := in.pb.Prepare.Order == op.Order && rev-in.pb.Revision <= maxSharingAge
			+ if BUG && in.pb.Prepare.Order != 0 { shares = true }`}, {"shard/latch", `
			- case req.Order != 0 && req.Order == other.Order:
			+ case req.Order != 0 && (req.Order == other.Order || (BUG && other.Order != 0)):`}}},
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
	{"ordered-revisions-fall", "A sequencer assigns revisions that are above only the prepares of their wave.",
		testRun{pkg: "shard/twophase", pattern: "^TestSequencerRevisionsRise$"}, []edit{{"shard/twophase", `
			+ if BUG { s.lastRevision = 0 }
			  s.lastRevision = max(s.lastRevision, maxPrepareRevision)`}}},
	{"revision-of-other-sequencer", "An ordered transaction commits at a revision from another sequencer.",
		orderedRevisionTest, []edit{{"shard/twophase", `
			- if batch.order != reply.GetOrder() {
			+ if batch.order != reply.GetOrder() && !BUG {`}}},
	{"results-are-ordered", "A transaction with results is ordered, and reads them before earlier writes are applied.",
		testRun{pkg: "test/integration/sim", pattern: "^TestResultsAmongOrderedWrites$"}, []edit{{"server/internal/grpcapi", `
			- mayBeOrdered := !t.singleShardOnly && !t.mayReturnResults() && (t.req.Hold == 0 || len(t.partByShard) > 1)
			+ mayBeOrdered := !t.singleShardOnly && (BUG || !t.mayReturnResults()) && (t.req.Hold == 0 || len(t.partByShard) > 1)`}}},
	{"followers-fill-shard", "The transactions that follow one in doubt use up the intents of their shard.",
		testRun{pkg: "test/integration/sim", pattern: "^TestFollowersLeaveRoom$"}, []edit{{"fsm", `
			- return (shares && hasRoom) || in.resolved
			+ return (shares && (hasRoom || BUG)) || in.resolved`}}},
	{"waiting-commit-latched", "A new leader latches keys that a waiting commit goes on to release.",
		testRun{pkg: "test/integration/sim", pattern: "^TestNewLeaderLatchesNoWaitingCommit$"}, []edit{{"shard/replica", `
			- if !p.IsCommitted() {
			+ if !p.IsCommitted() || BUG {`}}},
}
