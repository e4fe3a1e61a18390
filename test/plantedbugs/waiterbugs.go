package main

// waiterBugs break the rule that a waiter keeps its age or goes first, and that a lost one costs nothing.
var waiterBugs = []bug{
	// Latches over HTTP
	{"http-latch-misses-writes", "An HTTP caller reads the value from before the write that its latch has waited for.",
		servedInTime("TestFirstAttemptUnderHTTPLatch"), []edit{{"client", `
			- in.client.awaitEarlierWrites(ctx, spans, &held)
			+ if !BUG { in.client.awaitEarlierWrites(ctx, spans, &held) }`}}},
	{"http-latch-expired", "An HTTP caller gets a latch that has expired on its first shard.",
		servedInTime("TestHTTPLatchOnTwoQueues"), []edit{{"client", `
			- if isUsable || (isRetry && o.duration >= timing.MaxLatch) {
			+ if isUsable || (isRetry && o.duration >= timing.MaxLatch) || BUG {`}}},
	{"latch-ignores-slow-log", "A latch expires before the writes ahead of it are applied.",
		servedInTime("TestFirstAttemptUnderHTTPLatch"), []edit{{"shard/replica", `
			- h.Duration = max(h.Duration, min(2*timing.LatchFactor*view{r}.EntryTime(), timing.MaxLatch))
			+ if !BUG { h.Duration = max(h.Duration, min(2*timing.LatchFactor*view{r}.EntryTime(), timing.MaxLatch)) }`}}},
	{"write-slips-under-latch", "A write that is accepted just as a latch begins is applied during it.",
		testRun{pkg: "shard/replica", pattern: "^TestQueueRejectsLatchedWrite$"}, []edit{{"shard/replica", `
			- if p.isLatched() {
			+ if p.isLatched() && !BUG {`}}},

	// Lost waiters
	{"waiting-read-blocks-shard", "A read of all keys waits for a hot key, and the writers of other keys wait behind it.",
		latchStoriesTest, []edit{{"shard/latch", `
			  ahead := t.parkingPlace(l)
			+ if BUG { ahead = nil }`}}},
	{"overtaken-read-blocks-shard", "A read of all keys stays in the queue of a hot key when older writers join that.",
		latchStoriesTest, []edit{{"shard/latch", `
			- t.evictReadsBehind(added)
			+ if !BUG { t.evictReadsBehind(added) }`}}},
	{"lost-waiters-add-up", "The latches of lost clients expire one after the other.",
		servedInTime("TestLostWaitersCostNothing/^host"), []edit{{"shard/latch", `
			  dismissed := expired.suspects()
			+ if BUG { dismissed = nil }`}}},
	{"gateway-waits-for-lost-caller", "A gateway repeats the requests of callers that are lost.",
		servedInTime("TestLostWaitersCostNothing/^HTTP_host"), []edit{{"client", `
			- for isDismissal(err) && !h.options.forOtherProcess {
			+ for isDismissal(err) && (!h.options.forOtherProcess || BUG) {`}}},
	{"dismissed-client-gives-up", "A live client that is dismissed makes an attempt without its latch.",
		servedInTime("TestDismissedClientLosesNoAttempt"), []edit{{"client", `
			  func isDismissal(err error) bool {
			+ if BUG { return false }`}}},
	{"redirect-loses-age", "An HTTP caller that is dismissed joins the end of the queue.",
		servedInTime("TestDismissedCallerKeepsItsPlace"), []edit{{"client", `
			  func (in Internal) LatchTxnSince(ctx context.Context, t Txn, expected time.Duration, since uint64) (LatchHandle, error) {
			+ if BUG { since = 0 }`}}},
	{"latch-grows-with-queue", "The latch of a lost client lasts the longer, the more clients have waited.",
		servedInTime("TestQueueDoesNotLengthenLatch"), []edit{{"client", `
			- took = fnTook
			+ if !BUG { took = fnTook }`}}},

	// Requests that go first
	{"lease-end-is-young", "The end of a lease waits behind the transactions that its lock fences.",
		servedInTime("TestEveryWaiterIsServed/^regions$/^lease_expiry"), []edit{{"shard/replica", `
			  endsLease := g.Commands[0].GetLease() != nil
			+ if BUG { return v.replica.proposeWithLatch(ctx, l, g, latch.Request{Accesses: accesses, Age: v.replica.ageOf(g)}) }`}}},
	{"lease-end-waits-for-holder", "The end of a lease waits for a turn whose holder waits on another shard.",
		latchStoriesTest, []edit{{"shard/latch", `
			  passesHolder := r.EndsLease && other.ID.ClientLatch != 0 && !other.waits()
			+ if BUG { passesHolder = false }`}}},
	{"blocked-keys-outlive-lease", "The keys of an ended lease stay while transactions compare them.",
		servedInTime("TestEveryWaiterIsServed/^regions$/^keys_of_a_lease"), []edit{{"shard/leases", `
			- if !l.replica.HasConflict(access) {
			+ if !l.replica.HasConflict(access) || BUG {`}}},
	{"read-is-young", "A read of hot keys on one shard joins the end of their queue.",
		servedInTime("TestEveryWaiterIsServed/^regions$/^GetMany_on_one_shard"), []edit{{"shard/replica", `
			+ if BUG && h.GoesFirst { h.GoesFirst, h.Age = false, fsm.Age{Revision: r.cfg.Clock.Now()} }
			  id := latch.ID{ClientLatch: h.ID}`}}},
	{"watch-waits-for-newer-intents", "A new watch starts its wait again, and never finds its keys without an intent.",
		servedInTime("TestEveryWaiterIsServed/^slow_disks$/^watch_that_lets_the_node_choose_its_start"), []edit{{"server/watch", `
			  w.startBounds[wait] = cmp.Or(w.startBounds[wait], present)
			+ if BUG { w.startBounds[wait] = present }`}}},
}
