package main

var (
	boundedCountersSwarm = narrowSwarm("bounded-counters,no-faults", "bounded-counters/")
	counterRetriesTest   = testRun{pkg: "test/integration/sim", pattern: "^TestCounterTxnRetries$"}
	txIncrementsTest     = testRun{pkg: "test/integration/sim", pattern: "^TestTxCombinesIncrements$"}
)

// counterBugs are bugs in bounded increments, and in the increments of transactions.
var counterBugs = []bug{
	{"floor-ignored", "An increment ignores its minimum, so a stock is oversold.",
		boundedCountersSwarm, []edit{{"fsm", `
			- case !counter.InBounds(sum, op.Min, op.Max):
			+ case !counter.InBounds(sum, op.Min, op.Max) && !(BUG && sum < 0):`}}},
	{"sum-before-increment", "A transaction reports the previous value of its second counter.",
		boundedCountersSwarm, []edit{{"server/internal/grpcapi", `
			  res.Sum, _ = counter.Add(res.Kv.Value, *put.Add)
			+ if BUG { res.Sum -= *put.Add }`}}},
	{"round-ignores-bounds", "A round prepares an increment that is out of bounds, so the other shards commit without it.",
		testRun{pkg: "fsm", pattern: "^TestPreparedIncrement$"}, []edit{{"fsm", `
			- if _, ok, err := r.evaluateBranch(op.Txn, writes, o); !ok {
			+ if _, ok, err := r.evaluateBranch(op.Txn, writes, o); !ok && !BUG {`}}},
	{"out-of-bounds-unrecorded", "A duplicate of a rejected order succeeds after a restock.",
		testRun{pkg: "fsm", pattern: "^TestOutOfBoundsIsFinal$"}, []edit{{"fsm", `
			  func (o *Outcome) mustRecord() bool {
			+ if BUG && o.Code == OutOfBounds { return false }`}}},
	{"anchor-not-agreed", "Two gateways anchor one idempotent transaction on different shards, so it is executed twice.",
		counterRetriesTest, []edit{{"client", `
			- return uint32(hottest + 1), sequence != nil
			+ return uint32(hottest + 1), sequence != nil && !BUG`}}},
	{"hot-counter-not-anchor", "A checkout is slow unless its hot counter comes first.",
		testRun{pkg: "test/integration/sim", pattern: "^TestHotCheckout$/^cold-first-transact$"}, []edit{{"client", `
			  hottest := c.contention.hottest(increments)
			+ if BUG { hottest = 0 }`}}},
	{"counters-never-latched", "A Transact that reads a contended key starves, because it keeps giving up its latch to queue for a counter.",
		testRun{pkg: "test/integration/sim", pattern: "^TestCountersAmongConflicts$"}, []edit{{"client", `
			- tx.lostUnderLatch = tx.hasConflict && tx.latchID != 0
			+ tx.lostUnderLatch = tx.hasConflict && tx.latchID != 0 && !BUG`}}},
	{"unsent-retry-unconfirmed", "A retry that cannot send its transaction reports a rejection, although the first run has committed.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRetryThatCannotRead$"}, []edit{{"client", `
			- if len(anchors) == 0 {
			+ if len(anchors) == 0 || BUG {`}}},
	{"merged-bounds-lost", "A second increment of a key in a Transact drops the bounds of the first.",
		txIncrementsTest, []edit{{"client", `
			  put.Add, put.Min, put.Max = &merged.Add, merged.Min, merged.Max
			+ if BUG { put.Min, put.Max = b.Min, b.Max }`}}},
	{"quota-exempts-hex-names", "A full quota accepts any leased key whose name is a number.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQuotaOnCountersAndLeasedKeys$"}, []edit{{"proto/keykind", `
			- return lease != 0 && err == nil && id == lease
			+ return lease != 0 && err == nil && (id == lease || BUG)`}}},
}
