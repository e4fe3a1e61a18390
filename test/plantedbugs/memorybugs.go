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
	{"read-txn-reserves-nothing", "Read-only HTTP transactions read any number of values concurrently before they charge them.",
		testRun{pkg: "test/integration/web", pattern: "^TestReadOnlyTxnReservesMemory$", wantMessage: "got 200 OK .* want the reason overloaded"},
		[]edit{{"server/gateway/web", `
			- if values := parsed.MaxValues(); values > 1 {
			+ if values := parsed.MaxValues(); values > 1 && !(BUG && parsed.IsReadOnly()) {`}}},
	{"pop-overload-is-final", "An HTTP pop that has released its messages for lack of memory fails with an error that clients do not retry.",
		testRun{pkg: "test/integration/web", pattern: "^TestPopWithoutMemory$/values", wantMessage: `"answer_lost", want the reason overloaded`},
		[]edit{{"server/gateway/web", `
			+ if BUG { return cause }
			  retryable = memory.ErrOverloaded`}}},
	{"pop-overload-uses-attempt", "An HTTP pop that has no memory for its messages returns them as failed, which costs them an attempt.",
		testRun{pkg: "test/integration/web", pattern: "^TestPopWithoutMemory$/values", wantMessage: "got attempt 2, want 1"},
		[]edit{{"server/gateway/web", `
			  releases[i] = concurrency.Outcome{ID: m.ID, Action: concurrency.ActionRelease, Alone: m.Alone}
			+ if BUG { releases[i].Action = concurrency.ActionFail }`}}},
	{"keyed-pop-overload-is-final", "An HTTP pop with an idempotency key is not retried if the node has no memory, so its messages expire.",
		testRun{pkg: "test/integration/web", pattern: "^TestKeyedPopWithoutMemory$/values", wantMessage: `"answer_lost", want the reason outcome_unknown`},
		[]edit{{"server/gateway/web", `
			+ if BUG && c.idempotent != nil { return cause }
			  retryable := client.ErrOutcomeUnknown`}}},
	{"encoded-pop-abandoned", "An HTTP pop whose response exceeds the node's memory only once it is encoded is neither released nor retried.",
		testRun{pkg: "test/integration/web", pattern: "^Test(Keyed)?PopWithoutMemory$/encoded", wantMessage: `"answer_lost", want the reason`},
		[]edit{{"server/gateway/web", `
			+ var isEncoded bool
			- if err := p.respondWithMessages(messages); err != nil {
			+ if err := p.respondWithMessages(messages, &isEncoded); err != nil {
			+ if BUG && isEncoded { return err }`}, {"server/gateway/web", `
			- func (p *popper) respondWithMessages(messages []concurrency.Message) error {
			+ func (p *popper) respondWithMessages(messages []concurrency.Message, isEncoded *bool) error {`}, {"server/gateway/web", `
			+ *isEncoded = true
			  if p.hasParam("count") {`}}},
}
