package main

// finalityBugs are bugs that falsify a result after it was reported: a free name, a granted lock, or a rejection.
var finalityBugs = []bug{
	{"purge-frees-names-last", "An interrupted purge leaves the names of deleted jobs in use.",
		jobTest("TestInterruptedPurge", "records for"), []edit{{"client/concurrency", `
			+ if BUG { return keys }
			  return append(keys, q.prefix.RecordsOf(m)...)`}}},
	{"purge-frees-name-of-moved-job", "A purge frees the name of a job that has moved, and so survives.",
		jobTest("TestPurgeOfMovingJobs", "records for"), []edit{{"client/concurrency", `
			- txn.If = append(txn.If, client.IfExists(m.Key))
			+ if !BUG { txn.If = append(txn.If, client.IfExists(m.Key)) }`}}},
	{"push-trusts-stray-name", "A push does nothing under a name whose job is gone.",
		jobTest("TestNamesWithoutJobs", "want true"), []edit{{"client/concurrency", `
			- return e.Key == "", err
			+ return e.Key == "" && !BUG, err`}}},
	{"withdrawal-outlives-decision", "A run that has missed the expired decision releases the lock that its retry has reported.",
		jobTest("TestWithdrawalAfterDecisionOnBusyShard", "granted again"), []edit{{"server/gateway/web", `
			- return c.forbidWithdrawal(ctx)
			+ if BUG { return nil }; return c.forbidWithdrawal(ctx)`}}},
	{"rejection-leaves-attempt-alive", "An order is written after its retry was rejected for good.",
		jobTest("TestRejectedRetryWritesNothing", "the stock is"), []edit{{"server/gateway/web", `
			- return c.idempotent.MakeFinal(ctx, err)
			+ if BUG { return err }; return c.idempotent.MakeFinal(ctx, err)`}}},
	{"rejected-cancel-runs-again", "A late duplicate cancels a message after the cancel was rejected.",
		jobTest("TestRejectedCancelStaysRejected", "want status 409"), []edit{{"server/gateway/web", `
			- if !c.idempotent.FoundOtherRuns() {
			+ if !c.idempotent.FoundOtherRuns() || BUG {`}}},
}
