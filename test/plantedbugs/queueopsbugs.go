package main

var (
	queueOpsSwarm  = narrowSwarm("queue-ops", "violation: .*message")
	queueRacesTest = testRun{pkg: "test/integration/sim", pattern: "^TestQueueOpsRaces$", wantMessage: "the cancel got"}
)

// queueOpsBugs are bugs in canceling, purging and counting messages.
var queueOpsBugs = []bug{
	{"cancel-ignores-move", "A cancel reports success although a consumer has just moved the message.",
		queueRacesTest, []edit{{"client/concurrency", `
			- case errors.Is(err, client.ErrConditionFailed):
			- limit = max(1, limit/2)
			+ case errors.Is(err, client.ErrConditionFailed):
			+ limit = max(1, limit/2); if BUG { return count + n, nil, nil }`}}},
	{"cancel-ignores-renewal", "A cancel deletes a message that its consumer has just renewed.",
		queueRacesTest, []edit{{"client/concurrency", `
			- if _, err := b.get(timer); err != nil {
			+ if _, err := b.get(map[bool]string{false: timer, true: m.Key}[BUG]); err != nil {`}}},
	{"cancel-without-snapshot", "A cancel misses a message that moves to a part of the queue that it has already read.",
		queueRacesTest, []edit{{"client/concurrency", `
			- read := q.reader(ctx, client.AtRevision(first.Revision))
			+ read := q.reader(ctx, client.AtRevision(first.Revision)); if BUG { read = q.reader(ctx) }`}}},
	{"bulk-retry-recounts", "The retry of a bulk operation reports what it has planned instead of what was committed.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQueueBulkExactlyOnce$", wantMessage: "want {"}, []edit{{"client/concurrency", `
			- case res.Replayed:
			+ case res.Replayed && !BUG:`}}},
	{"retry-all-never-ends", "A retry of all dead letters includes those that die while it runs.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRetryOfAllStopsAtItsStart$", wantMessage: "want the count"}, []edit{{"client/concurrency", `
			- if m.ModRevision <= d.upTo && !d.limit.excludes(m.ModRevision) {
			+ if (m.ModRevision <= d.upTo || BUG) && !d.limit.excludes(m.ModRevision) {`}}},
	{"bulk-exceeds-seen", "A drop, retry or cancel that is limited to what its caller has seen also affects newer messages.",
		narrowSwarm("seen-limits", "violation: .*seen"), []edit{{"client/concurrency", `
			- return l.upTo != nil && modRevision > *l.upTo
			+ return l.upTo != nil && modRevision > *l.upTo && !BUG`}}},
	{"cancel-deletes-unseen-next", "A limited cancel of a running job deletes a next job that was put after its caller has looked.",
		testRun{pkg: "test/integration/sim", pattern: "^TestCancelOnlyWhatWasSeen$", wantMessage: "want {"}, []edit{{"client/concurrency", `
			- return c.limit.excludes(next.ModRevision), err
			+ return c.limit.excludes(next.ModRevision) && !BUG, err`}}},
	{"retry-ignores-push", "A retried dead letter takes its name from a job that was pushed meanwhile.",
		narrowSwarm("letter-races", "violation: .*dead letter"), []edit{{"client/concurrency", `
			- txn.If = append(txn.If, client.Guard(client.IfModRevision(key, client.Equal, b.entries[key].ModRevision)))
			+ if !BUG || !isRecord(key) { txn.If = append(txn.If, client.Guard(client.IfModRevision(key, client.Equal, b.entries[key].ModRevision))) }`}}},
	{"survey-skips-taken", "The metrics miss a hung job among many running ones.",
		testRun{pkg: "shard/queues", pattern: "^TestSurvey$", wantMessage: "oldest taken key"}, []edit{{"shard/queues", `
			- if !ok || (part == queue.Taken && !queue.IsDelayed(bucket)) {
			+ if !ok || (part == queue.Taken && !queue.IsDelayed(bucket) && !BUG) {`}}},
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
