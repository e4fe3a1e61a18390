package main

// memoryBugs let clients exceed the memory budget, or keep it from others.
var memoryBugs = []bug{
	{"request-received-without-memory", "A node receives large requests although its memory budget is exhausted.",
		testRun{pkg: "internal/memory/grpcmem", pattern: "^TestWaitingRequestStaysAtClient$", wantMessage: "without memory for them"},
		[]edit{{"internal/memory/grpcmem", `
			- if r.reservation.TryResize(size) {
			+ if r.reservation.TryResize(size) || BUG {`}}},
	{"executed-grant-rejected", "At a lease limit, the retry of an executed grant is rejected, although its lease exists.",
		testRun{pkg: "test/integration/sim", pattern: "^TestGrantRetriedAtLimit$", wantMessage: "the retry got lease"},
		[]edit{{"server/internal/grpcapi", `
			- if isAnsweredFromRecords(r, w) {
			+ if isAnsweredFromRecords(r, w) && !BUG {`}}},
	{"user-fills-lease-memory", "One user's leases take all memory for leases, so that no other user can lock.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLeaseMemoryIsShared$", wantMessage: "user greedy's share"},
		[]edit{{"server/internal/grpcapi", `
			- if !share.WithinFairShare(held, bound-used) {
			+ if !share.WithinFairShare(held, bound-used) && !BUG {`}}},
	{"stalled-reader-keeps-memory", "A client that stops reading keeps the memory that others wait for.",
		testRun{pkg: "internal/memory", pattern: "^TestStalledClientIsDisconnected$", wantMessage: "budget is exhausted"},
		[]edit{{"internal/memory", `
			- if !p.isShort(waitingBytes) {
			+ if !p.isShort(waitingBytes) || BUG {`}}},
	{"read-ahead-fills-budget", "Unread pages of cross-shard ranges take the memory of the pages that their clients wait for.",
		testRun{pkg: "test/integration/sim", pattern: "^TestBurstsExceedMemoryBudget$", wantMessage: "clients were disconnected"},
		[]edit{{"server/internal/grpcapi", `
			- if p.sentPageBytes == 0 || authz.MetadataValue(p.ctx, authz.ClientVersionKey) == "" {
			+ if p.sentPageBytes == 0 || authz.MetadataValue(p.ctx, authz.ClientVersionKey) == "" || BUG {`}}},
	{"response-exceeds-grant", "A node sends a large response although its client has no memory for it.",
		testRun{pkg: "test/integration/web", pattern: "^TestReadOnlyTxnReservesMemory$", wantMessage: "want the reason overloaded"},
		[]edit{{"server/internal/grpcapi", `
			- func exceedsGrant(bytes int, grant uint32) bool { return grant != 0 && bytes > int(grant) }
			+ func exceedsGrant(bytes int, grant uint32) bool { return grant != 0 && bytes > int(grant) && !BUG }`}}},
	{"take-exceeds-grant", "A take moves messages for which its consumer has no memory, so they lose an attempt.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPopWithoutMemory$", wantMessage: "level 10: got 0 messages, want 2"},
		[]edit{{"fsm", `
			- if op.MaxBytes == 0 {
			+ if op.MaxBytes == 0 || BUG {`}}},
	{"old-node-gets-small-grant", "A request to a node that may not observe grants does not reserve its largest response.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPopWithoutMemory$", wantMessage: "level 9: after the rejected pops"},
		[]edit{{"internal/grant", `
			- if read.IsUnlimited {
			+ if read.IsUnlimited && !BUG {`}}},
	{"withheld-write-is-rejected", "A write that was executed fails as overloaded if there is no memory for its result.",
		testRun{pkg: "test/integration/sim", pattern: "^TestWithheldResultOfWrite$", wantMessage: "timeout=1s.*got 503"},
		[]edit{{"server/internal/grpcapi", `
			- if mayHaveExecuted {
			+ if mayHaveExecuted && !BUG {`}}},
	{"growers-deadlock", "Responses that hold a part of their memory wait for each other forever.",
		testRun{pkg: "internal/memory", pattern: "^TestGrowersDoNotDeadlock$", wantMessage: "budget is exhausted"},
		[]edit{{"internal/memory", `
			- breaksDeadlock := i == 0 && p.isHeldByGrowers()
			+ breaksDeadlock := i == 0 && p.isHeldByGrowers() && !BUG`}}},
}
