package main

// readBugs return wrong results where reads meet each other, slot moves, snapshots or transactions.
var readBugs = []bug{
	{"read-joins-earlier-check", "A read is confirmed by a quorum check that began before it arrived.",
		testRun{pkg: "shard", pattern: "^TestReadNeedsALaterCheck$", wantMessage: "began before it arrived"}, []edit{{"shard/replica", `
			+ if BUG && ri.running > 0 { return false }
			  return ri.next != nil && (ri.running == 0 || overlap.MayStart(ri.next.reads, ri.running))`}, {"shard/replica", `
			  ri.running--
			+ if BUG && ri.next != nil && check.err == nil { close(ri.next.done); ri.next = nil }`}}},
	{"reads-fill-stream", "Overlapping reads can take all messages that a node accepts from a stream.",
		testRun{pkg: "client/internal/cluster", pattern: "^TestMessagesOverlap$"}, []edit{{"client/internal/cluster", `
			- if len(s.inFlight) >= q.maxOverlap() {
			+ if len(s.inFlight) >= q.maxOverlap() && !(BUG && q.kind.hasReads()) {`}}},
	{"moved-keys-twice", "A range at a revision does not list its slots, so a lagging follower returns moved keys too.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPastRangeOnLaggingFollower$"}, []edit{{"client", `
			- slotsHaveMoved := h.Layouts != 0
			+ slotsHaveMoved := h.Layouts != 0 && (!BUG || f.allowsStale() || f.preferReplica)`}}},
	{"stale-pages-lose-keys", "Later pages of a stale range read moved slots at the revision of their destination.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStalePagesKeepMovedKeys$"}, []edit{{"client", `
			+ if rev := s.revisions[g.shard.ID]; BUG && rev != 0 { return rev }
			  wholeShard := g.table != nil && g.slots == nil`}}},
	{"pages-mix-snapshots", "AtRevision overrides a page token on shards that the token does not name.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPageTokenKeepsItsRevision$"}, []edit{{"client", `
			- if err := o.checkForToken(tok); err != nil {
			+ if err := o.checkForToken(tok); err != nil && !BUG {`}}},
	{"stale-range-torn", "A stale range reads at a revision below which a prepared transaction may still commit.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStalePagesShowWholeTransactions$"}, []edit{{"server/internal/grpcapi", `
			+ if BUG { return rev }
			  if prepared := r.FSM().Intents().Conflicting(keys, rev); len(prepared) > 0 {`}}},
	{"watch-skips-deletion", "After a move, a watch from the compacted revision misses the deletions at that revision.",
		testRun{pkg: "store", pattern: "^TestModel$"}, []edit{{"store", `
			+ if BUG { return s.CompactedRevision }
			  return s.CompactedRevision + 1`}}},
	{"watch-skips-moved-change", "A feed passes over a change whose slot moves away before the feed reads it.",
		testRun{pkg: "server/watch", pattern: "^TestMovedChangeIsNotReportedComplete$"}, []edit{{"server/watch", `
			- if err := s.checkLayout(); err != nil {
			+ if err := s.checkLayout(); err != nil && !BUG {
			  return store.Changes{}, 0, false, err`}}},
	{"false-freshness", "Heartbeats omit the commands in a snapshot, so a lagging follower reports old data as fresh.",
		testRun{pkg: "shard/consensus", pattern: "^TestHeartbeatsCoverTheSnapshot$"}, []edit{{"shard/consensus", `
			+ if BUG { return index, time.Since(proved) }
			  return max(index, h.group.cfg.Store.AppliedIndex()), time.Since(proved)`}}},
	{"range-sees-loop-writes", "Tx.Range shows some of the writes that are made in its loop.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTxRangeIgnoresWritesInLoop$"}, []edit{{"client", `
			  m.ownWrites[key] = tx.writes[key]
			+ if BUG { m.ownWrites = tx.writes }`}}},
	{"range-key-beyond-limit", "A transaction gets a key from a range that does not validate it.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTxSparedReadsAreValidated$", wantMessage: "limit: the transaction has copied"}, []edit{{"client", `
			  func (m *txMerge) yieldClusterKey(kv KeyValue) bool {
			+ if BUG && !m.options.keysOnly { m.tx.rangeKeys.add(kv) }`}}},
	{"range-key-without-value", "A transaction gets an empty value for a key that a keys-only range has returned.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTxSparedReadsAreValidated$", wantMessage: "keys only: the transaction"}, []edit{{"client", `
			- if !m.options.keysOnly {
			+ if !m.options.keysOnly || BUG {`}}},
	{"mark-after-first-read", "A later read of a Transact is validated against a mark that is newer than the first read.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTransactReadOrder$", wantMessage: "first write"}, []edit{{"client", `
			+ if BUG { return sh, sh.ReadMark() }
			  return sh, m.marks[slices.Index(m.table.ShardsWithSlots, sh)]`}}},
	{"mark-above-read", "A later read of a Transact ignores the changes between its revision and the mark.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTransactBelowMark$", wantMessage: "acknowledged keys"}, []edit{{"client", `
			+ if BUG { read.Request.Since = &mark.Revision }
			  err := c.ReadShards(tx.ctx, c.Deadline(tx.ctx), []*cluster.ShardRead{read})`}}},
	{"snapshot-not-closed", "A Transact confirms a cross-shard snapshot before all shards have closed its revision.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSnapshotAfterLostLatch$", wantMessage: "first write"}, []edit{{"client", `
			  closes := checkOnlyReads(sets, rev, nil /* since */)
			+ if BUG { closes = nil }`}}},
	{"snapshot-trusts-latch", "A Transact takes a cross-shard snapshot without checking that its latch has held.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSnapshotAfterLostLatch$", wantMessage: "first write"}, []edit{{"client", `
			  confirms := checkOnlyReads(sets, rev, &rev)
			+ if BUG { confirms = nil }`}}},
	{"slow-reader-starves", "The function of a read-only Transact across shards has to fit into a latch.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLongReadsOfReadOnlyUser$", wantMessage: "Transact of"}, []edit{{"client", `
			- } else if isPredictable {
			+ } else if isPredictable && !BUG {`}}},
	{"large-get-many-starves", "All gets of a GetMany have to fit into a latch.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLongReadsOfReadOnlyUser$", wantMessage: "GetMany of"}, []edit{{"client", `
			+ fetched = fetched || BUG
			  if fetched {`}}},
	{"gone-lease-returns", "A lease is reported gone before its expiry commits.",
		testRun{pkg: "shard/leases", pattern: "^TestRenewalBeforeExpiryCommits$"}, []edit{{"shard/leases", `
			  if l := t.leases[id]; l != nil && l.expiring {
			+ if BUG { ttls[i] = 0; continue }`}, {"shard/leases", `
			- case found && !info.Ending:
			+ case found && !info.Ending && !BUG:`}}},
}
