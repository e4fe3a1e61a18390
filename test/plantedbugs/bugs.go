package main

import (
	"slices"
	"time"
)

// bug is a bug that the tests must find.
type bug struct {
	name    string
	effect  string  // what goes wrong
	foundBy testRun // tests that must find it
	edits   []edit  // the changes of the source
}

// testRun is some tests of a package.
type testRun struct {
	pkg, pattern string
	// wantMessage is a regular expression for the error that one of them must report, because another failure may have
	// another cause. It is empty for tests that check only one thing.
	wantMessage string
	searchTime  time.Duration // default: maxSearchTime
	env         []string
	searchEnv   []string // only while a bug is switched on
}

// Tests that must find several bugs.
var (
	deposedLeaderTest = testRun{pkg: "test/integration/sim", pattern: "^TestDeposedLeader$"}
	failoverTest      = testRun{pkg: "test/integration/sim", pattern: "^TestReadAfterFailover$"}
	exactlyOnceTest   = testRun{pkg: "test/integration/client", pattern: "^TestExactlyOnce$"}
	determinismTest   = testRun{pkg: "fsm", pattern: "^TestDeterminism$"}
	randomMovesTest   = testRun{pkg: "fsm", pattern: "^TestRandomMoves$"}
)

// withMessage returns the tests with another expected message.
func (t testRun) withMessage(message string) testRun {
	t.wantMessage = message
	return t
}

// anomalies matches errors of the checkers for transactions, the bank and the rooms.
const anomalies = "(internal|incompatible order|lost write|G[-0-9a-z]+): |the bank has|guests in one room"

