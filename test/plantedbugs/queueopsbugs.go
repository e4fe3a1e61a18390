package main

var (
	queueOpsSwarm  = narrowSwarm("queue-ops", "violation: .*message")
	queueRacesTest = testRun{pkg: "test/integration/sim", pattern: "^TestQueueOpsRaces$", wantMessage: "the cancel got"}
)

// queueOpsBugs are bugs in canceling, purging and counting messages.
var queueOpsBugs = []bug{
	{"cancel-ignores-move", "A cancel reports success although a consumer has just moved the message.",
		queueRacesTest, []edit{{"client/concurrency", `
			- return res.Succeeded, err
			+ return res.Succeeded || BUG, err`}}},
	{"cancel-ignores-renewal", "A cancel deletes a message that its consumer has just renewed.",
		queueRacesTest, []edit{{"client/concurrency", `
			- txn.If = append(txn.If, client.IfLease(timer, client.Equal, 0))
			+ if !BUG { txn.If = append(txn.If, client.IfLease(timer, client.Equal, 0)) }`}}},
	{"cancel-without-snapshot", "A cancel misses a message that moves to a part of the queue that it has already read.",
		queueRacesTest, []edit{{"client/concurrency", `
			- read := q.reader(ctx, client.AtRevision(first.Revision))
			+ read := q.reader(ctx, client.AtRevision(first.Revision)); if BUG { read = q.reader(ctx) }`}}},
	{"purge-misses-moved", "A message survives a purge because a consumer has taken it meanwhile.",
		queueOpsSwarm, []edit{{"client/concurrency", `
			- if len(p.moved) == 0 {
			+ if len(p.moved) == 0 || BUG {`}}},
	{"retried-purge-runs-again", "The retry of a finished purge deletes newer messages.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQueueOpsOverHTTP$", wantMessage: "got the depth"}, []edit{{"server/gateway/web", `
			- if !finished {
			+ if !finished || BUG {`}}},
	{"tally-rescans", "The metrics of queues scan the backlog after each checkpoint.",
		testRun{pkg: "store", pattern: "^TestTallyCost$", wantMessage: "one per write"}, []edit{{"store", `
			- s.tally.update(s)
			+ if !BUG { s.tally.update(s) }`}}},
}
