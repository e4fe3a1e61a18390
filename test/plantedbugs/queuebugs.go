package main

var (
	queuesSwarm   = narrowSwarm("queues", "violation: .*message")
	queueCostTest = testRun{pkg: "test/integration/sim", pattern: "^TestQueueCostPerMessage$/^go$/^50$"}
)

// queueBugs are bugs in queues.
var queueBugs = []bug{
	{"message-not-renewed", "A consumer believes that it has renewed its message, but has not.",
		queuesSwarm, []edit{{"client/concurrency", `
			  txn.Then = append(txn.Then, client.OpPut(timer, nil /* value */, client.WithTTL(hide)))
			+ if BUG { txn.Then = nil }`}}},
	{"message-taken-twice", "Another consumer gets a message immediately, although it was already taken.",
		queuesSwarm, []edit{{"fsm", `
			- put(&logpb.Put{Key: []byte(timer), Ttl: op.Timer})
			+ if !BUG { put(&logpb.Put{Key: []byte(timer), Ttl: op.Timer}) }`}, {"fsm", `
			- r.queueChanges = r.queueChanges[:changes]
			+ if !BUG { r.queueChanges = r.queueChanges[:changes] }`}}},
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
			  waiting := []byte(q.prefix.Key(queue.Waiting, position))
			+ if BUG { defer func() { txn.Compares = txn.Compares[:len(txn.Compares)-1] }() }`}}},
	{"push-wakes-all", "Each push wakes all waiting consumers.",
		queueCostTest.withMessage("per message, want"), []edit{{"shard/queues", `
			- case c.Bucket == "":
			+ case c.Bucket == "" && BUG:
			+ q.wake(q.waiters.Len())
			+ case c.Bucket == "":`}}},
	{"ack-leaves-timer", "The timer of a message outlives its ack.",
		queueCostTest.withMessage("outlive their acks"), []edit{{"client/concurrency", `
			- if timer, isOwn := q.prefix.OwnTimer(r.op.id); isOwn && keyIndex == 0 {
			+ if timer, isOwn := q.prefix.OwnTimer(r.op.id); isOwn && keyIndex == 0 && !BUG {`}}},
	{"ack-deletes-shared-timer", "An ack ends the visibility timeout of other messages.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQueueAcrossUpgrade$"}, []edit{{"proto/queue", `
			- return p.Key(Timers, bucket), bucket == OwnBucket(delivery)
			+ return p.Key(Timers, bucket), bucket == OwnBucket(delivery) || BUG`}}},
	{"queue-wakeup-lost", "A message stays in the queue because the consumer that it has woken is gone.",
		testRun{pkg: "test/integration/sim", pattern: "^TestWakeupIsNotLost$"}, []edit{{"shard/queues", `
			- if q.willWakeAgain {
			+ if q.willWakeAgain || BUG {`}}},
	{"queue-in-use-evicted", "After a reset, a stale entry evicts a queue that is in use, and pushes no longer wake its consumers.",
		testRun{pkg: "shard/queues", pattern: "^TestQueueInUseIsNotEvicted$", wantMessage: "did not wake"}, []edit{{"shard/queues", `
			- qs.unused.Init()
			+ if !BUG { qs.unused.Init() }`}}},
}
