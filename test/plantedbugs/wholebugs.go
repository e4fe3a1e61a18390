package main

// wholeBugs deliver or commit only a part of what a client has requested.
var wholeBugs = []bug{
	{"watch-starts-late", "A default watch starts a second after its call, and misses the writes in between.",
		narrowSwarm("registers,watches,no-faults", "but it misses"), []edit{{"client", `
			  o.fromRevision = present + 1
			+ if BUG { o.fromRevision = RevisionAt(TimeOf(present).Add(time.Second)) }`}}},
	{"watch-start-not-closed", "A shard whose clock is behind writes below the start of a default watch.",
		testRun{pkg: "test/integration/client", pattern: "^TestWatchStartWithSkewedClocks$", wantMessage: "want the put after the call"}, []edit{{"client", `
			+ if BUG { return present, nil }
			  read := rangeOptions{limit: 1, keysOnly: true}`}}},
	{"backup-starts-at-seen-revision", "A backup misses a write that another client has made on a shard whose clock is ahead.",
		testRun{pkg: "test/integration/sim", pattern: "^TestBackupCoversAcknowledgedWrites$", wantMessage: "want between"}, []edit{{"client", `
			  func (c *Client) tryClosePresent(ctx context.Context, sp span, awaitsShards bool) (present uint64, err error) {
			+ if BUG { return max(c.cluster.Revision(), 1), nil }`}}},
	{"rejection-forgotten", "A transaction commits its other writes if its function ignores a rejected one.",
		testRun{pkg: "test/integration/client", pattern: "^TestRejectedCallFailsTransaction$", wantMessage: "Put: TTL: got 2 committed keys"}, []edit{{"client", `
			- if err == nil && tx.rejection != nil {
			+ if err == nil && tx.rejection != nil && !BUG {`}}},
}
