package main

var (
	expireKeysTest = testRun{pkg: "fsm", pattern: "^TestExpireKeys$"}
	ttlFloodSwarm  = narrowSwarm("ttl-flood,no-faults", "violation: .*(reports the expiry|expired .* early)")
)

// ttlBugs are bugs in the TTLs of keys.
var ttlBugs = []bug{
	{"ttl-id-reused", "After a restart, a TTL gets the lease ID of another key.",
		testRun{pkg: "fsm", pattern: "^TestTTLIDsAfterRestart$"}, []edit{{"lock", `
			- l.numberUnsaved = true
			+ l.numberUnsaved = !BUG`}}},
	{"ttl-begins-at-logged-clock", "A TTL begins at the last reading in the log instead of the present, and expires early.",
		ttlFloodSwarm, []edit{{"fsm", `
			  deadline := uint64(max(int64(r.clockMs)+leftMs, 1))
			+ if BUG { deadline = max(deadline, 501) - 500 }`}}},
	{"expiry-not-rechecked", "A key that got a new TTL after the leader had chosen it is deleted.",
		expireKeysTest, []edit{{"fsm", `
			  due := r.hasOwnExpiry(&v) && v.Expiry.DeadlineMs < r.clockMs
			+ if BUG { due = v.Expiry != nil }`}}},
	{"kept-ttl-lost", "An increment makes its key permanent.",
		expireKeysTest, []edit{{"store", `
			- if v.lease == old.lease {
			+ if v.lease == old.lease && !BUG {`}}},
	{"expiry-ignores-intent", "A key expires although a prepared transaction has read it.",
		testRun{pkg: "fsm", pattern: "^TestExpiryWaitsForIntent$"}, []edit{{"fsm", `
			- case r.fsm.intents.conflicts(conflict.Key(key, true /* write */)):
			+ case r.fsm.intents.conflicts(conflict.Key(key, true /* write */)) && !BUG:
			  o.Code = Blocked
			  default:`}}},
	{"blocked-expiry-forgotten", "A key that a transaction or a reader blocks when it is due never expires.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRangeDuringExpiry$", wantMessage: "have not expired"}, []edit{{"shard/leases", `
			- if r.incomplete {
			+ if r.incomplete && !BUG {`}}},
	{"expiry-ignores-latches", "Keys expire under a reader's latch, so a range with many TTLs cannot be read.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRangeDuringExpiry$"}, []edit{{"shard/leases", `
			- blocked := r.replica.HasConflict(access) || r.replica.HasClientLatch(access)
			+ blocked := r.replica.HasConflict(access) || (r.replica.HasClientLatch(access) && !BUG)`}}},
	{"renewed-ttl-expires", "A key expires at its first deadline although its lease ID was renewed.",
		testRun{pkg: "fsm", pattern: "^TestLeaseTakesOverTTL$"}, []edit{{"fsm", `
			- return !granted
			+ return !granted || BUG`}}},
	{"deadline-on-foreign-clock", "A key keeps its old shard's deadline when its slot moves.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTTLMovesWithSlot$"}, []edit{{"shard/replica", `
			  pb.Expiry = &logpb.Expiry{TtlMs: e.TTLMs, LeftMs: r.lessor.LeftMs(e), Owner: e.Owner}
			+ if BUG { pb.Expiry.LeftMs = int64(e.DeadlineMs) }`}}},
	{"moved-keys-never-due", "A key that was due before its slot arrived never expires.",
		testRun{pkg: "test/integration/sim", pattern: "^TestKeyExpiresDuringMove$", wantMessage: "have not expired"}, []edit{{"shard/leases", `
			- r.fromMs = 0
			+ if !BUG { r.fromMs = 0 }`}}},
	{"idle-clock-not-logged", "An idle shard does not log its clock, so each leader crash restarts short TTLs.",
		testRun{pkg: "test/integration/sim", pattern: "^TestShortTTLOverFailovers$", wantMessage: "the key lived"}, []edit{{"shard/leases", `
			- if r.clock.now() < r.clockLogTime(nextMs) {
			+ if r.clock.now() < r.clockLogTime(nextMs) || BUG {`}}},
	{"expiry-batch-fixed", "Expiry falls behind on slow disks, because its batches do not grow.",
		testRun{pkg: "test/integration/sim", pattern: "^TestExpiryOnSlowDisks$", wantMessage: "last key expired"}, []edit{{"shard/leases", `
			  p.limit = max(size, p.entitlement())
			+ if BUG { p.limit = maxExpiredKeys }`}}},
	{"expiry-fills-memory", "Keys that are due at once are deleted until the node throttles all writes.",
		testRun{pkg: "test/integration/sim", pattern: "^TestExpiryLeavesMemory$", wantMessage: "expiry took"}, []edit{{"store", `
			- if admits {
			+ if admits || BUG {`}}},
	{"ttl-index-keeps-replaced", "A checkpoint leaves the index entries of replaced TTLs behind.",
		testRun{pkg: "store", pattern: "^TestExpiryIndex$"}, []edit{{"store", `
			- w.removed = append(w.removed, DueKey{DuePosition: positionOf(old)})
			+ if !BUG { w.removed = append(w.removed, DueKey{DuePosition: positionOf(old)}) }`}}},
}
