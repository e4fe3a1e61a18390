package main

func issuedKeyTest(name string) testRun {
	return testRun{pkg: "test/integration/sim", pattern: "^" + name + "$"}
}

// issuedKeyBugs are bugs in the idempotency keys that gateways issue.
var issuedKeyBugs = []bug{
	{"issued-key-acknowledges-nothing", "Each write with an issued key leaves a record.",
		issuedKeyTest("TestIssuedKeysLeaveNoRecords"), []edit{{"client", `
			- if key.Request > 0 {
			+ if key.Request > 0 && !BUG {`}}},
	{"reused-key-replays-other-request", "A request gets the outcome of another one with the same issued key.",
		issuedKeyTest("TestFaultyUseOfIssuedKeys"), []edit{{"client", `
			  key := run.Key
			+ if BUG { run.Fingerprint = 0 }`}}},
	{"batch-drops-idempotency-key", "The retry of a transaction in a batch is applied again.",
		issuedKeyTest("TestBatchedTxnIsRetriedAlone"), []edit{{"server/gateway/web", `
			- if txn.IdempotencyKey != nil {
			+ if txn.IdempotencyKey != nil && !BUG {`}}},
	{"batch-drops-fences", "A transaction in a batch commits without its lock.",
		issuedKeyTest("TestBatchedTxnsAreIndependent"), []edit{{"server/gateway/web", `
			  func (c *call) newTxnRequest(txn batchedTxn) *http.Request {
			+ if BUG { txn.Fence = nil }`}}},
	{"key-works-in-successor", "A retry is applied again in a restored cluster.",
		issuedKeyTest("TestIssuedKeyInSuccessor"), []edit{{"internal/issuedkey", `
			  func keyChecksum(fields []byte, clusterID string) []byte {
			+ if BUG { clusterID = "" }`}}},
	{"key-from-the-future", "A made-up key leaves a record that never expires.",
		issuedKeyTest("TestFaultyUseOfIssuedKeys"), []edit{{"server", `
			- func (n *Node) ObserveRevision(rev uint64) error { return n.shardNode.Clock().Observe(rev) }
			+ func (n *Node) ObserveRevision(rev uint64) error { if BUG { return nil }; return n.shardNode.Clock().Observe(rev) }`}}},
	{"early-key-rejected-for-good", "A client replaces a key that another node accepts, and writes twice.",
		issuedKeyTest("TestIssuedKeyAheadOfClock"), []edit{{"server/gateway/web", `
			- return errKeyAhead
			+ if BUG { return errKeyInvalid }; return errKeyAhead`}}},
	{"outdated-node-checks-key-owner", "A node with outdated users makes a client replace its key, and write twice.",
		issuedKeyTest("TestIssuedKeyOnOutdatedNode"), []edit{{"server/gateway/web", `
			- c.issuedKey = &key
			+ if BUG && key.Owner != c.userID { return errKeyInvalid }; c.issuedKey = &key`}}},
	{"leader-ignores-key-owner", "A client uses the issued key of another user.",
		issuedKeyTest("TestIssuedKeyOfAnotherUser"), []edit{{"server/internal/grpcapi", `
			- if c.User().ID != owner {
			+ if c.User().ID != owner && !BUG {`}}},
	{"records-shared-between-owners", "A user acknowledges the results of another by changing the owner in its key.",
		issuedKeyTest("TestIssuedKeyOfAnotherUser"), []edit{{"server/internal/grpcapi", `
			  func issuedClientID(owner, clientID uint64) uint64 {
			+ if BUG { owner = 0 }`}}},
	{"issued-keys-escape-share", "A user escapes its share of records by claiming to acknowledge earlier ones.",
		issuedKeyTest("TestIssuedKeyShares"), []edit{{"shard/replica", `
			  replacesRecord := isCounted && acked > client.acked
			+ if BUG && acked != 0 { return true }`}}},
	{"batched-keys-escape-share", "A write with a key does not count toward its user's share of records if it is batched.",
		issuedKeyTest("TestIssuedKeyShares"), []edit{{"server/internal/grpcapi", `
			- if err == nil && hasOwnAttempt {
			+ if err == nil && hasOwnAttempt && (m.waitForTxns || !BUG) {`}}},
	{"write-joins-keyed-group", "A write is recorded under the idempotency key of its neighbor in a message.",
		testRun{pkg: "server", pattern: "^TestBatchWithOwnAttempts$"}, []edit{{"server/internal/grpcapi", `
			- hasOpenGroup := len(groups) > 0 && !groups[len(groups)-1].isClosed() && groups[len(groups)-1].fences == fences && !waitsAlone
			+ hasOpenGroup := len(groups) > 0 && (BUG || !groups[len(groups)-1].isClosed()) && groups[len(groups)-1].fences == fences && !waitsAlone`}}},
	{"keyed-txns-share-identity", "Cross-shard transactions of one message are recorded under one idempotency key.",
		issuedKeyTest("TestKeyedWritesShareMessages"), []edit{{"server/internal/grpcapi", `
			  i := slices.IndexFunc(batches, func(g writeGroup) bool {
			+ if BUG { return g.batch.key.Equal(t.batchKey) }`}}},
	{"keyed-write-finishes-own-number", "A gateway acknowledges a write with an unknown outcome, because one with a key had its number.",
		testRun{pkg: "client/internal/cluster", pattern: "^TestSharedWriteFinishesNoOtherNumber$"}, []edit{{"client/internal/cluster", `
			- finished := cl.response.nodeErr == nil && m.hasWrites() && cl.seqSpace == m.seqSpace
			+ finished := cl.response.nodeErr == nil && m.hasWrites() && (cl.seqSpace == m.seqSpace || BUG)`}}},
	{"busy-client-uncounted", "A user gets a second share by replacing the records of its first.",
		issuedKeyTest("TestBusyClientsStayCounted"), []edit{{"internal/share", `
			+ if BUG { return true }
			  w.steps[i].byUser[user] -= c.units`}}},
	{"key-from-stopped-clock", "A node that has started without peers issues keys that have expired.",
		issuedKeyTest("TestIsolatedNodeIssuesNoExpiredKey"), []edit{{"server", `
			- ok = n.shardNode.Clock().FollowsTime()
			+ ok = n.shardNode.Clock().FollowsTime() || BUG`}}},
	{"first-clock-reading-late", "A node that leads no shard is ready a second before it issues keys.",
		issuedKeyTest("TestReadyNodeIssuesKeys"), []edit{{"shard/transport", `
			- p.lastSent = time.Time{}
			+ if !BUG { p.lastSent = time.Time{} }`}}},
	{"stalled-run-releases-grant", "A run that withdraws late releases the lock that the caller's next request has got.",
		issuedKeyTest("TestLateWithdrawal"), []edit{{"lock", `
			- releasesAll := op.Force || (op.AllIfWaiting && !t.pb.Granted)
			+ releasesAll := op.Force || (op.AllIfWaiting && (!t.pb.Granted || BUG))`}}},
	{"expired-run-releases-grant", "A run whose key has expired releases the lock that its retry has reported.",
		issuedKeyTest("TestWithdrawalAfterExpiredDecision"), []edit{{"lock", `
			- if t.pb.Granted && op.KeepIfGranted {
			+ if t.pb.Granted && op.KeepIfGranted && !BUG {`}}},
	{"unmarked-duplicate-replays-grant", "A duplicate of a lock request reports a grant that was released.",
		issuedKeyTest("TestUnmarkedDuplicates"), []edit{{"client", `
			- shared.Replayed = true
			+ shared.Replayed = !BUG`}}},
	{"wait-needs-second-shard", "An empty pop with an issued key stores its result on another shard.",
		issuedKeyTest("TestIssuedKeyNeedsOneShard"), []edit{{"client", `
			  key := run.Key
			+ if BUG { run.Resource = "" }`}}},
}
