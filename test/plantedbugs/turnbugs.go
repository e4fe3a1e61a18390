package main

var (
	latchStoriesTest = testRun{pkg: "shard/latch", pattern: "^TestLatchStories$", wantMessage: `line \d+: `}
	shardOrderTest   = testRun{pkg: "shard/twophase", pattern: "^TestTurnTakesShardsInOrder$", wantMessage: "during the wait"}
	turnEndsTest     = testRun{pkg: "shard/twophase", pattern: "^TestTurnEnds$", wantMessage: "latches on the first shard"}
)

// servedInTime returns a test of the simulator in which a request must get its turn.
func servedInTime(name string) testRun {
	return testRun{pkg: "test/integration/sim", pattern: "^" + name + "$", wantMessage: "not served in time"}
}

// turnBugs are bugs in the conflict rule of transactions, and in their batching.
var turnBugs = []bug{
	{"one-shard-read-is-old", "A GetMany on one shard stays at the client's revision although its keys have changed.",
		testRun{pkg: "test/integration/sim", pattern: "^TestGetManyOnOneShard$", wantMessage: "want the new value"}, []edit{{"client", `
			  read.Request.Revision, read.Request.Since = 0, nil
			+ if BUG { read.Request.Revision = seen }`}}},
	{"transact-outlasts-latch", "A slow Transact loses its latch before each commit.",
		servedInTime("TestSlowTransactOnHotKey"), []edit{{"client", `
			  opts := latchOptions{since: since, duration: duration, exclusive: writes}
			+ if BUG { opts.duration = min(duration, 2*time.Second) }`}}},

	// The order of waiters
	{"waiters-by-arrival", "A request that has lost its latch joins the end of the queue.",
		servedInTime("TestTxnGetsThroughTwoQueues"), []edit{{"shard/latch", `
			- return r.Age.Older(other.Age)
			+ return r.Age.Older(other.Age) && !BUG`}}},
	{"resent-put-is-young", "A write loses its place when its client resends it.",
		servedInTime("TestPutGetsThroughLongQueue"), []edit{{"shard/replica", `
			  func (r *Replica) ageOf(g *logpb.Group) fsm.Age {
			+ if BUG { return fsm.Age{Revision: r.cfg.Clock.Now()} }`}}},
	{"attempt-overtakes", "An attempt takes a free key for which an older request waits.",
		latchStoriesTest, []edit{{"shard/latch", `
			- joinsAhead := req.JoinsSlice && other.canBeOvertaken()
			+ joinsAhead := (req.JoinsSlice || BUG) && other.canBeOvertaken()`}}},
	{"waiter-keeps-own-latch", "A commit waits behind requests that wait for its client's latch.",
		latchStoriesTest, []edit{{"shard/latch", `
			- case own != nil && added.waits():
			+ case own != nil && added.waits() && !BUG:`}}},
	{"retry-meets-itself", "A retry gives way to its own aborted attempt, so a rejection on three shards looks like a conflict.",
		latchStoriesTest, []edit{{"shard/latch", `
			  func (r *Request) retries(other *latch) bool {
			+ if BUG { return false }`}}},
	{"move-evicts-older", "Each of a series of slot moves evicts the same transaction.",
		latchStoriesTest, []edit{{"shard/latch", `
			- if givesWay && (isOlder || other.isGrantedRead()) {
			+ if givesWay && ((isOlder && !BUG) || other.isGrantedRead()) {`}}},
	{"latch-misses-handover", "A client latches its keys only on the shard that has just handed them over.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLatchFollowsHandover$", wantMessage: "on the destination"}, []edit{{"client", `
			- latch.followHandovers(t, reqs)
			+ if !BUG { latch.followHandovers(t, reqs) }`}}},

	// Turns
	{"coordinator-never-queues", "A resent transaction starves next to client latches.",
		servedInTime("TestResentTxnGetsItsTurn"), []edit{{"shard/twophase", `
			+ case BUG: return false, nil
			  case txn.Impatient && txn.SharesMessage:`}}},
	{"resent-commit-impatient", "The resent commit of a Transact never queues for its keys.",
		servedInTime("TestResentCommitGetsItsTurn"), []edit{{"client/internal/cluster", `
			- MayHaveExecuted: r.maybeExecuted,
			+ MayHaveExecuted: r.maybeExecuted && !BUG,`}}},
	{"turn-in-shared-message", "A transaction waits for one in doubt, and so does the rest of its message.",
		testRun{pkg: "test/integration/sim", pattern: "^TestOlderTxnDelaysNoOthers$", wantMessage: "unused keys took"}, []edit{{"shard/twophase", `
			- case txn.Impatient && txn.SharesMessage:
			+ case txn.Impatient && txn.SharesMessage && !BUG:`}}},
	{"turn-in-any-order", "A coordinator waits for a shard while it holds a higher one.",
		shardOrderTest, []edit{{"shard/twophase", `
			- for _, shard := range slices.Sorted(maps.Keys(txn.Parts)) {
			+ shards := slices.Sorted(maps.Keys(txn.Parts))
			+ if BUG { rand.Shuffle(len(shards), func(i, k int) { shards[i], shards[k] = shards[k], shards[i] }) }
			+ for _, shard := range shards {`}}},
	{"turn-not-released", "A transaction that gives up keeps its keys until its turn expires.",
		turnEndsTest, []edit{{"shard/twophase", `
			  func (t *Txns) endTurn(txn *Txn) {
			+ if BUG { return }`}}},
	{"turn-never-expires", "A transaction that waits for a slow shard blocks its keys on the others.",
		turnEndsTest, []edit{{"shard/twophase", `
			- latches.ExpireAfter(req.ID, duration)
			+ if !BUG { latches.ExpireAfter(req.ID, duration) }`}}},
	{"turn-never-grows", "On a slow network, every turn expires before its attempt.",
		testRun{pkg: "shard/twophase", pattern: "^TestTurnGrowsOnSlowNetwork$", wantMessage: "blocked by a transaction"}, []edit{{"shard/twophase", `
			  took = time.Since(start)
			+ if BUG { took = 0 }`}}},
	{"lost-turns-add-up", "The turns of a coordinator that hangs expire one after the other.",
		servedInTime("TestLostCoordinatorLeavesQueue"), []edit{{"shard", `
			- if req.GetTurn() != nil {
			+ if req.GetTurn() != nil && !BUG {`}}},
	{"turns-use-up-handlers", "The waiters of one key keep a coordinator from queuing for any other.",
		servedInTime("TestWaitersLeaveHandlers"), []edit{{"shard/transport", `
			- t.waitingMethods[method].Store(true)
			+ t.waitingMethods[method].Store(!BUG)`}}},
	{"release-misses-leader", "Canceled transactions stay in the queue of a shard whose leader has changed.",
		servedInTime("TestCanceledTurnsLeaveQueue"), []edit{{"shard", `
			+ if BUG { cancel() }
			  _, _ = c.callLeader(ctx, shard, req)`}}},
	{"txn-resent-at-deadline", "A transaction that has only waited ends with an unknown outcome.",
		testRun{pkg: "test/integration/sim", pattern: "^TestBlockedTxnHasKnownOutcome$", wantMessage: "unknown outcomes"}, []edit{{"client", `
			  wouldTimeOut := !latch.granted() && retry.TimeLeft() < time.Since(start)
			+ if BUG { wouldTimeOut = false }`}}},

	// Batching
	{"anchor-keys-not-shared", "Transactions that write the same key first run one after the other.",
		testRun{pkg: "shard/twophase", pattern: "^TestAnchorKeysAreShared$", wantMessage: "in the first round"}, []edit{{"shard/twophase", `
			- if txn.Slots != nil || txn.ValidatesReads {
			+ if txn.Slots != nil || txn.ValidatesReads || BUG {`}}},
	{"transact-anchors-anywhere", "The anchor of a Transact does not follow from its first write.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTransactAnchorsAtFirstWrite$", wantMessage: "has coordinated"}, []edit{{"client", `
			+ if BUG { slices.Sort(tx.writeOrder) }
			  for _, key := range tx.writeOrder {`}}},
	{"prepare-overtakes-resolve", "A user's prepare is logged before the resolve that has released its latch.",
		testRun{pkg: "shard/replica", pattern: "^TestEntryKeepsOrderOfArrival$"}, []edit{{"shard/replica", `
			  p.arrival = q.arrivals
			+ if BUG { p.arrival = 0 }`}}},
}
