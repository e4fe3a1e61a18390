package main

// migrationBugs are the bugs that this tool plants in the migration of a cluster from below level.Oldest.
var migrationBugs = []bug{
	{"leads-before-migration", "A data replica writes entries that old nodes cannot apply.",
		testRun{pkg: "shard", pattern: "^TestMigration$", wantMessage: "before the migration"}, []edit{{"shard/replica", `
			- if r.id == meta.ShardID || r.IsMigrated() {
			+ if r.id == meta.ShardID || r.IsMigrated() || BUG {`}}},
	{"new-fields-before-migration", "The meta shard's entries have fields that old nodes cannot apply.",
		testRun{pkg: "shard", pattern: "^TestMigration$", wantMessage: "field of a later level"}, []edit{{"shard/replica", `
			- entry := logpb.Entry{Term: l.Term(), LeaseIdsFromRevisions: isMigrated}
			+ entry := logpb.Entry{Term: l.Term(), LeaseIdsFromRevisions: isMigrated || BUG}`}}},
	{"access-change-before-migration", "The meta shard stores permissions that old nodes would not enforce.",
		testRun{pkg: "shard", pattern: "^TestMigration$", wantMessage: "want an error with"}, []edit{{"shard/meta", `
			- case unmigrated != nil && !servesBeforeMigration(req):
			+ case unmigrated != nil && !servesBeforeMigration(req) && !BUG:`}}},
	{"format-before-migration", "A node converts its data files while it may still be rolled back.",
		testRun{pkg: "shard", pattern: "^TestMigration$", wantMessage: "data file of format"}, []edit{{"shard/replica", `
			- if r.awaitMigration(ctx) != nil {
			+ if !BUG && r.awaitMigration(ctx) != nil {`}}},
	{"finalizes-unasked", "The first new node finalizes the upgrade to the previous release, which ends its rollback.",
		testRun{pkg: "shard", pattern: "^TestUnfinalizedClusterAwaitsOperator$", wantMessage: "without a command"}, []edit{{"shard", `
			- if !m.MigratesItself() {
			+ if !m.MigratesItself() && !BUG {`}}},
	{"stale-read-before-migration", "A node serves stale reads below level.Oldest.",
		testRun{pkg: "test/integration/sim", pattern: "^TestNothingIsServedBeforeMigration$", wantMessage: "want the next step"},
		[]edit{{"server/internal/grpcapi", `
			- case !m.IsMigrated():
			+ case !m.IsMigrated() && !BUG:`}}},
}
