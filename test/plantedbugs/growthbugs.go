package main

var (
	recipeCostTest = testRun{pkg: "test/integration/sim", pattern: "^TestRecipeCostPerOperation$", wantMessage: "per operation"}
	hotKeyPollTest = testRun{pkg: "test/integration/sim", pattern: "^TestHotKeyPollRate$", wantMessage: "want at most"}
)

// growthBugs are bugs in the mechanisms that keep the cost of an operation independent of the clients and the data.
var growthBugs = []bug{
	{"move-waits-for-clients", "A slot move and a transaction with a client latch wait for each other.",
		latchStoriesTest, []edit{{"shard/latch", `
			- case req.MovesSlots:
			+ case req.MovesSlots && !BUG:`}}},
	{"hand-overs-without-pause", "Hand-overs follow each other so closely that a slow transaction loses every attempt.",
		testRun{pkg: "test/integration/sim", pattern: "^TestHandOversLeavePauses$", wantMessage: "followed each other"}, []edit{{"shard/replica", `
			- if pause <= 0 {
			+ if pause <= 0 || BUG {`}}},
	{"source-blocks-destination", "A hand-over blocks its destination's transactions for as long as its source does not respond.",
		testRun{pkg: "test/integration/sim", pattern: "^TestHandOverFromSourceWithoutQuorum$"}, []edit{{"shard/twophase", `
			  timer := time.AfterFunc(slotsSourceWait, func() { latches.Release(id) })
			+ if BUG { timer.Reset(time.Hour) }`}}},
	{"slow-source-yields-to-reads", "A hand-over from a slow source loses every attempt to the readers of its destination.",
		testRun{pkg: "shard/twophase", pattern: "^TestSecondLatchEvictsReads$", wantMessage: "has yielded"}, []edit{{"shard/twophase", `
			- local.Waits = true
			+ local.Waits = !BUG`}}},
	{"second-latch-not-counted", "The wait for the destination's latch adds to the time for which slots have no owner.",
		testRun{pkg: "shard/twophase", pattern: "^TestSecondLatchOfMove$"}, []edit{{"shard/twophase", `
			  txn.OnSlotsReleased()
			+ if BUG { defer txn.OnSlotsReleased() }`}}},
	{"pause-measured-once", "One slow log entry delays a hand-over for as long as a slow network does.",
		testRun{pkg: "test/integration/sim", pattern: "^TestHandOverAfterSlowEntries$"}, []edit{{"shard/replica", `
			  pause = min(v.timeUntilHandOver(), movePauseMax)
			+ if BUG { pause = v.timeUntilHandOver() }`}}},
	{"refused-move-keeps-evicting", "A hand-over that its source refuses starves the contended transactions of its destination.",
		testRun{pkg: "test/integration/sim", pattern: "^TestHandOverNextToTxnInDoubt$", wantMessage: "want success"}, []edit{{"shard/twophase", `
			- pause = max(pause, refusalPause)
			+ if !BUG { pause = max(pause, refusalPause) }`}}},
	{"sweep-waits-for-all-anchors", "An anchor that is down delays the recovery of other anchors' transactions.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRecoveryNextToDownAnchor$"}, []edit{{"shard/twophase", `
			  t.queryAnchors(ctx, &queries, overdue)
			+ if BUG { queries.running.Wait() }`}}},
	{"evicted-waiter-fails", "A client that waits for a latch during a slot move is told that the leader has changed.",
		testRun{pkg: "shard/latch", pattern: "^TestEvictedWaiterQueuesAgain$"}, []edit{{"shard/latch", `
			- l.evicted = true
			+ l.evicted = !BUG`}}},
	{"move-evicts-readers", "A slot move ends the latch of a cross-shard read, which then starves while slots move.",
		latchStoriesTest, []edit{{"shard/latch", `
			  func (l *latch) isGrantedRead() bool {
			+ if BUG { return false }`}}},
	{"joining-read-queues", "A read that joins a time slice waits behind the writes that wait for that slice.",
		testRun{pkg: "server/internal/grpcapi", pattern: "^TestJoiningReadOvertakesWrites$", wantMessage: "waits behind the put"},
		[]edit{{"server/internal/grpcapi", `
			- clientLatch.JoinsSlice = l.joins
			+ clientLatch.JoinsSlice = l.joins && !BUG`}}},
	{"read-latch-awaits-itself", "A repeated request for a read latch waits for its own time slice, and writers with it.",
		testRun{pkg: "server/internal/grpcapi", pattern: "^TestRepeatedReadLatch$", wantMessage: "waits for its own latch"},
		[]edit{{"server/internal/grpcapi", `
			- if r.HasLatch(clientLatch.ID) {
			+ if !BUG && r.HasLatch(clientLatch.ID) {`}}},
	{"move-dies-for-queued-reads", "A slot move starves while reads wait in the queue of a hot key.",
		latchStoriesTest, []edit{{"shard/latch", `
			- return l.protectsReads() && !l.waits() && !l.writes()
			+ return l.protectsReads() && (!l.waits() || BUG) && !l.writes()`}}},
	{"latch-keeps-first-table", "The latch of a read misses a shard that gained slots while the client waited for the first shard.",
		testRun{pkg: "test/integration/client", pattern: "^TestReadLatchCoversShardThatGainedSlots$", wantMessage: "latched shards"},
		[]edit{{"client", `
			- for pass := 0; ; pass++ {
			- t := c.cluster.RoutingTable()
			+ first := c.cluster.RoutingTable()
			+ for pass := 0; ; pass++ {
			+ t := c.cluster.RoutingTable()
			+ if BUG { t = first }`}}},
	{"foreign-run-outlives-checkpoint", "A scan jumps over a key that was written among keys that have moved away.",
		testRun{pkg: "store", pattern: "^TestScansJumpOverForeignKeys$"}, []edit{{"store", `
			- if p == nil || p.txID != f.txID || p.slots != *f.slots {
			+ if p == nil || p.txID != f.txID && !BUG || p.slots != *f.slots {`}}},
	{"empty-range-hides-put", "A batch skips a key that was written among deleted keys.",
		testRun{pkg: "store", pattern: "^TestBatchSkipsEmptyRange$"}, []edit{{"store", `
			- b.view.active.emptyRanges.exclude(key)
			+ if !BUG { b.view.active.emptyRanges.exclude(key) }`}}},
	{"unowned-keys-count", "Keys that have moved away count toward the limit of a range.",
		testRun{pkg: "fsm", pattern: "^TestUnownedKeysDoNotCount$"}, []edit{{"fsm", `
			- return &ownedView{Batch: r.batch, slots: r.fsm.slots}
			+ if BUG { return unfilteredView{r.batch} }
			+ return &ownedView{Batch: r.batch, slots: r.fsm.slots}`}}},
	{"peer-keeps-deleted-record", "A node without a replica of the meta shard keeps a deleted role or token.",
		testRun{pkg: "shard/access", pattern: "^TestPeerWithUnknownRevision$"}, []edit{{"shard/access", `
			- update.Deleted = append(update.Deleted, key)
			+ if !BUG { update.Deleted = append(update.Deleted, key) }`}}},
	{"compiled-role-stale", "A user keeps the permissions that its role had before a change.",
		testRun{pkg: "shard/access", pattern: "^TestRoleChangeReachesUsers$"}, []edit{{"shard/access", `
			- if sameMode && slices.Equal(have.roles, want.roles) {
			+ if sameMode && (BUG || slices.Equal(have.roles, want.roles)) {`}}},
	{"latch-waiter-keeps-probing", "A client polls for the cluster map for as long as it waits its turn for a hot key.",
		hotKeyPollTest, []edit{{"client/internal/cluster", `
			- r.waitsItsTurn = true
			+ r.waitsItsTurn = !BUG`}}},
	{"old-map-txn-starves", "A transaction that spans more shards than its client knows retries without ever taking a latch.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTxnWithOldMapTakesItsTurn$"}, []edit{{"client/internal/cluster", `
			- cl.failIfLocked = req.Impatient
			+ cl.failIfLocked = req.Impatient && (cl.mayTakeLong || !BUG)`}}},
	{"increment-drops-ttl", "An increment makes a key with a TTL permanent.",
		narrowSwarm("dense-keys", `dense keys: \[increment .* wrote `), []edit{{"fsm", `
			  put = &logpb.Put{Key: op.Key, Value: counter.Format(sum), Lease: old.Lease}
			+ if BUG { put.Lease = 0 }`}}},
	{"handover-stalls-calls", "A slot move blocks calls for longer than the manual allows.",
		narrowSwarm("dense-keys,slot-moves,no-faults", "progress violation: .* took .*want at most"), []edit{{"shard/twophase", `
			  func (t *Txns) acquireLatch(ctx context.Context, latches *latch.Table, req latch.Request) error {
			+ if BUG && req.MovesSlots { defer time.Sleep(4 * time.Second) }`}}},
	{"move-blocks-too-long", "A slot move that waits for a transaction in doubt blocks all writes for 3 s.",
		testRun{pkg: "shard/twophase", pattern: "^TestBlockedMoveYields$"}, []edit{{"shard/twophase", `
			+ slotsLatchWait := slotsLatchWait
			+ if BUG { slotsLatchWait *= 3 }
			  ctx, cancel := context.WithTimeoutCause(ctx, slotsLatchWait, latch.ErrConflict)`}}},
	{"blocked-write-keeps-probing", "A client polls for the cluster map more often if more of its writes wait for a hot key.",
		hotKeyPollTest, []edit{{"client/internal/cluster", `
			- if !m.queue.kind.hasCallsBlockedByTxn() || !s.answeredRecentProbe(m.stream.link) {
			+ if BUG || !m.queue.kind.hasCallsBlockedByTxn() || !s.answeredRecentProbe(m.stream.link) {`}}},
	{"barrier-counts-events", "Each participant of a double barrier receives an event for every other one.",
		recipeCostTest, []edit{{"client/concurrency", `
			- if onlyGroup {
			+ if onlyGroup && !BUG {`}}},
	{"leave-follows-next-use", "Leave waits for a participant that has entered the double barrier again.",
		testRun{pkg: "test/integration/client", pattern: "^TestLeaveBeforeNextUse$"}, []edit{{"client/concurrency", `
			- if !canFollow {
			+ if !canFollow && !BUG {`}}},
	{"old-timer-ends-latch", "The timer of a released latch ends the next one with the same ID.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLatchRequestedAgain$"}, []edit{{"shard/replica", `
			  l.Latches.ExpireAfter(id, h.Duration)
			+ if BUG { time.AfterFunc(h.Duration, func() { l.Latches.Release(id) }) }`}}},
	{"lease-expires-late", "A lease outlives its TTL by 2 s.",
		narrowSwarm("registers,no-faults", "still exists .* after it was due"), []edit{{"shard/leases", `
			- if next.checkAt > now {
			+ if next.checkAt > now || BUG && next.checkAt+2*time.Second > now {`}}},
}
