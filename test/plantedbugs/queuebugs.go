package main

var (
	queuesSwarm   = narrowSwarm("queues", "violation: .*message")
	queueCostTest = testRun{pkg: "test/integration/sim", pattern: "^TestQueueCostPerMessage$/^go$/^50$"}
)

func queueRuleTest(name, wantMessage string) testRun {
	return testRun{pkg: "shard/queues", pattern: "^" + name + "$", wantMessage: wantMessage}
}

// queueBugs are bugs in queues.
var queueBugs = []bug{
	{"drained-message-taken-twice", "Two consumers of a queue with an odd name get the same message.",
		testRun{pkg: "test/integration/sim", pattern: "^TestOddQueueOnlyDrains$"}, []edit{{"client/concurrency", `
			  txn.If = append(txn.If, client.IfModRevision(m.Key, client.Equal, m.ModRevision))
			+ if BUG { txn.If = nil }`}}},
	{"message-not-renewed", "A consumer believes that it has renewed its message, but has not.",
		queuesSwarm, []edit{{"client/concurrency", `
			- p.put(timer, []byte(d.worker), client.WithTTL(d.Visibility))
			+ if !BUG { p.put(timer, []byte(d.worker), client.WithTTL(d.Visibility)) }`}}},
	{"message-taken-twice", "Another consumer gets a message immediately, although it was already taken.",
		queuesSwarm, []edit{{"fsm", `
			- put(&logpb.Put{Key: []byte(timer), Value: worker, Ttl: op.Timer})
			+ if !BUG { put(&logpb.Put{Key: []byte(timer), Value: worker, Ttl: op.Timer}) }`}, {"fsm", `
			- freedNames := slices.DeleteFunc(r.queueChanges[changes:], func(c QueueChange) bool { return c.NameHash == "" || c.Added })
			+ freedNames := slices.DeleteFunc(r.queueChanges[changes:], func(c QueueChange) bool { return (c.NameHash == "" || c.Added) && !BUG })`}}},
	{"take-ignores-renewal", "A take delivers a message whose timer was restarted after the leader had seen it expire.",
		testRun{pkg: "fsm", pattern: "^TestTakeChecksBuckets$"}, []edit{{"proto/queue", `
			- if err != nil || running[bucket] {
			+ if err != nil || running[bucket] && !BUG {`}}},
	{"take-ignores-intent", "A take delivers a message that a prepared transaction acknowledges.",
		testRun{pkg: "fsm", pattern: "^TestTakeWaitsForIntent$"}, []edit{{"fsm", `
			- case r.fsm.intents.blocks(txn):
			+ case r.fsm.intents.blocks(txn) && !BUG:`}}},
	{"take-latches-whole-queue", "A pop makes all transactional pushes wait for one that is stuck.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStuckTxnDelaysNoQueue$", wantMessage: "the slowest push"}, []edit{{"shard/replica", `
			- if take := c.GetTake(); take != nil {
			+ if take := c.GetTake(); take != nil && !BUG {`}}},
	{"take-latches-first-message", "A pop starves while transactions use its second message.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTakeAmongTxns$", wantMessage: "want 2"}, []edit{{"shard/queues", `
			+ if BUG { found = found[:min(1, len(found))] }
			  return fsm.TakeAccesses(op, found), err`}}},
	{"retried-take-finds-empty", "A take whose response was lost reports an empty queue, and its message stays hidden.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTakeAfterLostResponse$"}, []edit{{"client", `
			- retry = true
			+ retry = !BUG`}}},
	{"due-message-overwrites", "A message whose delay has ended overwrites a waiting message.",
		testRun{pkg: "shard/queues", pattern: "^TestDueMessageKeepsWaitingMessage$", wantMessage: "taken messages"}, []edit{{"shard/queues", `
			  waiting := []byte(q.prefix.Key(queue.Waiting, q.lastPosition(queue.PositionOf(m.ID))))
			+ if BUG { defer func() { txn.Compares = txn.Compares[:len(txn.Compares)-1] }() }`}}},
	{"push-wakes-all", "Each push wakes all waiting consumers.",
		queueRuleTest("TestMessageWakesOne", "were woken"), []edit{{"shard/queues", `
			  q.unserved = available < enough
			+ if BUG && woken > 0 { q.wake(q.waiters.Len()) }`}}},
	{"ack-leaves-timer", "The timer of a message outlives its ack.",
		queueCostTest.withMessage("outlive their acks"), []edit{{"client/concurrency", `
			- if timer, isOwn := q.timerAt(m.ID, m.Key); isOwn {
			+ if timer, isOwn := q.timerAt(m.ID, m.Key); isOwn && !BUG {`}}},
	{"ack-deletes-shared-timer", "An ack ends the visibility timeout of other messages.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStoredQueueIsDelivered$"}, []edit{{"proto/queue", `
			- return p.Key(Timers, bucket), bucket == OwnBucket(delivery)
			+ return p.Key(Timers, bucket), bucket == OwnBucket(delivery) || BUG`}}},
	{"queue-wakeup-lost", "A message stays in the queue because the consumers that it wakes are gone.",
		queueRuleTest("TestLostWaiters", "were woken"), []edit{{"shard/queues", `
			- if r.owed > 0 {
			+ if r.owed > 0 && !BUG {`}}},
	{"due-messages-unordered", "The due messages of a batch join the queue in any order.",
		queueRuleTest("TestDueOrder", "got the message"), []edit{{"shard/queues", `
			- return queue.WithRevision(position, q.delayed.lastRevision)
			+ if BUG { q.delayed.lastRevision = 1 }
			+ return queue.WithRevision(position, q.delayed.lastRevision)`}}},
	{"clock-postpones-message", "A clock postpones a message whose timer has run out.",
		queueRuleTest("TestElapsedTimerOverridesClocks", "got the message"), []edit{{"shard/queues", `
			- if early && !q.hasElapsed(m) {
			+ if early && (BUG || !q.hasElapsed(m)) {`}}},
	{"lost-timer-counts-as-elapsed", "A message whose timer was lost comes early, because those of its neighbors have run out.",
		queueRuleTest("TestLostTimerAmongElapsedOnes", "got the message"), []edit{{"shard/queues", `
			- isLast := q.keysOf(m.Bucket()).to == d.elapsed.to
			+ isLast := BUG || q.keysOf(m.Bucket()).to == d.elapsed.to`}}},
	{"restore-hastens-message", "A message whose timer was lost comes early, because revisions are ahead of the clock.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQueueRevisionsAhead$", wantMessage: "came after"}, []edit{{"shard/replica", `
			  r.queues = queues.New(r, cfg.Clock.WallNow, cfg.ShrinkLimits)
			+ if BUG { r.queues = queues.New(r, cfg.Clock.Now, cfg.ShrinkLimits) }`}}},
	{"expired-messages-starve", "Newly expired messages keep the leader from scanning for older ones.",
		queueRuleTest("TestExpiredOrder", "got the message"), []edit{{"shard/queues", `
			- case !known && (e.incomplete || len(e.byName) >= limit):
			+ case !known && (e.incomplete && !BUG || len(e.byName) >= limit):`}}},
	{"take-chooses-locked-message", "One ack in doubt blocks all takes.",
		queueRuleTest("TestLockedMessageIsSkipped", "got the message"), []edit{{"shard/queues", `
			- if len(buckets) == 0 || !isLocked(queue.Taken) {
			+ if BUG || len(buckets) == 0 || !isLocked(queue.Taken) {`}}},
	{"push-without-position", "Pushed messages keep the highest revision, so their order is random.",
		jobTest("TestTxnPushOrder", "has no position"), []edit{{"server/internal/grpcapi", `
			- t.command.Push = true
			+ t.command.Push = !BUG`}}},
	{"participant-skips-position", "A participant of a cross-shard transaction does not place its messages.",
		narrowSwarm("push-order,slot-moves", "push order: "), []edit{{"fsm", `
			- r.setPositions(op.Txn)
			+ if !BUG { r.setPositions(op.Txn) }
			  switch {`}}},
	{"name-leads-to-placeholder", "The record of a name does not follow its message to its position.",
		jobTest("TestTxnPushOrder", "which does not exist"), []edit{{"proto/queue", `
			- if owner, ok := Unplaced(messageKey); ok && owner == p {
			+ if owner, ok := Unplaced(messageKey); ok && owner == p && !BUG {`}}},
	{"copied-message-is-placed", "A shard changes the key of a message that a mirror or a restore copies.",
		jobTest("TestPushAdmission", "for a copied message"), []edit{{"fsm", `
			- if !op.GetPush() {
			+ if op == nil || !op.Push && !BUG {`}}},
	{"range-misses-own-push", "A transaction cannot list a queue to which it has pushed.",
		jobTest("TestRangeSeesEarlierPush", "covers keys of queue"), []edit{{"client", `
			- coversQueues = true
			+ coversQueues = !BUG`}}},
	{"slow-pop-never-returns", "A slow pop renews its message forever.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQueueSlowPop$"}, []edit{{"client/concurrency", `
			- slack = 2 * max(slack, min(latency, maxExpectedLatency))
			+ if !BUG { slack = 2 * max(slack, min(latency, maxExpectedLatency)) }`}}},
	{"release-repeats-id", "A late ack ends the delivery that follows a release.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQueueShutdownKeepsAttempts$"}, []edit{{"client/concurrency", `
			- position = queue.Reissued(position)
			+ if !BUG { position = queue.Reissued(position) }`}}},
	{"empty-take-leaves-gap", "A resent pop misses the message that it has taken after a wait.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQueueHTTPBurst$"}, []edit{{"client", `
			- shared.ReuseLast()
			+ if !BUG { shared.ReuseLast() }`}}},
	{"queue-in-use-evicted", "After a reset, a stale entry evicts a queue that is in use, and pushes no longer wake its consumers.",
		testRun{pkg: "shard/queues", pattern: "^TestQueueInUseIsNotEvicted$", wantMessage: "did not wake"}, []edit{{"shard/queues", `
			- qs.unused.Init()
			+ if !BUG { qs.unused.Init() }`}}},
	{"wait-executed-twice", "A consumer's wakeup is discarded if any permission has changed while it waited.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQueueWakeupAfterNewPermissions$", wantMessage: "idle consumers"}, []edit{{"server/internal/authz", `
			- if method == kvdpb.Queue_Await_FullMethodName {
			+ if method == kvdpb.Queue_Await_FullMethodName && !BUG {`}}},
}
