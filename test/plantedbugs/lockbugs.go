package main

// lockBugs are bugs in locks, in the commands that hold a lock, in HTTP locks, and in idempotency keys.
var lockBugs = []bug{
	{"reentrant-lease-kept", "A session keeps renewing the lease of a reentrant lock that it has released.",
		testRun{pkg: "test/integration/sim", pattern: "^TestReentrantLeasesEnd$", wantMessage: "leases, want"}, []edit{{"client/concurrency", `
			- h.session.dropSharedLease(h.shared)
			+ if !BUG { h.session.dropSharedLease(h.shared) }`}}},
	{"job-outlives-lock", "After a signal, kvctl releases its lock while the children of its command still run.",
		jobSignalTest, []edit{{"cmd/kvctl/internal/cli", `
			- j.tree.signalOtherGroups(j.lastSignal)
			+ j.tree.signalOtherGroups(j.lastSignal); if BUG { return nil }`}}},
	{"failed-job-leaves-children", "kvctl releases the lock or job of a failed command whose children still run.",
		testRun{pkg: "cmd/kvctl/internal/cli", pattern: "^TestFailureTerminatesDescendants$", wantMessage: "released while the worker"},
		[]edit{{"cmd/kvctl/internal/cli", `
			- j.terminate(j.grace, fmt.Errorf("the command has failed: %w", err))
			+ if !BUG { j.terminate(j.grace, fmt.Errorf("the command has failed: %w", err)) }`}}},
	{"job-runs-while-suspended", "After Ctrl-Z, a command under timeout(1) keeps running, although kvctl renews nothing.",
		testRun{pkg: "cmd/kvctl/internal/cli", pattern: "^TestSuspension$", wantMessage: "the worker's suspension"},
		[]edit{{"cmd/kvctl/internal/cli", `
			- if slices.ContainsFunc(suspended, p.is) {
			+ if slices.ContainsFunc(suspended, p.is) || BUG {`}}},
	{"job-orphans-lost", "kvctl loses track of a process whose parent has exited.",
		jobSignalTest, []edit{{"cmd/kvctl/internal/cli", `
			- adoptOrphans(true)
			+ adoptOrphans(!BUG)`}}},
	{"http-lost-grant-replayed", "A retry with an idempotency key reports a lock that has been released.",
		narrowSwarm("keyed-locks,no-faults", "a released grant was replayed"), []edit{{"server/gateway/web", `
			- if err := c.confirmGrant(ticket); err != nil {
			+ if err := c.confirmGrant(ticket); err != nil && !BUG {`}}},
	{"http-abandoned-ticket-stays", "The ticket of a wait with an idempotency key remains after its client has exited.",
		narrowSwarm("keyed-locks,no-faults", "an abandoned wait left"), []edit{{"server/gateway/web", `
			- if c.yieldToRetry(<-disconnectedAt) != nil {
			+ if BUG || c.yieldToRetry(<-disconnectedAt) != nil {`}}},
	{"http-exited-waiters-add-up", "Each waiter that has exited blocks the lock for a grace period.",
		testRun{pkg: "test/integration/sim", pattern: "^TestExitedWaiters$"}, []edit{{"server/gateway/web", `
			- if !c.idempotent.IsLastRun(grace) {
			+ if !c.idempotent.IsLastRun(grace) || BUG {`}}},
	{"http-retry-gets-no-grace", "An abandoned lock request withdraws the grant that its retry waits for.",
		testRun{pkg: "test/integration/sim", pattern: "^TestResumedWaitKeepsItsGrace$"}, []edit{{"server/gateway/web", `
			- <-grace.Done()
			+ if !BUG { <-grace.Done() }`}}},
	{"http-free-lock-held", "A waiter that has lost its place is told that a free lock is held.",
		testRun{pkg: "test/integration/sim", pattern: "^TestFreeLockIsNotReportedAsHeld$"}, []edit{{"server/gateway/web", `
			- case isFree(state):
			+ case isFree(state) && !BUG:`}}},
	{"http-observer-misses-holder", "A long poll does not end when the lock gets another holder.",
		testRun{pkg: "test/integration/sim", pattern: "^TestObserveHolderOverHTTP$"}, []edit{{"server/gateway/web", `
			- if current != known {
			+ if current != known && !BUG {`}}},
	{"http-commit-ignores-latch", "A transaction over HTTP waits for its own latch, and loses its turn.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLatchOverHTTP$"}, []edit{{"server/gateway/web", `
			+ if BUG { txn.Latch = "" }
			  res, err := txn.Commit(c.once(ctx), c.client)`}}},
	{"counter-stays-permanent", "An increment does not restore the TTL of a counter that was reset.",
		testRun{pkg: "test/integration/sim", pattern: "^TestEnsureTTL$"}, []edit{{"fsm", `
			- if !exists || lacksTTL {
			+ if !exists || (lacksTTL && !BUG) {`}}},
	{"http-resumed-ticket-stays", "A wait that times out leaves the ticket that it has resumed with a new idempotency key.",
		testRun{pkg: "test/integration/sim", pattern: "^TestKeyedWaitResumedWithNewKey$"}, []edit{{"server/gateway/web", `
			- allAttempts := isRetry && timedOut && disconnect == nil
			+ allAttempts := isRetry && timedOut && disconnect == nil && !BUG`}}},
	{"http-revoked-certificate-gets-lock", "A waiter gets a lock after its certificate was revoked.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLockWaitWithRevokedCertificate$"}, []edit{{"server/gateway/web", `
			  return err
			  }
			+ if BUG { return nil }
			  return c.recheckLogin()`}}},
	{"http-renewal-claims-key", "A renewal with an idempotency key fails while an unrelated shard is unavailable.",
		testRun{pkg: "test/integration/sim", pattern: "^TestKeyedRenewalNeedsOneShard$"}, []edit{{"server/gateway/web", `
			- if !c.isRenewal(route) && route.path != issueKeyPath {
			+ if (!c.isRenewal(route) || BUG) && route.path != issueKeyPath {`}}},
	{"idempotency-keys-not-shared", "One user's idempotency keys make a shard reject those of all users.",
		narrowSwarm("key-flood,no-faults", "a flood of another user"), []edit{{"server/internal/grpcapi", `
			- if admit(c.User().ID) {
			+ if BUG || admit(c.User().ID) {`}}},
	{"keyed-writes-not-shared", "Only memos count against a user's share, so its writes to one shard use up the keys of others.",
		keyShareTest, []edit{{"server/internal/grpcapi", `
			- if a.clientID == 0 || a.ackedSeq != 0 {
			+ if a.clientID == 0 || a.ackedSeq != 0 || BUG {`}}},
	{"key-shares-reset-by-leader", "A new leader gives each user a full share of idempotency keys again.",
		keyShareTest, []edit{{"shard/replica", `
			- r.inheritRecords(shares.window)
			+ if !BUG { r.inheritRecords(shares.window) }`}}},
	{"small-key-share-per-leader", "Each new leader lets a user at its limit add a burst of idempotency keys.",
		testRun{pkg: "test/integration/sim", pattern: "^TestIdempotencyKeySharesOverLeaders$", wantMessage: "too many recent"}, []edit{{"internal/share", `
			  full := free / smallShareDivisor
			+ if BUG { return full }`}}},
	{"key-shares-miss-moved-records", "The records that a slot move imports do not count against the shares of idempotency keys.",
		testRun{pkg: "test/integration/sim", pattern: "^TestIdempotencyKeySharesAfterMove$", wantMessage: "too many recent"}, []edit{{"shard/replica", `
			- if layout := r.store.LayoutRevision(); shares.window == nil || shares.layout != layout {
			+ if layout := r.store.LayoutRevision(); shares.window == nil || shares.layout != layout && !BUG {`}}},
	{"ledger-counts-reload", "Each snapshot that a replica installs counts the memory of its leases and locks again.",
		testRun{pkg: "lock", pattern: "^TestLedgerAfterReload$", wantMessage: "the total is"}, []edit{{"lock", `
			- l.total.Store(0)
			+ if !BUG { l.total.Store(0) }`}}},
}

var (
	jobSignalTest = testRun{pkg: "cmd/kvctl/internal/cli", pattern: "^TestSignalWaitsForDescendants$", wantMessage: "released while the worker"}
	keyShareTest  = testRun{pkg: "test/integration/sim", pattern: "^TestIdempotencyKeyShares$", wantMessage: "too many recent"}
)
