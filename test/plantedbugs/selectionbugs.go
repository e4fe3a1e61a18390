package main

// selectionBugs are bugs in the scope of ranges, and in range deletes.
var selectionBugs = []bug{
	{"delete-takes-reserved", "A range delete takes the queues within its bounds.",
		narrowSwarm("selections", "violation: a selection of .* took"), []edit{{"fsm", `
			- return store.KeyRange{Start: d.Start, End: d.End, SkipReserved: d.SkipReserved}
			+ return store.KeyRange{Start: d.Start, End: d.End, SkipReserved: d.SkipReserved && !BUG}`}}},
	{"node-trusts-scope", "Only clients apply the rule for reserved keys.",
		jobTest("TestScopeOfPlainRequests", "a range without a scope has"), []edit{{"server/internal/grpcapi", `
			- return scope == kvdpb.Scope_SCOPE_USER_KEYS || (scope != kvdpb.Scope_SCOPE_ALL_KEYS && reserved.Hidden(start, end))
			+ return scope == kvdpb.Scope_SCOPE_USER_KEYS || (scope != kvdpb.Scope_SCOPE_ALL_KEYS && reserved.Hidden(start, end) && !BUG)`}}},
	{"released-backup-lacks-queues", "A backup or mirror with a kvctl that predates scopes misses the reserved keys.",
		jobTest("TestClientWithoutScopes", "want it rejected"), []edit{{"server/internal/grpcapi", `
			- if version := authz.MetadataValue(ctx, authz.ClientVersionKey); version != "" {
			+ if version := authz.MetadataValue(ctx, authz.ClientVersionKey); version != "" && !BUG {`}}},
	{"empty-prefix-deletes-all", "A delete with an empty prefix erases the cluster.",
		jobTest("TestScopeOfPlainRequests", "a delete without bounds"), []edit{{"server/internal/grpcapi", `
			- if len(start)+len(end) == 0 && scope != kvdpb.Scope_SCOPE_ALL_KEYS {
			+ if len(start)+len(end) == 0 && scope != kvdpb.Scope_SCOPE_ALL_KEYS && !BUG {`}}},
	{"put-hides-key", "A put stores a reserved key, which lists omit.",
		testRun{pkg: "test/integration/client", pattern: "^TestWritesRejectReservedKeys$"}, []edit{{"client", `
			- case !o.allowsReserved && reserved.Is([]byte(key)):
			+ case !o.allowsReserved && reserved.Is([]byte(key)) && !BUG:`}}},
	{"push-hides-queue", "A push creates a queue that the list of queues omits.",
		testRun{pkg: "test/integration/client", pattern: "^TestPushedQueueIsListed$"}, []edit{{"client/concurrency", `
			- if q.prefix.MayBeSkipped() {
			+ if q.prefix.MayBeSkipped() && !BUG {`}}},
	{"group-listed-per-shard", "A directory is listed once for each shard that has keys in it.",
		narrowSwarm("grouped-lists", "violation: a grouped list has the entries"), []edit{{"client", `
			- if bytes.Compare(kv.Key, s.groupEnd) < 0 {
			+ if bytes.Compare(kv.Key, s.groupEnd) < 0 && !BUG {`}}},
	{"seek-passes-next-key", "A shard's seek past a directory also skips the first possible key after it.",
		narrowSwarm("grouped-lists", "violation: a grouped list has the entries"), []edit{{"store", `
			  merged.groupEnd = p.options.AfterGroup(merged.key)
			+ if BUG { merged.groupEnd = append(merged.groupEnd, 0) }`}}},
	{"fetched-range-not-validated", "A transaction commits although a range that it has fetched ahead and read has changed.",
		testRun{pkg: "test/integration/client", pattern: "^TestReadAheadConflicts$", wantMessage: "attempts"}, []edit{{"client", `
			+ if BUG { return m.err }
			  return m.finish(complete, tx.readRevision)`}}},
	{"lock-delay-hides-directory", "A Consul list omits a directory whose first record is the lock delay of a deleted key.",
		testRun{pkg: "test/integration/consulapi", pattern: "^TestDirectoryBehindLockDelay$"}, []edit{{"server/gateway/consul", `
			+ if BUG { hidesKeys = false }
			  if hidesKeys {`}}},
	{"queued-lock-keeps-buffer", "A canceled lock request keeps the buffer of its caller.",
		testRun{pkg: "test/integration/client", pattern: "^TestNoCallKeepsBuffer$"}, []edit{{"client", `
			  update := &kvdpb.LockUpdate{Token: token, Value: slices.Clone(value)}
			+ if BUG { update.Value = value }`}}},
	{"small-delete-in-batches", "Readers see a part of a small range delete.",
		jobTest("TestRangeDeleteIsAtomic", "was split"), []edit{{"client", `
			  func (c *Client) deleteSpan(ctx context.Context, sp span) (DeleteResult, error) {
			+ if BUG { return c.deleteInBatches(ctx, sp, 0) }`}}},
	{"batches-take-newer-keys", "A large delete takes keys that were written after it began.",
		jobTest("TestLargeDeleteSparesNewerKeys", "the cluster has the keys"), []edit{{"fsm", `
			- if op.UpToRevision != 0 {
			+ if op.UpToRevision != 0 && (op.UpToRevision == 1 || !BUG) {`}}},
	{"retried-delete-not-voided", "The retry of a large delete takes the rest in a transaction, including newer keys.",
		jobTest("TestRetriedLargeDeleteSparesNewerKeys", "the cluster has the keys"), []edit{{"client", `
			+ if BUG { return c.deleteInBatches(ctx, sp, agreed.Value[0]) }
			  voided, err := r.VoidNextWrite(ctx, string(anchor))`}}},
}
