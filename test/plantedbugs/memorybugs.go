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
}
