package main

// txnJobBugs break the shortcuts that keep the round trips of a transaction with jobs constant.
var txnJobBugs = []bug{
	{"guessed-ack-unchecked", "The commit does not check that a message which AckTx has not read is still taken.",
		jobTest("TestAckTxOfLostMessage", "for a lost message"), []edit{{"client", `
			- tx.assumptions = append(tx.assumptions, holds)
			+ if !BUG { tx.assumptions = append(tx.assumptions, holds) }`}}},
	{"error-after-wrong-guess", "Transact returns an error that the function would not have reached after a failed AckTx.",
		jobTest("TestAckTxOfLostMessage", "for a lost message"), []edit{{"client", `
			- tx.hasConflict = tx.hasConflict || isWrong
			+ tx.hasConflict = tx.hasConflict || isWrong && !BUG`}}},
	{"prefetched-key-unvalidated", "A transaction commits although a prefetched job has changed.",
		jobTest("TestPrefetchIsValidated", "the attempts found"), []edit{{"client", `
			- tx.readKeys[key] = known
			+ if !BUG { tx.readKeys[key] = known }`}}},
	{"push-reads-placeholder", "A node executes a push whose reads miss the final keys of its messages.",
		jobTest("TestPushThatReadsItself", "want a rejection"), []edit{{"server/internal/grpcapi", `
			- if err := checkPushedKeys(t.req); err != nil {
			+ if err := checkPushedKeys(t.req); err != nil && !BUG {`}}},
	{"push-at-old-revision", "A client places a message before those of its queue's new shard.",
		jobTest("TestPushOrderWithStaleMap", "push order: "), []edit{{"client", `
			- read.Then = append(read.Then, OpGet(prefix.Key(queue.Timers, "")))
			+ if len(read.Then) == 0 || !BUG { read.Then = append(read.Then, OpGet(prefix.Key(queue.Timers, ""))) }`}}},
}
