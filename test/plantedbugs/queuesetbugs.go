package main

func takeRuleTest(name, wantMessage string) testRun {
	return testRun{pkg: "fsm", pattern: "^" + name + "$", wantMessage: wantMessage}
}

// queueSetBugs are bugs in consuming the queues under a prefix, and in the limit on the messages in flight.
var queueSetBugs = []bug{
	{"take-exceeds-limit", "A take below the limit delivers all the messages that it has requested.",
		takeRuleTest("TestTakeLimit", "messages, want"), []edit{{"proto/queue", `
			- s.Limit = min(count, capacity)
			+ if !BUG { s.Limit = min(count, capacity) }`}}},
	{"renewal-exceeds-limit", "A take gives the slot of a job that has timed out to another, so a late renewal exceeds the limit.",
		takeRuleTest("TestTakeLimitAllowsForRenewals", "messages, want"), []edit{{"proto/queue", `
			- if taken < limit || expired == 0 {
			+ if BUG { inFlight, err := p.CountInFlight(read, limit); return limit - inFlight, err }
			+ if taken < limit || expired == 0 {`}}},
	{"locked-slot-forgotten", "A queue stays idle after the abort of a transaction that has locked the job with its last slot.",
		queueRuleTest("TestLockedSlotIsRetried", "were woken"), []edit{{"shard/queues", `
			- o.deadline = q.nextDeadline()
			+ o.deadline = q.nextDeadline()
			+ if BUG && capacity <= reserved { return o, nil }`}}},
	{"part-ignores-intent", "A take from many queues overtakes a prepared push, and moves a message that a transaction has locked.",
		takeRuleTest("TestTakePartsPassOverQueues", "got the outcome"), []edit{{"fsm", `
			- if hasConflict(accesses...) {
			+ if hasConflict(accesses...) && !BUG {`}}},
	{"part-ignores-slot", "A take from many queues delivers a message whose slot is moving to another shard.",
		takeRuleTest("TestTakePartsNeedTheirSlots", "got the outcome"), []edit{{"fsm", `
			- if s, oneSlot := slot.OfPrefix(take.Prefix); !oneSlot || !r.fsm.slots.Has(s) {
			+ if s, oneSlot := slot.OfPrefix(take.Prefix); !oneSlot || !r.fsm.slots.Has(s) && !BUG {`}}},
	{"flood-keeps-turn", "A queue with a backlog keeps the front of the ring.",
		queueRuleTest("TestSetTakesTurns", "want all 10"), []edit{{"shard/queues", `
			- s.ring.order.MoveToBack(m.position)
			+ if !BUG { s.ring.order.MoveToBack(m.position) }`}}},
	{"overflow-forgets-queues", "The queues for which a ring has had no space never get a turn.",
		queueRuleTest("TestSetOverflow", "queues: "), []edit{{"shard/queues", `
			- r.hasOverflowed = false
			+ r.hasOverflowed = false; if BUG { return false }`}}},
	{"set-wakeup-lost", "A job stays in its queue because the consumer that it has woken is gone.",
		queueRuleTest("TestSetWakesOne", "were woken"), []edit{{"shard/queues", `
			- s.signal(l.toSignal)
			+ if !BUG { s.signal(l.toSignal) }`}}},
	{"set-forgets-timeouts", "A worker for a prefix gets only as many of a queue's timed out jobs as the leader tracks.",
		queueRuleTest("TestSetFindsUntrackedTimeouts", "delivered again"), []edit{{"shard/queues", `
			- t.shares[i].hasUntracked = q.expired.incomplete
			+ t.shares[i].hasUntracked = q.expired.incomplete && !BUG`}}},
	{"ack-frees-no-slot", "A queue at its limit wakes no worker after an ack.",
		jobTest("TestMaxInFlightWakes", "after an ack"), []edit{{"shard/queues", `
			- qs.notifySets(end.Prefix, deliveryEnded)
			+ if !BUG { qs.notifySets(end.Prefix, deliveryEnded) }`}}},
	{"arrived-queues-unseen", "A worker for a prefix misses the jobs in the slots that a shard has received.",
		jobTest("TestQueueSetFindsArrivedBacklog", "are left behind"), []edit{{"shard/queues", `
			- s.onSlotsMoved()
			+ if !BUG { s.onSlotsMoved() }`}}},
	{"set-ignores-permissions", "A worker for a prefix is offered a queue that its user may not read.",
		jobTest("TestQueueSetPermissions", "jobs of others"), []edit{{"shard/access", `
			- if !mayWrite || !u.MayAccessQueuePart(kvdpb.Grant_KIND_READ, p, part) {
			+ if !mayWrite || !u.MayAccessQueuePart(kvdpb.Grant_KIND_READ, p, part) && !BUG {`}}},
	{"revocation-stops-set-worker", "A worker for a prefix stops if it loses the permission for one queue during a take.",
		jobTest("TestQueueSetOutlastsRevocation", "has not started"), []edit{{"server/internal/grpcapi", `
			- if c.QueueConsumer() != consumer.Permissions {
			+ if c.QueueConsumer() != consumer.Permissions && !BUG {`}}},
	{"retried-set-take-unchecked", "After a slot move, the retry of a take from many queues returns whatever was delivered at its revision.",
		jobTest("TestQueueSetPopIsRepeatable", "after the move"), []edit{{"server/internal/grpcapi", `
			- if err != nil || checksumOf(resp.Messages) == out.Token {
			+ if err != nil || checksumOf(resp.Messages) == out.Token || BUG {`}}},
	{"set-suspect-has-neighbors", "A job that may crash its worker shares a take with the jobs of other queues.",
		jobTest("TestQueueSetIsolatesSuspect", "the suspect"), []edit{{"shard/queues", `
			- return taken, isLast, nil
			+ return taken, isLast && !BUG, nil`}}},
	{"busy-shard-keeps-turn", "A worker serves a shard with a flood, and no other.",
		jobTest("TestQueueSetBesideFlood", "has not started"), []edit{{"client/concurrency", `
			- w.feeds.inTurn = append(slices.Delete(w.feeds.inTurn, i, i+1), f)
			+ w.feeds.inTurn = slices.Delete(w.feeds.inTurn, i, i+1)
			+ if BUG && w.handlers > 0 { w.feeds.inTurn = slices.Insert(w.feeds.inTurn, 0, f) } else { w.feeds.inTurn = append(w.feeds.inTurn, f) }`}}},
	{"busy-worker-seems-absent", "A queue has the status no_worker while its worker is busy with the queues of another shard.",
		jobTest("TestQueueSetStatus", "want the status behind"), []edit{{"shard/queues", `
			- s.recent.endedAt = max(s.recent.endedAt, qs.lastSetUse(s.prefix))
			+ if !BUG { s.recent.endedAt = max(s.recent.endedAt, qs.lastSetUse(s.prefix)) }`}}},
}
