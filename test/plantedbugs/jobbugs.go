package main

import "slices"

var namedJobsSwarm = narrowSwarm("named-jobs", "violation: .*named job")

func jobTest(name, wantMessage string) testRun {
	return testRun{pkg: "test/integration/sim", pattern: "^" + name + "$", wantMessage: wantMessage}
}

// jobBugs are bugs in named jobs, due times and the reasons of dead letters.
var jobBugs = append([]bug{
	{"take-keeps-location", "A take does not update the record of a name, so a cancel has to scan.",
		jobTest("TestNamedJobMoves", "the name leads to"), []edit{{"fsm", `
			- txn.Then = append(txn.Then, NameWrites(prefix, m, moved.Key)...)
			+ if !BUG { txn.Then = append(txn.Then, NameWrites(prefix, m, moved.Key)...) }`}}},
	{"due-job-keeps-location", "The record of a name does not follow a job that becomes due.",
		jobTest("TestNamedJobMoves", "the name leads to"), []edit{{"shard/queues", `
			- txn.Then = append(txn.Then, fsm.NameWrites(q.prefix, m, string(waiting))...)
			+ if !BUG { txn.Then = append(txn.Then, fsm.NameWrites(q.prefix, m, string(waiting))...) }`}}},
	{"guard-runs-else", "A race for a name executes the else branch of a transaction.",
		namedJobsSwarm, []edit{{"fsm", `
			- if !c.Guard {
			+ if !c.Guard || BUG {`}}},
	{"job-reads-unguarded", "Two requests win the same name.",
		namedJobsSwarm, []edit{{"client/concurrency", `
			- plan.txn.If = append(plan.txn.If, client.Guard(client.IfModRevision(key, client.Equal, reads.entries[key].ModRevision)))
			+ if !BUG { plan.txn.If = append(plan.txn.If, client.Guard(client.IfModRevision(key, client.Equal, reads.entries[key].ModRevision))) }`}}},
	{"cancel-takes-running-job", "A cancel by name deletes a job that a consumer has.",
		namedJobsSwarm, []edit{{"client/concurrency", `
			- job.state = JobTaken
			+ if !BUG { job.state = JobTaken }`}}},
	{"ack-keeps-name", "A name stays in use after the ack of its job.",
		namedJobsSwarm, []edit{{"client/concurrency", `
			- changesKey := d.Action == ActionAck || d.isRead
			+ changesKey := d.Action == ActionAck && !BUG || d.isRead`}}},
	{"ack-trusts-delivered-name", "The ack of a worker frees a name that belongs to another job.",
		jobTest("TestAckSparesNameOfAnotherJob", "has lost its name"), []edit{{"client/concurrency", `
			- p.guard(client.IfValue(q.prefix.LocationKey(name), client.Equal, q.prefix.Location(d.key)))
			+ if !BUG { p.guard(client.IfValue(q.prefix.LocationKey(name), client.Equal, q.prefix.Location(d.key))) }`}}},
	{"retried-job-reports-present", "The retry of a cancel that has won reports that there is no job.",
		jobTest("TestNamedJobsOverHTTP", "the retry got"), []edit{{"client/concurrency", `
			- if res.Replayed && client.IsIdempotent(reads.ctx) {
			+ if res.Replayed && client.IsIdempotent(reads.ctx) && !BUG {`}}},
	{"hot-name-never-latched", "Faster clients starve one that replaces the same job.",
		jobTest("TestHotJobName", "has starved"), []edit{{"client/concurrency", `
			- if err == nil && !reads.assumeFree {
			+ if err == nil && !reads.assumeFree && !BUG {`}}},
	{"job-counters-never-latched", "A transaction on a hot name starves, because it keeps giving up its latch to queue for a counter.",
		jobTest("TestHotJobName", "has starved"), []edit{{"client/concurrency", `
			- latch, err := c.Internal().LatchTxn(ctx, txn, took, hadTurn /* withCounters */)
			+ latch, err := c.Internal().LatchTxn(ctx, txn, took, hadTurn && !BUG)`}}},
	{"duplicate-job-loses-latch", "A transaction loses its turn on a hot key if the name of its job is in use.",
		jobTest("TestDuplicateJobUnderLatch", "before the waiting writer"), []edit{{"client/concurrency", `
			- reads := jobReads{ctx: ctx, client: c, assumeFree: onlyPushes && len(ops) > 0 && t.Latch == ""}
			+ reads := jobReads{ctx: ctx, client: c, assumeFree: onlyPushes && len(ops) > 0 && (t.Latch == "" || BUG)}`}}},
	{"purge-keeps-records", "Names and reasons that have no message outlive a purge.",
		jobTest("TestNamesWithoutJobs", "left behind"), []edit{{"client/concurrency", `
			- return inUse[e.Key]
			+ return inUse[e.Key] || BUG`}}},
	{"outage-postpones-job", "A waiting consumer gets a job only when its timer has run out.",
		jobTest("TestDueTimesAfterOutage", "after its due time"), []edit{{"shard/queues", `
			- q.signalAtDeadline()
			+ if !BUG { q.signalAtDeadline() }`}}},
	{"fast-producer-hastens-job", "A job with a due time comes when the timer of its producer has run out.",
		jobTest("TestDueTimesWithWrongProducer", "after its due time"), []edit{{"shard/queues", `
			- if m.Timing() == queue.AtTime {
			+ if m.Timing() == queue.AtTime && !BUG {`}}},
	{"slow-gateway-hastens-job", "A delay begins by the slower of two clocks.",
		jobTest("TestDueTimesWithTwoClocks", "after its due time"), []edit{{"shard/hlc", `
			- return early, late, true
			+ if BUG { late = early }; return early, late, true`}}},
}, slices.Concat(settleBugs, finalityBugs, shopBugs)...)
