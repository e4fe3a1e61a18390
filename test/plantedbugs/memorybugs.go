package main

// memoryBugs let clients exceed the memory budget, or keep it from others.
var memoryBugs = []bug{
	{"request-received-without-memory", "A node receives large requests although its memory budget is exhausted.",
		testRun{pkg: "internal/memory/grpcmem", pattern: "^TestWaitingRequestStaysAtClient$", wantMessage: "without memory for them"},
		[]edit{{"internal/memory/grpcmem", `
			- if r.reservation.TryResize(size) {
			+ if r.reservation.TryResize(size) || BUG {`}}},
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
