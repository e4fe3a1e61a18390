package main

var (
	stoppedWorkersSwarm  = narrowSwarm("stopped-workers", "violation: .*a stop has")
	nameRunsSwarm        = narrowSwarm("name-runs", "violation: .*runs of a name overlap")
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
			- if w.stopping || !m.Alone {
			+ if w.stopping || !m.Alone || BUG {`}}},
	{"suspect-does-not-wait", "A job that must run alone begins while others still run.",
		jobTest("TestWorkAlone", "has begun while"), []edit{{"client/concurrency", `
			- return release, w.isQuiet(now)
			+ return release, w.isQuiet(now) || BUG`}}},
	{"released-suspect-has-neighbors", "A job that a busy worker has given back runs its last attempt next to others.",
		jobTest("TestWorkAloneAfterCrash", "last attempt alone"), []edit{{"client/concurrency", `
			- if d.Alone && (attempts > 1 || d.Delay > 0) {
			+ if d.Alone && (attempts > 1 || d.Delay > 0) && !BUG {`}}},
	{"unrenewed-job-keeps-running", "A partitioned worker runs a job that another one can receive.",
		jobTest("TestWorkOutlastsOutage", "was aborted after"), []edit{{"client/concurrency", `
			- now := w.queue.shared.pollClock()
			+ now := w.queue.shared.pollClock(); if BUG { validFor *= 2 }`}}},
	{"suspect-joins-last-attempt", "A job that may crash its worker begins next to a long job in its last attempt.",
		narrowSwarm("free-handlers,no-faults", "violation: .*next to the last attempt"), []edit{{"client/concurrency", `
			  func (w *worker) hasLongJobAtRisk(now time.Time) bool {
			+ if BUG { return false }`}}},
	{"crash-stalls-workers", "After a crash, a worker takes no job until its longest one has ended.",
		narrowSwarm("free-handlers,no-faults", "progress violation: .*next to a free handler"), []edit{{"client/concurrency", `
			- if now.Sub(job.startedAt) < w.probation() {
			+ if now.Sub(job.startedAt) < w.probation() || BUG {`}}},
	{"ack-in-doubt-stalls-worker", "A transaction in doubt holds up all acks and renewals of a worker.",
		jobTest("TestWorkWithAckInDoubt", "next to a free handler"), []edit{{"client/concurrency", `
			- return &w.inDoubt
			+ if !BUG { return &w.inDoubt }`}}},
	{"locked-job-stalls-worker", "Another client's transaction in doubt holds up all acks and renewals of a worker.",
		jobTest("TestWorkWithAckInDoubt", "next to a free handler"), []edit{{"client/concurrency", `
			- job.hasStalled = true
			+ job.hasStalled = !BUG`}}},
	{"slow-batch-is-ignored", "In a slow cluster, a worker renews its jobs one by one, and loses them.",
		jobTest("TestWorkOnSlowCluster", "could not be renewed"), []edit{{"client/concurrency", `
			+ if BUG && hasStalled { return }
			  for i, job := range jobs {
			  switch d := results[i]; {`}}},
	{"full-quota-loses-delay", "A release that keeps a name taken fails together with one that a quota rejects.",
		jobTest("TestRejectedOutcomeSparesOthers", "has lost its delay"), []edit{{"client/concurrency", `
			+ if BUG { return queue.StateWaiting }
			  writes, _ := d.queue.movePuts(d)`}}},
	{"aborted-name-overlaps", "The next run of a name begins while its aborted handler is still stopping.",
		nameRunsSwarm, []edit{{"client/concurrency", `
			- if job.Name == "" || job.gone {
			+ if job.Name == "" || job.gone || BUG {`}}},
	{"abandoned-name-overlaps", "The next run of a name begins while a handler that has outlived its worker is still stopping.",
		jobTest("TestRunsOfNameDoNotOverlap", "the next run has begun"), []edit{{"client/concurrency", `
			- job.outcome = Outcome{ID: job.ID, Action: ActionRelease, Alone: true, Delay: w.queue.visibility}
			+ if !BUG { job.outcome = Outcome{ID: job.ID, Action: ActionRelease, Alone: true, Delay: w.queue.visibility} }`}}},
	{"lost-session-kills-jobs", "A worker whose handlers need a lost session turns its jobs into dead letters.",
		jobTest("TestWorkLosesSession", "got the depth"), []edit{{"client/concurrency", `
			  func (q *Queue) consumerFault(ctx context.Context, handlerErr error) error {
			+ if BUG { return nil }`}}},
	{"put-loses-place", "A name that is put more often than the backlog drains never runs.",
		narrowSwarm("hot-names", "violation: .*lost its place"), []edit{{"client/concurrency", `
			- job.passPlace(push)
			+ if !BUG { job.passPlace(push) }`}}},
	{"retried-pop-returns-canceled", "The retry of a pop returns a job that was canceled after its visibility timeout.",
		jobTest("TestRetriedPopIsInFlight", "has returned a canceled job"), []edit{{"client/concurrency", `
			+ if BUG { return messages, nil }
			  renewer := NewQueue(q.client, q.name, Worker(q.worker))`}}},
}