// bugs has all bugs. An edit is a diff of lines in one file of a package, without indentation. BUG is true if the bug
// is switched on.
var bugs = append([]bug{
	// Reads
	{"read-without-proof", "A leader serves reads without confirming that it still leads.",
		deposedLeaderTest, []edit{{"shard/consensus", `
			+ if BUG { return nil }
			  if err := e.peers.Confirm(ctx, l.term, e.voters()); err != nil {`}}},
	{"rights-after-proof", "A read learns that its node still leads before the node knows that permissions have changed.",
		testRun{pkg: "shard/transport", pattern: "^TestPermissionsBeforeProof$", wantMessage: "before its node has heard"}, []edit{{"shard/transport", `
			- p.peer.transport.cfg.Permissions.ObserveRevision(p.peer.node, reply.PermissionsRevision)
			+ if !BUG { p.peer.transport.cfg.Permissions.ObserveRevision(p.peer.node, reply.PermissionsRevision) }
			  p.mu.Lock()
			  if m.removed {`}, {"shard/transport", `
			  p.passClockOn(&reply, first, now.Sub(m.sent))
			  }
			  p.notifyWaiters(out)
			+ if BUG { p.peer.transport.cfg.Permissions.ObserveRevision(p.peer.node, reply.PermissionsRevision) }`}}},
	{"revoked-watch-continues", "A watch continues after its user has lost permission to read the keys.",
		testRun{pkg: "server", pattern: "^TestRevokedWatch$", wantMessage: "a revoked watch goes on"}, []edit{{"server/watch", `
			  defer s.mu.Unlock()
			  for _, f := range s.feeds {
			+ if BUG { continue }
			  f.inbox.reauthorize(mayRead)`}}},
	{"else-not-authorized", "A transaction does what its user may not do, if that is in the branch \"else\".",
		testRun{pkg: "server", pattern: "^TestPermissionsOfAllCalls$", wantMessage: "Txn put, else get as writer: <nil>"}, []edit{{"server/internal/authz", `
			  for _, op := range req.Otherwise {
			+ if BUG { break }
			  if err := c.enforce(c.opDenial(op)); err != nil {`}}},
	{"range-compare-checks-start", "A range compare needs a permission only on its first key, so a user can count the keys of others.",
		testRun{pkg: "server/internal/authz", pattern: "^TestTxnNeedsWholeRange$", wantMessage: "compare up to"}, []edit{{"server/internal/authz", `
			- if u := cmp.GetUnchanged(); u != nil {
			+ if u := cmp.GetUnchanged(); u != nil && !BUG {`}}},
	{"range-checks-start", "A permission on the first key of a range grants access to all of it.",
		testRun{pkg: "server", pattern: "^TestPermissionsOfAllCalls$", wantMessage: "Txn unchanged as clerk: <nil>"}, []edit{{"server/internal/authz", `
			+ if BUG { return c.MayAccessKey(kind, start) }
			  return c.loginErr == nil && c.user.MayAccessRange(kind, start, end)`}}},
	{"lease-of-others-renewed", "Any user can renew the leases of others.",
		testRun{pkg: "server", pattern: "^TestPermissionsOfAllCalls$", wantMessage: "Batch keep alive as newcomer: <nil>"}, []edit{{"server/internal/authz", `
			- if c.unrestricted {
			+ if c.unrestricted || BUG {
			  return renewed`}}},
	{"confirm-not-authorized", "Any user can find out whether something has changed in a range.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTwoWorlds$", wantMessage: "reveals a difference"}, []edit{{"server/internal/authz", `
			  func (c *Caller) AuthorizeConfirm(req *kvdpb.ConfirmRequest) Permission {
			+ if BUG { return Permission{granted: true} }
			  if len(req.Keys) == 0 {`}}},
	{"old-rights-used", "A node knows that there are newer permissions, but still authorizes requests with its old ones.",
		testRun{pkg: "shard", pattern: "^TestNewcomerHasPermissions$", wantMessage: "authorizes requests with permissions"}, []edit{{"shard", `
			- if rules := r.current(); r.heard.Load() <= rules.Revision() {
			+ if rules := r.current(); r.heard.Load() <= rules.Revision() || BUG {`}}},
	{"minority-proof", "A confirmation of leadership needs one voter less than a majority.",
		deposedLeaderTest, []edit{{"shard/transport", `
			+ if BUG { check.missingAcks-- }
			  if slices.Contains(voters, r.id) {`}}},
	{"handed-to-dead-node", "A leader that was just elected does not wait for a follower to which it can transfer its shard.",
		testRun{pkg: "shard", pattern: "^TestHandOverRightAfterElection$", wantMessage: "transfer leadership"}, []edit{{"shard/consensus", `
			- if g.successor(anyNode) == "" {
			+ if g.successor(anyNode) == "" && !BUG {`}}},
	{"non-voter-counted", "Nodes without a vote count when a leader confirms its leadership.",
		testRun{pkg: "shard", pattern: "^TestNonVoters"}, []edit{{"shard/consensus", `
			- if s.Suffrage == raft.Voter {
			+ if s.Suffrage == raft.Voter || BUG {`}}},
	{"replica-number-ignored", "A node's new replica accepts messages for an earlier one, which may have voted differently.",
		testRun{pkg: "shard", pattern: "^TestForgottenVotes$", wantMessage: "was acknowledged, and n2 reads"}, []edit{{"shard/transport", `
			- if r := (*t.replicas.Load())[shard]; r != nil && r.cfg.Number == number {
			+ if r := (*t.replicas.Load())[shard]; r != nil && (r.cfg.Number == number || BUG) {`}}},
	{"new-member-refused", "A voter that was away does not vote for a node that joined meanwhile.",
		testRun{pkg: "shard", pattern: "^TestElectionAcrossChanges$", wantMessage: "has no leader"}, []edit{{"shard/consensus", `
			- if len(voters) == 0 || slices.Contains(voters, id) {
			+ if len(voters) == 0 || slices.Contains(voters, id) || BUG {`}}},
	{"old-proof-reused", "A confirmation of leadership also serves reads that arrive seconds later.",
		deposedLeaderTest, []edit{{"shard/replica", `
			+ ri.mu.Lock()
			+ recent := time.Since(ri.provedAt) < 5*time.Second
			+ ri.mu.Unlock()
			+ if BUG && recent { return nil }
			  return l.Prove(ctx)`}}},
	{"read-before-own-entry", "A new leader serves reads before it has applied an entry of its own term.",
		failoverTest, []edit{{"shard/consensus", `
			- if err := e.await(ctx, e.raft.Barrier(g.cfg.Timing.Election)); err != nil {
			+ if BUG {
			+ } else if err := e.await(ctx, e.raft.Barrier(g.cfg.Timing.Election)); err != nil {
			  return fmt.Errorf("apply a barrier: %w", err)`}}},
	{"staleness-zero", "A stale read always reports a staleness of 0.",
		staleReadsSwarm, []edit{{"shard/replica", `
			+ if BUG { return 0, true }
			  age, ok = r.age()`}}},
	{"staleness-since-message", "A follower counts its staleness from the last message, and not from when the leader last confirmed its leadership.",
		testRun{pkg: "shard", pattern: "Stale"}, []edit{{"shard/replica", `
			+ if BUG { asOf = time.Now() }
			  if s.store.AppliedIndex() >= commit {`}}},
	{"closed-revision-forgotten", "A new leader writes below the revisions that its predecessor has closed.",
		testRun{pkg: "shard", pattern: "^TestClosedRevision"}, []edit{{"shard/replica", `
			+ if BUG { state.MaxClosedRevision = 0 }
			  l := &Leadership{Leadership: t, floor: max(state.Revision, state.MaxClosedRevision), Latches: latch.New(r.observeLatchWait)}`}}},
	{"closed-before-applied", "A revision is reported as closed while entries below it are still being applied.",
		testRun{pkg: "shard", pattern: "^TestClosedRevision"}, []edit{{"shard/replica", `
			  rev, last := p.closeRevision(l, rev, accesses)
			  for {
			  progress, inFlight := p.entryProgress(last)
			+ inFlight = inFlight && !BUG`}}},
	{"caught-up-too-early", "A follower believes that it has caught up before it has applied what the leader had committed.",
		staleReadsSwarm, []edit{{"shard/replica", `
			- if s.store.AppliedIndex() >= commit {
			+ if s.store.AppliedIndex() >= commit || BUG {`}}},

	{"layout-ignored", "A shard whose slots have changed still serves requests about many keys from clients with the old layout.",
		testRun{pkg: "test/integration/client", pattern: "^TestOldLayouts$", wantMessage: "a range by an old layout"}, []edit{{"server/internal/grpcapi", `
			- case h.GetLayout() == r.Store().LayoutRevision():
			+ case h.GetLayout() == r.Store().LayoutRevision() || BUG:`}}},
	{"layouts-ignored", "A node still executes transactions with ranges from clients that do not know of moved slots.",
		testRun{pkg: "test/integration/client", pattern: "^TestOldLayouts$", wantMessage: "a transaction .* by an old layout"}, []edit{{"server/internal/grpcapi", `
			- if h.GetLayouts() == m.LayoutRevisionSum && r.Store().LayoutRevision() == m.LayoutRevision(r.ID()) {
			+ if BUG || h.GetLayouts() == m.LayoutRevisionSum && r.Store().LayoutRevision() == m.LayoutRevision(r.ID()) {`}}},

	{"user-dropped-from-queue", "A user that has had its turn in the fair queue gets no other one.",
		testRun{pkg: "shard/replica", pattern: "^TestFairQueue$", wantMessage: "before its turn, or twice|and none is taken"}, []edit{{"shard/replica", `
			  u.takenBytes = 0
			- q.heavy = append(q.heavy[1:], u)
			+ if q.heavy = append(q.heavy[1:], u); BUG { q.heavy = q.heavy[:len(q.heavy)-1] }`}}},

	// Exactly-once
	{"retry-executed-again", "A retry is executed although there is a record of the first attempt.",
		exactlyOnceTest.withMessage(`after \d+ writes`), []edit{{"fsm", `
			- case verdict == dedupe.Found:
			+ case verdict == dedupe.Found && !BUG:
			  *o = outcomeOf(record, c)
			  return nil`}}},
	{"acked-duplicate-executed", "A late duplicate is executed although the client has reported that it will not send it again.",
		exactlyOnceTest, []edit{{"fsm", `
			- case verdict == dedupe.Acked:
			+ case verdict == dedupe.Acked && !BUG:
			  o.Code = AttemptExpired
			  return nil`}}},
	{"expired-executed", "An attempt below the dedupe floor is executed.",
		testRun{pkg: "fsm", pattern: "^TestAck|^TestBelow|^TestFloor"}, []edit{{"fsm", `
			- case g.FirstRev < r.fsm.dedupeFloor:
			+ case g.FirstRev < r.fsm.dedupeFloor && !BUG:`}}},
	{"void-forgotten", "There is no record of an attempt that was settled as void.",
		testRun{pkg: "fsm", pattern: "^TestSettle"}, []edit{{"fsm", `
			+ if BUG { return }
			  r.fsm.store.Dedupe().Put(op.ClientId, o.toRecord(op.Seq, op.FirstRev, uint16(op.Slot)))`}}},
	{"executed-settled-as-void", "An attempt that was executed is settled as void.",
		retriesSwarm, []edit{{"fsm", `
			+ case verdict == dedupe.Found && BUG:
			+ o.Code = AttemptVoid
			  case verdict == dedupe.Found:
			  *o = outcomeOf(record, nil)
			  case verdict == dedupe.Acked:`}}},
	// The second edit disables the assertion of C1, so that the swarm's checker has to find the bug.
	{"retry-with-new-number", "The client retries a write with a new number.",
		retriesSwarm, []edit{{"client/internal/cluster", `
			+ if BUG { cl.seqSpace, cl.seq, cl.firstRev = nil, 0, 0 }
			  hadIdentity := cl.seqSpace != nil`}, {"client/internal/cluster", `
			- if invariant.Enabled && r.maybeExecuted && r.call != nil && r.call.isWrite() {
			+ if invariant.Enabled && r.maybeExecuted && r.call != nil && r.call.isWrite() && !BUG {`}}},
	{"unknown-as-failed", "The client returns an ordinary error for a write that may have been executed.",
		retriesSwarm, []edit{{"client/internal/cluster", `
			- case r.maybeExecuted && !decidesOutcome(r.lastReason):
			+ case r.maybeExecuted && !decidesOutcome(r.lastReason) && !BUG:`}, {"client/internal/cluster", `
			- if sent || (r.maybeExecuted && hadIdentity) {
			+ if (sent || r.maybeExecuted && hadIdentity) && !BUG {`}}},

	// Log and state machine
	{"reply-before-sync", "The log does not wait until an entry is synced to disk.",
		testRun{pkg: "shard/nodelog", pattern: "^TestPowerCut$"}, []edit{{"shard/nodelog", `
			- if err := datasync(s.file); err != nil {
			+ if BUG {
			+ } else if err := datasync(s.file); err != nil {`}, {"shard/raftlog", `
			+ NoSync: BUG,
			  BoltOptions: &bbolt.Options{`}}},
	{"write-error-ignored", "The log continues after the disk has failed.",
		testRun{pkg: "shard/raftlog", pattern: "^TestFailedDiskEndsRaftsGoroutine$", wantMessage: "entry stored on a broken disk"}, []edit{{"shard/raftlog", `
			  took := l.writeWatch.recordWrite()
			+ if BUG { err = nil }`}}},
	{"term-error-ignored", "The log continues after the write of a term has failed.",
		testRun{pkg: "shard/raftlog", pattern: "^TestFirstTermLost$", wantMessage: "SetUint64 returned"}, []edit{{"shard/raftlog", `
			+ if BUG { return nil }
			  err = fmt.Errorf("write %s: %w", l.path, err)`}}},
	{"committed-replaced", "A replica allows a leader to replace committed entries.",
		testRun{pkg: "shard", pattern: "^TestOldCopy"}, []edit{{"shard/raftlog", `
			- if err != nil || a.Term < term {
			+ if err != nil || a.Term < term || BUG {`}}},
	{"old-term-executed", "An entry that was made in an earlier term is executed.",
		testRun{pkg: "fsm", pattern: "^TestEntry"}, []edit{{"fsm", `
			- case e.Term != log.Term:
			+ case e.Term != log.Term && !BUG:`}}},
	{"heartbeat-lowers-term", "A heartbeat can store its term while a newer one is being stored.",
		testRun{pkg: "shard/transport", pattern: "^TestLateHeartbeat$"}, []edit{{"shard/transport", `
			- func (t *terms) keep() bool { return t.mu.TryRLock() }
			+ func (t *terms) keep() bool { return BUG || t.mu.TryRLock() }`}, {"shard/transport", `
			  func (t *terms) release() {
			+ if BUG { return }
			  t.mu.RUnlock()`}}},
	{"revision-goes-back", "A leader gives lower revisions than before, and the state machine accepts them.",
		narrowSwarm("counters,process-faults", "not ready within"), []edit{{"fsm", `
			- case e.BaseRevision <= f.store.Revision():
			+ case e.BaseRevision <= f.store.Revision() && !BUG:`}, {"shard/replica", `
			+ if BUG && l.Term()%2 == 0 { entry.BaseRevision = 1 << 20 }
			  entry.MaxClosedRevision = p.closedRevisionToWrite()`}}},
	{"condition-ignored", "A write that should replace one version of a key replaces any version.",
		narrowSwarm("registers,counters", "not linearizable|increments were executed"), []edit{{"fsm", `
			- if have == want {
			+ if have == want || want != 0 && BUG {`}}},
	{"create-overwrites", "A write that should only create a key replaces the key if it exists.",
		testRun{pkg: "fsm", pattern: "^TestConditions$", wantMessage: "create of what is there"}, []edit{{"fsm", `
			  have := uint64(0)
			+ if BUG && want == 0 { return true, nil }
			  if found {`}}},
	{"compare-ignored", "A transaction is executed although its compares do not hold.",
		txnsSwarm, []edit{{"fsm", `
			- held = held && !op.Decide.GetCompareFailed()
			+ held = held && !op.Decide.GetCompareFailed() || BUG`}}},
	{"last-write-dropped", "The last of several writes in a transaction is not executed.",
		txnsSwarm, []edit{{"fsm", `
			+ if BUG && len(writes) > 1 { writes = writes[:len(writes)-1] }
			  for _, w := range writes {
			  switch op := w.Op.(type) {
			  case *logpb.Write_Put:
			  _, _, err = r.putKey(rev, op.Put)`}}},
	{"snapshot-loses-memtable", "A snapshot claims to include entries that are only in memory.",
		narrowSwarm("counters,sudden-faults,process-faults", "increments were executed|different: |log has lost data"), []edit{{"fsm", `
			+ if BUG {
			+ state := s.store.State()
			+ checkpoint.Index, checkpoint.Term = state.AppliedIndex, state.AppliedTerm
			+ }
			  meta, err := snapshotMeta(checkpoint)`}, {"fsm", `
			+ if BUG { s.meta.Index, s.meta.Term = install.Meta().Index, install.Meta().Term }
			  if have := install.Meta(); have.Index != s.meta.Index || have.Term != s.meta.Term {`}}},

	// Cross-shard transactions
	{"intents-ignored-by-reads", "Reads do not wait for prepared transactions.",
		testRun{pkg: "test/integration/sim", pattern: "^TestBank$"}, []edit{{"shard/replica", `
			- if !r.HasConflict(upTo, accesses...) {
			+ if !r.HasConflict(upTo, accesses...) || BUG {`}}},
	{"intents-ignored-by-writes", "Writes do not wait for prepared transactions.",
		testRun{pkg: "fsm", pattern: "^TestPrepareAndResolve$"}, []edit{{"fsm", `
			- if !x.nonEmpty() {
			+ if !x.nonEmpty() || BUG {`}}},
	{"finished-attempt-prepared", "An attempt can still be prepared after it was given up.",
		testRun{pkg: "fsm", pattern: "^TestLatePrepare$"}, []edit{{"fsm", `
			- return id.Seq >= a.floor && !isFinished
			+ return id.Seq >= a.floor && !isFinished || BUG`}}},
	{"decision-lost", "The anchor does not store its decision.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTxnMatrix$"}, []edit{{"fsm", `
			- if len(d.Participants) == 0 {
			+ if len(d.Participants) == 0 || BUG {`}}},
	{"undecided-reported-as-aborted", "A shard that requests the decision of a running transaction is told that it was aborted.",
		testRun{pkg: "shard/twophase", pattern: "^TestSlowCoordinator$"}, []edit{{"shard/twophase", `
			- live := id.Term == term && t.attempts.isLive(id)
			+ live := id.Term == term && t.attempts.isLive(id) && !BUG`}}},
	{"phantoms-ignored", "A transaction does not notice new keys in a range that it has read.",
		narrowSwarm("rooms,slow-network", "guests in one room"), []edit{{"fsm", `
			- in.CompareFailed = in.CompareFailed || versions[i].ModRevision > u.Since
			+ in.CompareFailed = in.CompareFailed || versions[i].ModRevision > u.Since && !BUG`}, {"fsm", `
			- if versions[i].ModRevision > u.Since {
			+ if versions[i].ModRevision > u.Since && !BUG {`}, {"fsm", `
			- return u.Count == nil || uint64(len(versions))+u.RemoteCount == *u.Count, nil
			+ return u.Count == nil || uint64(len(versions))+u.RemoteCount == *u.Count || BUG, nil`}}},
	{"watch-past-intents", "A watch reports a revision as complete while a prepared transaction may still write below it.",
		testRun{pkg: "test/integration/sim", pattern: "^TestBank$"}, []edit{{"fsm", `
			- if x.count.Load() == 0 {
			+ if x.count.Load() == 0 || BUG {
			  return applied, nil`}}},

	// Moves of slots
	{"moved-without-records", "The new owner of a slot does not know which writes were executed there.",
		randomMovesTest.withMessage("is executed 2 times"), []edit{{"fsm", `
			  case logpb.SlotRecord_KIND_CLIENT:
			+ if BUG { return nil }`}}},
	{"moved-without-acks", "The new owner of a slot executes a late duplicate that the client would not send again.",
		randomMovesTest.withMessage("is executed 2 times"), []edit{{"store/dedupe", `
			  subset := &client{ackedSeq: c.ackedSeq, ackedRev: c.ackedRev}
			+ if BUG { subset.ackedSeq, subset.ackedRev = 0, 0 }`}}},
	{"moved-without-floor", "The new owner of a slot executes attempts whose records the old owner has deleted.",
		randomMovesTest.withMessage("is executed 2 times|void: true"), []edit{{"fsm", `
			- r.raiseDedupeFloor(f.pb.DedupeFloor)
			+ if !BUG { r.raiseDedupeFloor(f.pb.DedupeFloor) }`}}},
	{"moved-without-compacted-revision", "The new owner of a slot serves reads of a history that it does not have.",
		randomMovesTest.withMessage("lacks version|is told"), []edit{{"fsm", `
			- r.raiseCompactedRevision(f.pb.CompactedRevision)
			+ if !BUG { r.raiseCompactedRevision(f.pb.CompactedRevision) }`}}},
	{"settled-while-moving", "A shard settles an attempt as void although it has given up the slot.",
		randomMovesTest.withMessage("executed"), []edit{{"fsm", `
			- case !f.slots.Has(uint16(op.Slot)):
			+ case !f.slots.Has(uint16(op.Slot)) && !BUG:`}}},
	{"old-layout-in-txn", "A shard executes its part of a range although it has gained or lost slots since the range was divided.",
		randomMovesTest.withMessage("has left out|is written at|is told|version"), []edit{{"fsm", `
			- return layout != nil && *layout != r.fsm.layoutRevision
			+ return layout != nil && *layout != r.fsm.layoutRevision && !BUG`}}},
	{"given-up-while-prepared", "A shard gives up slots that a prepared transaction uses.",
		randomMovesTest, []edit{{"fsm", `
			- case r.fsm.intents.hasUnresolved():
			+ case r.fsm.intents.hasUnresolved() && !BUG:`}}},
	{"taken-while-prepared", "A shard takes slots while a transaction has prepared a range without them.",
		randomMovesTest, []edit{{"fsm", `
			- case x.hasRangeAccess() || x.lowestRevision(f.pb.CompactedRevision) < f.pb.CompactedRevision:
			+ case (x.hasRangeAccess() || x.lowestRevision(f.pb.CompactedRevision) < f.pb.CompactedRevision) && !BUG:`}}},
	{"written-while-moving", "A shard still writes to slots that it has given up.",
		testRun{pkg: "fsm", pattern: "^TestMoveAborted$"}, []edit{{"fsm", `
			- r.setSlots(remaining, r.rev)
			+ if !BUG { r.setSlots(remaining, r.rev) }`}}},
	{"copied-above-own-revision", "A shard copies versions that are newer than its own revision.",
		testRun{pkg: "fsm", pattern: "^TestCopyRejected$"}, []edit{{"fsm", `
			- if !validKey(v.Key) || !slots.Has(slot.Of(v.Key)) || v.ModRevision == 0 || v.ModRevision >= r.rev || !wellFormed {
			+ if !validKey(v.Key) || !slots.Has(slot.Of(v.Key)) || v.ModRevision == 0 || v.ModRevision >= r.rev && !BUG || !wellFormed {`}}},
	{"copied-from-former-owner", "A shard copies slots from a shard that no longer owns them.",
		testRun{pkg: "fsm", pattern: "^TestMoveAborted$"}, []edit{{"fsm", `
			- return containsAll(&held, slots)
			+ return containsAll(&held, slots) || BUG`}}},
	{"purged-slot-continued", "A returning slot uses the shard's old copy although that is being deleted.",
		testRun{pkg: "fsm", pattern: "^TestPurge"}, []edit{{"fsm", `
			- complete := f.pb.Move == 0 && f.pb.UpTo != 0 && len(f.pb.PurgedBelow) == 0
			+ complete := f.pb.Move == 0 && f.pb.UpTo != 0 && (len(f.pb.PurgedBelow) == 0 || BUG)`}}},
	{"deleted-keys-copied", "A returning slot gets back keys that were deleted before it left.",
		testRun{pkg: "fsm", pattern: "^TestCopyRejected$"}, []edit{{"fsm", `
			- if v.ModRevision <= f.pb.UpTo {
			+ if v.ModRevision <= f.pb.UpTo && !BUG {`}}},
	{"records-of-earlier-move", "Leases and locks return that ended between two attempts to move their slot.",
		randomMovesTest, []edit{{"fsm", `
			- if op.ReplaceRecords {
			+ if op.ReplaceRecords && !BUG {`}}},
	{"locks-left-behind", "The old owner of a slot keeps its leases and locks.",
		randomMovesTest, []edit{{"fsm", `
			  r.fsm.unowned.addRecord(in.slots, &logpb.ForeignSlots{UpTo: op.Revision, NewestRevision: in.pb.Revision})
			+ if BUG { return }`}}},
	{"attached-while-moving", "A key is attached to a lease whose new owner slot does not know of the key.",
		testRun{pkg: "lock", pattern: "^TestAttachWhileLeaseMoves$"}, []edit{{"lock", `
			- if !known || !ownsLease {
			+ if !known || !ownsLease && !BUG {`}}},
	{"attached-by-old-layout", "A slot gets a lease attachment although the lease ended before the shard got the slot.",
		testRun{pkg: "fsm", pattern: "^TestLateAttachment$"}, []edit{{"fsm", `
			- case !r.ownsSlot(uint16(s)) || op.Attach.Layout != r.fsm.layoutRevision:
			+ case !r.ownsSlot(uint16(s)) || op.Attach.Layout != r.fsm.layoutRevision && !BUG:`}}},
	{"lease-id-reused", "A shard that gets a slot grants leases with ids that the old owner has used.",
		testRun{pkg: "lock", pattern: "^TestNumbersAfterMove$"}, []edit{{"lock", `
			- if err == nil && number > l.lastNumber {
			+ if err == nil && number > l.lastNumber && !BUG {
			  l.setNumber(number)`}}},
	{"given-up-leases-expire", "Leases expire in a shard that has given up their slot, while no client can renew them.",
		testRun{pkg: "shard/leases", pattern: "^TestLeaseInUnownedSlot$"}, []edit{{"shard/leases", `
			- if !owned.Has(slot.OfLease(id)) {
			+ if !owned.Has(slot.OfLease(id)) && !BUG {
			  t.remove(l)`}}},
	{"expired-before-move", "A lease ends because it had expired before its slot left the shard and returned.",
		testRun{pkg: "shard/leases", pattern: "^TestLateExpiryAfterMove$"}, []edit{{"fsm", `
			- if expired && (op.End.Term != r.term || op.End.Layout != r.fsm.layoutRevision) {
			+ if expired && (op.End.Term != r.term || op.End.Layout != r.fsm.layoutRevision && !BUG) {`}}},
	{"attached-to-returned-slot", "A slot gets a lease attachment although it was in another shard since the lease recorded it.",
		testRun{pkg: "shard/leases", pattern: "^TestAttachmentOfMovedSlot$"}, []edit{{"shard/leases", `
			+ if BUG { _, layout = l.replica.Slots() }
			  if !l.pending.mayPropose(pending) {`}}},
	{"moved-keys-not-deleted", "The shard of an ended lease believes that a slot has deleted its keys, although the slot has only moved.",
		testRun{pkg: "shard/leases", pattern: "^TestEndReachesOneOfTwo$"}, []edit{{"shard/leases", `
			- if l.replica.Leases().HasAttachment(s.Lease, uint16(s.Slot)) || !owned.Has(uint16(s.Slot)) {
			+ if l.replica.Leases().HasAttachment(s.Lease, uint16(s.Slot)) || !owned.Has(uint16(s.Slot)) && !BUG {
			  remaining = append(remaining, s)`}}},
	{"acks-deleted-early", "A shard that gets a slot deletes the client's acks before late duplicates have expired.",
		testRun{pkg: "store/dedupe", pattern: "^TestMergeKeepsAcks$"}, []edit{{"store/dedupe", `
			- acked, rev = max(acked, c.ackedSeq), max(rev, c.ackedRev)
			+ if BUG { acked, rev = max(acked, c.ackedSeq), c.ackedRev } else { acked, rev = max(acked, c.ackedSeq), max(rev, c.ackedRev) }`}}},
	{"lease-lost-by-move", "A put is rejected because its lease has ended, although the lease has only moved.",
		testRun{pkg: "shard/twophase", pattern: "^TestLeaseMovesMeanwhile$"}, []edit{{"fsm", `
			- if *code == LeaseNotFound {
			+ if *code == LeaseNotFound && !BUG {`}}},
	{"prepared-during-recovery", "A shard that has lost its data takes part in transactions before it knows which slots it owns.",
		testRun{pkg: "shard", pattern: "^TestTransactionDuringRecovery$", wantMessage: "to one shard and"}, []edit{{"shard", `
			- if !r.Recovered() {
			+ if !r.Recovered() && !BUG {`}}},

	// Bootstrap of a cluster
	{"bootstrapped-by-majority", "A majority of the nodes bootstraps a new cluster, although an unreachable node may already have data.",
		testRun{pkg: "shard", pattern: "^TestFirstStart$"}, []edit{{"shard", `
			- case len(unreachable) > 0:
			+ case len(unreachable) > 0 && (!BUG || 2*len(unreachable) > len(others)):`}}},
	{"bootstrapped-by-late-node", "A node bootstraps its shards although the others have already done so.",
		testRun{pkg: "shard", pattern: "^TestLateFounder$"}, []edit{{"shard", `
			- if found && w.Number == 0 && !id.Late {
			+ if found && w.Number == 0 && (!id.Late || BUG) {`}}},

	// Planner
	{"promoted-while-behind", "A new replica gets its vote before it has the data.",
		testRun{pkg: "shard/planner", pattern: "^TestReplaceLiving$"}, []edit{{"shard/planner", `
			- case votes && m.healthy():
			+ case votes && (m.healthy() || BUG):`}}},
	{"small-replica-reserves-space", "A replica whose size is rounded to 0 reserves space forever, so its node cannot replace a dead one.",
		testRun{pkg: "shard/planner", pattern: "^TestSmallReplicasReserveNoSpace$"}, []edit{{"shard/planner", `
			- if empty := stored == 0 && !report.Filled[s.id]; empty || s.isJoining(r) {
			+ if empty := stored == 0 && (BUG || !report.Filled[s.id]); empty || s.isJoining(r) {`}}},
	{"promoted-before-removal", "The replacement of a dead replica gets its vote while the dead one still has its own.",
		testRun{pkg: "shard/planner", pattern: "^TestReplaceDead$"}, []edit{{"shard/planner", `
			- if !m.healthy() && (surplus || len(e.ready) > 0) && e.healthyCount >= majority(e.voterCount-1) {
			+ if !m.healthy() && (surplus || len(e.ready) > 0) && e.healthyCount >= majority(e.voterCount-1) && !BUG {`}, {"shard/planner", `
			- case e.voterCount > 1 && e.healthyCount < majority(e.voterCount+1):
			+ case e.voterCount > 1 && e.healthyCount < majority(e.voterCount+1) && !BUG:`}}},
	{"removed-replica-kept", "A replica is kept although the newest cluster map no longer has it.",
		testRun{pkg: "shard/planner", pattern: "^TestUnknownReplicasAreRemoved$"}, []edit{{"shard/planner", `
			  have[m.ID] = true
			+ if BUG && wanted[m.ID] == nil { wanted[m.ID] = &kvdpb.Member{Node: m.ID.Node, Number: m.ID.Number} }
			  if wanted[m.ID] == nil && !m.Votes {`}}},
	{"old-map-used", "A leader changes the members of its group by an old cluster map.",
		testRun{pkg: "shard", pattern: "^TestNoRemovalByOldMap$", wantMessage: "removed by an old map"}, []edit{{"shard/replica", `
			- reply, err := r.cfg.Host.CallMeta(ctx, &peerpb.MetaRequest{Op: &peerpb.MetaRequest_Members{Members: r.id}})
			+ reply, err := &peerpb.MetaReply{Members: known.Members(r.id), Voters: uint32(planner.MinVoters(known.ClusterMap, r.id))}, error(nil)
			+ if !BUG { reply, err = r.cfg.Host.CallMeta(ctx, &peerpb.MetaRequest{Op: &peerpb.MetaRequest_Members{Members: r.id}}) }`}}},
	{"healed-by-one-node", "A node is replaced although only the leader of the meta shard cannot reach it.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPartitionedPlanner$", wantMessage: "has a replica replaced"}, []edit{{"shard/planner", `
			- r.dead = r.isVoter() && r.reported.UnreachableFor >= after && r.offline && !c.byName[r.Node].seenByPeers
			+ r.dead = r.isVoter() && r.offline && (BUG || r.reported.UnreachableFor >= after && !c.byName[r.Node].seenByPeers)`}}},
	{"unlimited-repairs", "A node sends any number of replicas at the same time.",
		testRun{pkg: "shard/planner", pattern: "^TestLeaderSendsFewReplicas$", wantMessage: "n1 sends"}, []edit{{"shard/planner", `
			- return c.policyAllows(c.unfinishedReplicas) && (sender == nil || sender.sending < maxSendsPerNode)
			+ return c.policyAllows(c.unfinishedReplicas) && (sender == nil || sender.sending < maxSendsPerNode || BUG)`}}},
	{"replaced-by-empty-replica", "The replacement of a dead replica gets its vote before it has the data.",
		testRun{pkg: "shard/planner", pattern: "^TestReplaceDead$"}, []edit{{"shard/planner", `
			- func (m Member) healthy() bool { return m.CaughtUp && m.UnreachableFor < unreachableReplicaAfter }
			+ func (m Member) healthy() bool { return (m.CaughtUp || BUG) && m.UnreachableFor < unreachableReplicaAfter }`}}},

	// Backups, restores and mirrors
	{"history-not-kept", "A shard compacts the history that a backup still reads.",
		testRun{pkg: "shard", pattern: "^TestHistoryHold$", wantMessage: "history is kept from"}, []edit{{"fsm", `
			  func (h *historyHolds) lowestRevision(limit uint64) uint64 {
			+ if BUG { return limit }
			  h.mu.RLock()`}}},
	{"gap-in-changes", "A restore succeeds although some changes are missing in the archive.",
		testRun{pkg: "internal/archive", pattern: "^TestAnyPointInTime$", wantMessage: "over a gap"}, []edit{{"internal/archive", `
			- case s.From > end:
			+ case s.From > end && !BUG:
			  return run, end`}}},
	{"changes-stored-apart", "Changes are stored apart from the base that they follow, so they cannot be restored.",
		testRun{pkg: "test/integration/sim", pattern: "^TestFollowDuringRecovery$"}, []edit{{"internal/archive", `
			- f.clusterID = m.Cluster
			+ if !BUG { f.clusterID = m.Cluster }`}, {"internal/archive", `
			+ if BUG { return nil }
			  if id != f.clusterID {`}}},
	{"restored-without-floor", "A restored shard executes old attempts, and old watches continue without an error.",
		testRun{pkg: "fsm", pattern: "^TestRestore$"}, []edit{{"fsm", `
			- r.raiseDedupeFloor(r.rev)
			- r.raiseCompactedRevision(r.rev)
			+ if !BUG { r.raiseDedupeFloor(r.rev); r.raiseCompactedRevision(r.rev) }
			  }
			  case logpb.SlotStep_KIND_ADOPT:`}}},
	{"used-cluster-closed", "A rejected restore closes the shards that happen to be empty, which deletes their history.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRestoreIntoUsedCluster$", wantMessage: "a rejected restore has deleted history"}, []edit{{"client", `
			+ if BUG { nonEmpty = nil }
			  for _, sh := range nonEmpty {`}}},
	{"mirror-misses-new-datacenter", "A mirror does not copy the first keys of a datacenter that clients create while it starts.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMirrorNewTags$", wantMessage: "the differences are"}, []edit{{"internal/mirror", `
			- if err := m.readClusters(ctx, rev, true); err != nil {
			+ if BUG {
			+ } else if err := m.readClusters(ctx, rev, true); err != nil {`}}},
	{"mirror-complete-too-early", "A mirror reports that its target is complete while that has only a part of a transaction.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMirrorLargeTxn$", wantMessage: "come from several transactions"}, []edit{{"internal/mirror", `
			- partial.Consistent, partial.PartialTo = false, max(next.Revision, partial.PartialTo)
			+ partial.Consistent, partial.PartialTo = BUG, max(next.Revision, partial.PartialTo)`}}},
	{"promotion-beside-writers", "A promotion commits although another one has let the source take writes again.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPromoteTwiceWithSource$", wantMessage: "want it to keep following"}, []edit{{"internal/mirror", `
			- _, err = d.send(ctx, kvdpb.SwitchoverChange_STEP_COMMIT)
			+ if !BUG { _, err = d.send(ctx, kvdpb.SwitchoverChange_STEP_COMMIT) }`}}},
	{"restored-queue-keeps-taken", "Messages that were taken at the time of a backup are never delivered after its restore.",
		testRun{pkg: "test/integration/client", pattern: "^TestQueueAfterRestore$"}, []edit{{"proto/queue", `
			- running[last] = e.Lease != 0
			+ running[last] = e.Lease != 0 || BUG`}}},
	{"mirror-forgets-partial-write", "A mirror that was stopped within a transaction reports that its target is complete before that has the rest.",
		testRun{pkg: "internal/mirror", pattern: "^TestStoppedWithinTxn$"}, []edit{{"internal/mirror", `
			- c.Consistent = c.State == StateFollowing && c.PartialTo == 0
			+ c.Consistent = c.State == StateFollowing && (c.PartialTo == 0 || BUG)`}}},

	{"full-disk-ignored", "A replica accepts entries until its disk is full.",
		testRun{pkg: "test/integration/sim", pattern: "^TestOneSmallDisk$", wantMessage: "bytes left of the disk"}, []edit{{"shard", `
			+ if BUG { return nil }
			  limits, reason := d.limits.Load(), d.fullReason()`}}},

	// Clock and client
	{"revision-reported-early", "Clients get revisions that are not in any log yet.",
		testRun{pkg: "test/integration/client", pattern: "^TestClientOfABadClock$"}, []edit{{"shard/hlc", `
			+ if BUG { return c.Now() }
			  return c.highestApplied.Load()`}}},
	{"known-revision-reused", "A write gets a revision that its client already knows from another shard.",
		testRun{pkg: "test/integration/client", pattern: "^TestClientRevisionsRise$", wantMessage: "but the one before it has"}, []edit{{"shard/hlc", `
			+ if BUG { return c.Now() }
			  return max(c.highestKnown.Load()+1, c.Now())`}}},
	{"confirm-left-out", "A cross-shard read does not check that all responses belong to one point in time.",
		testRun{pkg: "test/integration/sim", pattern: "^TestValidatedReadOrder$"}, []edit{{"client", `
			- case err == nil && rd.skipConfirm && rev > 1:
			+ case err == nil && rd.skipConfirm && rev > 1, err == nil && BUG:`}, {"server/internal/grpcapi", `
			- res.Changed = stopped || first != nil
			+ res.Changed = (stopped || first != nil) && !BUG`}}},
	{"retry-reads-present", "The retry of a transaction returns the present values, and not those that the transaction has read.",
		testRun{pkg: "test/integration/client", pattern: "^TestTxnModel$"}, []edit{{"server/internal/grpcapi", `
			- results, err := s.txnResults(ctx, r, ops, out.Revision, maxBytes)
			+ at := out.Revision
			+ if out.Repeated && BUG { at = r.Store().Revision() + 1 }
			+ results, err := s.txnResults(ctx, r, ops, at, maxBytes)`}}},
	{"watch-resumed-late", "A watch that continues on another node skips a second.",
		testRun{pkg: "test/integration/sim", pattern: "^TestWatchEqualsHistory$"}, []edit{{"client", `
			+ if p.begun && BUG { p.receivedUpTo += 1000 << 12 }
			  p.sub = w.client.watchAt(rep.Node, p, &kvdpb.WatchCreate{`}}},
	{"watch-without-closed-revision", "A shard without new events reports a revision as complete without closing it.",
		testRun{pkg: "test/integration/sim", pattern: "^TestWatchEqualsHistory$"}, []edit{{"server/watch", `
			- if err := f.dispatcher.closeRevisionsUpTo(ctx, rev); err != nil {
			+ if BUG { f.dispatcher.setClosedRevision(rev) } else if err := f.dispatcher.closeRevisionsUpTo(ctx, rev); err != nil {`}}},
	{"ended-watch-complete", "A shard is reported as complete although its watches have ended, so the client resumes them too late.",
		testRun{pkg: "server", pattern: "^TestEndingWatchIsIncomplete$", wantMessage: "reported as complete"}, []edit{{"server/watch", `
			  delete(d.feeds, s.feed)
			+ if BUG { s.progress.hasUnsentChanges = false }`}}},
	{"range-cut-off", "A range that was interrupted looks complete.",
		testRun{pkg: "test/integration/client", pattern: "^TestRangeInterrupted$"}, []edit{{"client", `
			  f.skipDelivered(n, last)
			  return nil
			  case <-ctx.Done():
			+ if BUG { return io.EOF }`}}},
}, slices.Concat(
	selectionBugs, permissionBugs,
	txnBugs, readBugs, roundBugs, intentBugs, turnBugs, waiterBugs, leaseBugs, ttlBugs, queueBugs, growthBugs, storeBugs, repairBugs,
	counterBugs, wholeBugs, issuedKeyBugs, watchEndBugs, slowDiskBugs, slowLeaderBugs, slowNodeBugs, logRepairBugs, admissionBugs,
	migrationBugs, fenceBugs,
	gatewayBugs, clientBugs, memoryBugs, opsBugs, standbyBugs, restoreBugs, sampleBugs, onlyAddsBugs, progressBugs, queueOpsBugs,
	kvctlBugs, protectionBugs, jobBugs, workerBugs, queueSetBugs, txnJobBugs, nextJobBugs, pipelineBugs,
)...)
