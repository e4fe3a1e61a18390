package main

// txnBugs break the atomicity or serializability of transactions, or misreport their outcome.
var txnBugs = []bug{
	{"floor-update-aborts", "A participant records a floor by aborting the attempt below it, which may be committed.",
		testRun{pkg: "test/integration/sim", pattern: "^TestInquiryOvertakesResolve$", wantMessage: "acknowledged key"}, []edit{{"shard/twophase", `
			+ if BUG { return &logpb.Resolve{Id: fsm.TxnID{AnchorShard: anchor, Term: term, Seq: floor - 1}.PB(), Floor: floor} }
			  return &logpb.Resolve{Id: fsm.TxnID{AnchorShard: anchor, Term: term}.PB(), Floor: floor}`}}},
	{"floor-aborts-handover", "A floor update aborts the committed handover of slot 0.",
		testRun{pkg: "shard/twophase", pattern: "^TestFloorUpdateKeepsHandover$", wantMessage: "exactly one owner"}, []edit{{"shard/twophase", `
			  resolves = append(resolves, floorUpdate(anchor, resp.Term, resp.Floor))
			+ if BUG { resolves[len(resolves)-1].Id.Seq = resp.Floor - 1 }`}}},
	{"overtaken-attempt-commits", "An attempt commits its parts with the outcome of another attempt.",
		testRun{pkg: "shard/twophase", pattern: "^TestOvertakenAttemptAborts$", wantMessage: "second commit"}, []edit{{"shard/twophase", `
			- if !isCommit(out) {
			+ if !isCommit(out) && !(BUG && out != nil && tookEffect(out.Code)) {`}}},
	{"one-shard-not-validated", "A read-only Transact is not validated if all its keys are on one shard.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTransactSeesUnresolvedWrite$", wantMessage: "balance"}, []edit{{"client", `
			  sets, err := c.readSetsOf(tx.ctx, r, maps.Keys(tx.readKeys), ranges)
			+ if BUG && err == nil && len(sets[0].groups) == 1 && len(ranges)+len(tx.fences) == 0 && !tx.skipLeaderProof { return nil }`}}},
	{"read-below-commit", "A read of one shard chooses its revision while its keys have an intent.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSingleShardReadOrder$", wantMessage: "first write"}, []edit{{"server/internal/grpcapi", `
			+ if BUG { return rev, r.AwaitIntents(ctx, keys, rev) }
			  for waits := 0; !resolved; waits++ {`}}},
	{"range-slot-not-checked", "A shard executes a tagged range of a slot that it does not own.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTaggedRangeDuringHandover$", wantMessage: "range delete|got Succeeded"}, []edit{{"fsm", `
			  for _, s := range op.ReadSlots {
			+ if BUG { break }`}}},
	{"limit-after-commit", "A participant applies the key limit to a committed part.",
		testRun{pkg: "fsm", pattern: "^TestNoLimitAfterCommit$"}, []edit{{"fsm", `
			- if !in.pb.Prepare.PerBranch {
			+ if !in.pb.Prepare.PerBranch || BUG {`}}},
	{"rejected-branch-commits", "A coordinator commits a branch that a participant cannot execute.",
		testRun{pkg: "test/integration/sim", pattern: "^TestOnlyExecutedBranchCounts$"}, []edit{{"shard/twophase", `
			- op.Decide.Rejections = prepared.rejections.PB()
			+ if !BUG { op.Decide.Rejections = prepared.rejections.PB() }`}}},
	{"expired-record-rejects", "A retry whose record has expired is reported as never executed.",
		testRun{pkg: "test/integration/sim", pattern: "^TestFencedRetryAfterRecordExpired$"}, []edit{{"shard/twophase", `
			  if out, ok := t.cfg.Replica.MayHaveExecuted(attempt); ok && attempt.ClientId != 0 {
			+ if BUG && !out.Repeated { out.Code = code }`}}},
	{"lost-rejection-is-void", "The retry of a transaction that was rejected for its lease returns ErrVoid.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLostRejectionKeepsItsReason$"}, []edit{{"client", `
			- if errors.Is(err, ErrVoid) && t.hasTwoBranchesAndLease() {
			+ if errors.Is(err, ErrVoid) && t.hasTwoBranchesAndLease() && !BUG {`}}},
	{"rejected-txn-executes", "A duplicate of a transaction that was rejected for its lease executes the other branch.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRejectedTxnStaysRejected$", wantMessage: "duplicate"}, []edit{{"server/internal/grpcapi", `
			+ if BUG { return rejection, nil }
			  out, err := s.proposeCommand(ctx, r, attempt{}, &logpb.Command{Op: &logpb.Command_Settle{Settle: settle}})
			  if err == nil && out.Code == fsm.AttemptVoid {`}}},
}
