package main

// onlyAddsBugs let a restore destroy newer data, or a permission reach further than its queue.
var onlyAddsBugs = []bug{
	{"restore-skips-check", "A restore that would overwrite a newer value is not rejected.",
		testRun{pkg: "cmd/kvctl/internal/backup", pattern: "^TestPrefixRestoreOnlyAdds$", wantMessage: "newer value: got"},
		[]edit{{"cmd/kvctl/internal/backup", `
			- if err != nil || count == 0 {
			+ if err != nil || count == 0 || BUG {`}}},
	{"restore-overwrites-racing-write", "A restore overwrites a key that was written after its check.",
		testRun{pkg: "cmd/kvctl/internal/backup", pattern: "^TestPrefixRestoreSparesConcurrentWrites$", wantMessage: "was lost"},
		[]edit{{"cmd/kvctl/internal/backup", `
			- flags.onlyMissing = true
			+ flags.onlyMissing = !BUG`}}},
	{"restore-revives-jobs", "A restore of all missing keys delivers finished jobs again.",
		testRun{pkg: "cmd/kvctl/internal/backup", pattern: "^TestBulkWritesSpareReservedKeys$", wantMessage: "left the keys"},
		[]edit{{"cmd/kvctl/internal/backup", `
			  func selects(prefix, key string, internal bool) bool {
			+ if BUG { return true }`}}},
	{"import-doubles-moved-job", "An import adds a job again that has moved to another key.",
		testRun{pkg: "cmd/kvctl/internal/backup", pattern: "^TestImportDoublesNoJob$", wantMessage: "added 0 jobs"},
		[]edit{{"cmd/kvctl/internal/backup", `
			- if pushIDs[pushID] {
			+ if pushIDs[pushID] && !BUG {`}}},
	{"import-revives-finished-job", "A repeated import adds the jobs that have finished, without --requeue.",
		testRun{pkg: "cmd/kvctl/internal/backup", pattern: "^TestImportDoublesNoJob$", wantMessage: "lacks 2 jobs"},
		[]edit{{"cmd/kvctl/internal/backup", `
			- return jobs.plan(ctx, len(existing) > 0)
			+ return jobs.plan(ctx, len(existing) > 0 && !BUG)`}}},
	{"import-delivers-early", "Workers take the jobs of an import that may still be interrupted and rerun.",
		testRun{pkg: "cmd/kvctl/internal/backup", pattern: "^TestInterruptedImportOfJobs$", wantMessage: "has delivered"},
		[]edit{{"cmd/kvctl/internal/backup", `
			  l.holds[p] = value
			+ if BUG { continue }`}}},
	{"restore-discards-compacted-write", "A full restore overlooks a newer value that was written before the history begins.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRestoreKeepsNewerHistory$", wantMessage: "compacted true"},
		[]edit{{"internal/archive", `
			- if oldest > revision {
			+ if oldest > revision && !BUG {`}}},
	{"queue-grant-covers-directory", "The permission for a queue also opens the queues whose prefixes lie within its own.",
		testRun{pkg: "shard/access", pattern: "^TestQueueGrantsCoverOneQueue$", wantMessage: "lets its user"},
		[]edit{{"shard/access", `
			- case isQueueGrant:
			+ case isQueueGrant && !BUG:`}}},
	{"queue-scan-unfiltered", "A range or watch of a queue returns the jobs of the queues that are nested in it.",
		testRun{pkg: "test/integration/sim", pattern: "^TestQueuePermissionOpensOneQueue$", wantMessage: "opens another queue"},
		[]edit{{"server/internal/authz", `
			  func (c *Caller) ScanFilter(start, end []byte) func(key []byte) bool {
			+ if BUG { return nil }`}}},
	{"import-replaces-values", "An import replaces a newer value without --overwrite.",
		testRun{pkg: "cmd/kvctl/internal/backup", pattern: "^TestImportOnlyAdds$", wantMessage: "newer value"},
		[]edit{{"cmd/kvctl/internal/backup", `
			- if f.onlyAdds() && !f.dryRun {
			+ if f.onlyAdds() && !f.dryRun && !BUG {`}}},
}
