package main

var (
	stoppedWorkersSwarm  = narrowSwarm("stopped-workers", "violation: .*a stop has")
	crashingWorkersSwarm = narrowSwarm("crashing-workers", "violation: .*dead letters of its neighbors")
)

// workerBugs are bugs in Queue.Work.
var workerBugs = []bug{
	{"stop-drops-batch", "The jobs that arrive after a stop stay hidden, and lose an attempt.",
		stoppedWorkersSwarm, []edit{{"client/concurrency", `
			- w.receive(values, messages, receivedAt)
			+ if !BUG || !w.stopping { w.receive(values, messages, receivedAt) }`}}},
	{"stop-fails-jobs", "A job that a shutdown has interrupted loses an attempt.",
		stoppedWorkersSwarm, []edit{{"client/concurrency", `
			- job.outcome = w.source.outcomeOf(job.Message, err, w.stopping)
			+ job.outcome = w.source.outcomeOf(job.Message, err, w.stopping && !BUG)`}}},
	{"aborted-handler-acks", "A handler acknowledges its job after the time limit.",
		narrowSwarm("late-acks", "violation: .*late ack"), []edit{{"client/concurrency", `
			- w.source.shared.revoked.Store(job.ID, struct{}{})
			+ if !BUG { w.source.shared.revoked.Store(job.ID, struct{}{}) }`}}},
	{"suspect-runs-with-others", "A job that has crashed a worker runs its last attempt next to others.",
		crashingWorkersSwarm, []edit{{"client/concurrency", `
			- w.draining = m.Alone
			+ m.Alone = m.Alone && !BUG; w.draining = m.Alone`}}},
	{"suspect-does-not-wait", "A job that must run alone begins while others still run.",
		jobTest("TestWorkAlone", "has begun while"), []edit{{"client/concurrency", `
			- if w.stopping || (m.Alone && !w.isIdle()) {
			+ if w.stopping || (m.Alone && !w.isIdle() && !BUG) {`}}},
	{"released-suspect-has-neighbors", "A job that a busy worker has given back runs its last attempt next to others.",
		jobTest("TestWorkAloneAfterCrash", "last attempt alone"), []edit{{"client/concurrency", `
			- if d.Alone && attempts > 1 {
			+ if d.Alone && attempts > 1 && !BUG {`}}},
	{"unrenewed-job-keeps-running", "A partitioned worker runs a job that another one can receive.",
		jobTest("TestWorkOutlastsOutage", "was aborted after"), []edit{{"client/concurrency", `
			- now := w.queue.shared.pollClock()
			+ now := w.queue.shared.pollClock(); if BUG { validFor *= 2 }`}}},
}
