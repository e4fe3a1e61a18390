package main

var nextJobsSwarm = narrowSwarm("next-jobs", "violation: .*(next|named) job")

// nextJobBugs are bugs in puts, promotions and cancels of running jobs.
var nextJobBugs = []bug{
	{"put-to-taken-job-dropped", "A put does nothing while its job runs.", nextJobsSwarm, []edit{{"client/concurrency", `
			- case job.state == JobTaken && op.action == putJob:
			+ case job.state == JobTaken && op.action == putJob && !BUG:`}}},
	{"promotion-ignores-live-delivery", "The leader promotes a next job while a consumer has the current one.",
		jobTest("TestPutJob", "want an empty queue"), []edit{{"shard/queues", `
			- if bucket := p.current.Bucket(); bucket != "" && !queue.IsDelayed(bucket) {
			+ if bucket := p.current.Bucket(); bucket != "" && !queue.IsDelayed(bucket) && !BUG {`}}},
	{"promotion-keeps-old-job", "A promotion leaves the job that it replaces.", nextJobsSwarm, []edit{{"shard/queues", `
			- if old := &p.current; old.Key != "" {
			+ if old := &p.current; old.Key != "" && !BUG {`}}},
	{"promotion-unguarded", "A promotion commits although its next job was canceled or replaced meanwhile.", nextJobsSwarm, []edit{{"shard/queues", `
			  requireRevision := func(key string, modRevision uint64) {
			+ if BUG { return }`}}},
	{"promotion-overtakes-later-push", "A next job replaces the job that has overtaken it.",
		jobTest("TestUnpromotedJob", `popped "next"`), []edit{{"shard/queues", `
			- return p.current.ID != "" && queue.PushID(queue.PositionOf(p.current.ID)) != p.next.After
			+ return p.current.ID != "" && queue.PushID(queue.PositionOf(p.current.ID)) != p.next.After && !BUG`}}},
	{"expiry-prompts-no-promotion", "A job that has crashed in its last attempt is dead-lettered instead of replaced.",
		jobTest("TestPutJobInLastAttempt", "Dead:2"), []edit{{"shard/queues", `
			- hashes = append(hashes, q.prefix.NameHash(name))
			+ if !BUG { hashes = append(hashes, q.prefix.NameHash(name)) }`}}},
	{"new-leader-forgets-next-jobs", "A new leader does not look for next jobs.",
		jobTest("TestNamedJobsAreCopied", "want the first attempt"), []edit{{"shard/queues", `
			- if pending.reset || pending.namesOverflow {
			+ if pending.reset && !BUG || pending.namesOverflow {`}}},
	{"empty-despite-prepared-ack", "A pop misses the next job after a cross-shard ack that has returned.",
		jobTest("TestNextJobAfterCrossShardAck", "want the first attempt"), []edit{{"server/internal/grpcapi", `
			- if len(locked) == 0 {
			+ if len(locked) == 0 || BUG {`}}},
	{"name-free-despite-next-job", "Between an ack and a promotion, a name counts as free.", nextJobsSwarm, []edit{{"client/concurrency", `
			- if job.next.Key == "" {
			+ if job.next.Key == "" || BUG {`}}},
	{"job-revision-ignores-next-job", "A transaction that has read a job commits although its next job was replaced.",
		jobTest("TestCompareJobRevision", "want true and false"), []edit{{"client/concurrency", `
			+ if BUG { return location.ModRevision }
			  return max(location.ModRevision, job.next.ModRevision)`}}},
	{"purge-spares-next-job", "A purge leaves next jobs.", nextJobsSwarm, []edit{{"client/concurrency", `
			  func (p *purge) deleteNextJobs(ctx context.Context, read queue.Reader) error {
			+ if BUG { return nil }`}}},
	{"running-cancel-keeps-message", "A cancel of a running job succeeds, and so does its ack.", nextJobsSwarm, []edit{{"client/concurrency", `
			+ if BUG && job.state == JobTaken { job.keys = []string{job.keys[len(job.keys)-1]} }
			  for _, key := range job.keys {`}}},
	{"producer-forges-next-job", "A role that may only push can create a next job, which replaces another job.",
		jobTest("TestNextJobPermissions", "want ErrDenied"), []edit{{"server/internal/authz", `
			- if kind == createGrant && (record == keykind.NextJob || record == keykind.NextMessage) {
			+ if kind == createGrant && (record == keykind.NextJob || record == keykind.NextMessage) && !BUG {`}}},
}
