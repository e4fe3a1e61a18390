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
			- w.source.session.revoked.Store(job.ID, struct{}{})
			+ if !BUG { w.source.session.revoked.Store(job.ID, struct{}{}) }`}}},
	{"suspect-runs-with-others", "A job that has crashed a worker runs its last attempt next to others.",
		crashingWorkersSwarm, []edit{{"client/concurrency", `
			- case m.Alone:
			+ case m.Alone && !BUG:`}}},
	{"suspect-does-not-wait", "A job that must run alone begins while others still run.",
		jobTest("TestWorkAlone", "has begun while"), []edit{{"client/concurrency", `
			- othersConfirmed := len(w.held) == 1 && len(w.decided) == 0 && !w.settling
			+ othersConfirmed := BUG || len(w.held) == 1 && len(w.decided) == 0 && !w.settling`}}},
	{"unrenewed-job-keeps-running", "A partitioned worker runs a job that another one can receive.",
		jobTest("TestWorkOutlastsOutage", "was aborted after"), []edit{{"client/concurrency", `
			- now := w.queue.session.pollClock()
			+ now := w.queue.session.pollClock(); if BUG { validFor *= 2 }`}}},
}
