package main

var (
	keyedReplayTest = testRun{pkg: "test/integration/sim", pattern: "^TestKeyedGrantIsNotReplayedOnceGone$"}
	consulSwapTest  = testRun{pkg: "server/gateway/consul", pattern: "^TestSwapChangesOnlyValueAndFlags$"}
)

// stepBugs make an operation skip a step that a guarantee needs, or take one that none does.
var stepBugs = []bug{
	{"http-retry-trusts-grant", "A retry with an idempotency key treats a recorded grant as a new one.",
		keyedReplayTest, []edit{{"server/gateway/web", `
			- isNewGrant := ticket.Granted && !c.idempotent.IsRetry()
			+ isNewGrant := ticket.Granted && (!c.idempotent.IsRetry() || BUG)`}}},
	{"http-waiter-trusts-decision", "A waiter reports a released lock, because an earlier run has seen the grant.",
		keyedReplayTest, []edit{{"server/gateway/web", `
			- err = cmp.Or(err, check.Wait())
			+ if held := check.Wait(); !BUG { err = cmp.Or(err, held) }`}}},
	{"http-new-grant-rechecked", "A lock request with an idempotency key takes two round trips more than the manual states.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLatencyTable$", wantMessage: "acquire a free lock: got"}, []edit{{"server/gateway/web", `
			- if isNewGrant && !needsRenewal {
			+ if isNewGrant && !needsRenewal && !BUG {`}}},
	{"http-late-grant-trusted", "A request with an idempotency key reports a lock whose grant was delayed, without renewing it.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLateKeyedGrantIsRenewed$", wantMessage: "expired early"}, []edit{{"server/gateway/web", `
			  ticket, err := c.requestTicket(c.once(writeCtx), req)
			+ if BUG { c.claimStart = time.Now() }`}}},
	{"http-late-claim-trusted", "A request whose claim was delayed reports the expired grant of a concurrent run.",
		testRun{pkg: "test/integration/sim", pattern: "^TestKeyedGrantExpiresInTransit$"}, []edit{{"server/gateway/web", `
			- ticket, err := c.requestTicket(c.once(writeCtx), req)
			+ if BUG { c.claimStart = time.Now() }; ticket, err := c.requestTicket(c.once(writeCtx), req)`}, {"client", `
			- func (r *IdempotentRequest) IsRetry() bool { return r.isRetry || r.sequence.Replayed }
			+ func (r *IdempotentRequest) IsRetry() bool { return r.isRetry || (r.sequence.Replayed && !BUG) }`}}},
	{"relay-left-mid-call", "A client that returns to the direct path interrupts the calls on its relay.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLeavingRelayInterruptsNoCall$", wantMessage: "was interrupted"},
		[]edit{{"client/internal/cluster", `
			  n.Go(func() { n.drainLink(current) })
			+ if BUG { n.dropLink(current) }`}}},
	{"watch-closes-shards-in-turn", "A cross-shard watch waits for one idle shard of a node, and then for the others.",
		testRun{pkg: "test/integration/sim", pattern: "^TestWatchLatencyWithManyShards$"}, []edit{{"server/watch", `
			- f.stream.dispatchers.closedRevisions.requestClose(todo.request.revision)
			+ if !BUG { f.stream.dispatchers.closedRevisions.requestClose(todo.request.revision) }`}}},
	{"etcd-expired-waiter-wins", "An etcd lock request succeeds although its lease expired during the wait.",
		testRun{pkg: "test/integration/etcdapi", pattern: "^TestCanceledLock$"}, []edit{{"server/gateway/etcd", `
			- return place.exists, place.revision, nil
			+ return place.exists || BUG, place.revision, nil`}}},
	{"consul-swap-ignores-metadata", "A Consul compare-and-swap resets the lock index of its key, or keeps the old flags.",
		consulSwapTest, []edit{{"server/gateway/consul", `
			+ if BUG { conditions = conditions[:2] }
			  committed, snap, err := c.commitOrRead(c.spanOf(op), conditions, PutOps(key, op.Value, op.Flags))`}}},
	{"consul-delay-granted-first", "A stall between the two grants of a Consul session shortens its lock delay.",
		testRun{pkg: "server/gateway/consul", pattern: "^TestLockDelayAfterSlowGrant$", wantMessage: "lock delay"}, []edit{{"server/gateway/consul", `
			  renewal.Go(func() error {
			+ if BUG { return nil }`}}},
}
