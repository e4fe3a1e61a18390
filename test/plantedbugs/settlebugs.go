package main

var (
	settleSwarm = narrowSwarm("settle-batches,no-faults", "violation: .*(batch |equal responses)")
	pauseSwarm  = narrowSwarm("paused-queues,no-faults", "violation: .*batch ")
)

// settleBugs are bugs in batches of deliveries, and in the records that show and steer jobs.
var settleBugs = []bug{
	{"settle-unguarded", "A late ack succeeds, and deletes the records of another delivery.",
		jobTest("TestLateAckIsMissing", "late ack"), []edit{{"client/concurrency", `
			- p.guard(client.IfExists(d.key))
			+ if !BUG || s.moves(d) { p.guard(client.IfExists(d.key)) }`}}},
	{"retried-settle-reports-present", "The retry of a settle reports the deliveries that its first run has ended as missing.",
		settleSwarm, []edit{{"client/concurrency", `
			- isOtherPlan := res.Replayed && client.IsIdempotent(ctx)
			+ isOtherPlan := res.Replayed && client.IsIdempotent(ctx) && !BUG`}}},
	{"first-settle-is-partial", "The retry of a settle omits the missing deliveries, because it expects none in the first transaction.",
		settleSwarm, []edit{{"client/concurrency", `
			- if s.attempts == 0 && client.IsIdempotent(ctx) && len(plan.applied) < len(s.pending) {
			+ if s.attempts == 0 && client.IsIdempotent(ctx) && len(plan.applied) < len(s.pending) && !BUG {`}}},
	{"retried-batch-is-cut", "The retry of a pop returns only one of its messages.",
		settleSwarm, []edit{{"client/concurrency", `
			+ if BUG { messages = messages[:1] }
			  renewer := NewQueue(q.client, q.name, Worker(q.worker))`}}},
	{"ack-leaves-last-error", "The last error of a job outlives its ack.",
		settleSwarm, []edit{{"proto/queue", `
			- if key := p.PossibleLastError(m.ID); key != "" {
			+ if key := p.PossibleLastError(m.ID); key != "" && !BUG {`}}},
	{"take-ignores-pause", "A take that was in flight delivers a message after the pause.",
		pauseSwarm, []edit{{"fsm", `
			- if paused, err := prefix.IsPaused(read.Get); paused || err != nil {
			+ if paused, err := prefix.IsPaused(read.Get); paused && !BUG || err != nil {`}}},
	{"crashing-job-has-neighbors", "A job that crashes its consumer is delivered with others on their last attempt.",
		jobTest("TestCrashingJobIsIsolated", "alone is"), []edit{{"shard/queues", `
			- op.Count = 1
			+ if BUG { op.EndedBuckets = buckets; return false }; op.Count = 1`}}},
	{"dead-letter-wakes-no-consumer", "The consumer of dead letters keeps waiting after a take has made one.",
		jobTest("TestConsumeDeadLetters", "queue is empty"), []edit{{"fsm", `
			- if int(delivered) < len(found) {
			+ if int(delivered) < len(found) && !BUG {`}}},
	{"companion-opens-dead-letters", "The permission for a companion alone lets a user consume the dead letters of its parent.",
		jobTest("TestJobRecordPermissions", "want status 403"), []edit{{"server/internal/grpcapi", `
			- return letters
			+ if !BUG { return letters }`}, {"server/internal/grpcapi", `
			- if err := c.RequireQueueParts(kvdpb.Grant_KIND_WRITE, parent, queue.Dead).Err(); err != nil {
			+ if err := c.RequireQueueParts(kvdpb.Grant_KIND_WRITE, parent, queue.Dead).Err(); err != nil && !BUG {`}}},
}
