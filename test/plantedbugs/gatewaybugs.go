package main

import "slices"

// gatewayBugs are bugs in the APIs of other systems.
var gatewayBugs = append([]bug{
	{"etcd-watch-resumed-late", "An etcd watch that starts at a revision skips up to a second.",
		testRun{pkg: "test/integration/etcdapi", pattern: "^TestWatch$", wantMessage: "no message"}, []edit{{"server/gateway/etcd", `
			- w.completeUpTo = start - 1
			+ if w.completeUpTo = start - 1; BUG { w.completeUpTo = min(start+1000<<12, present) }`}}},
	{"etcd-compare-ignored", "A nested etcd transaction is executed although its compares no longer hold.",
		narrowSwarm("etcd", "the key had revision"), []edit{{"server/gateway/etcd", `
			  var err error
			+ if BUG { t.snapshotReader = c.Internal().ReadOnlyTx(tx.Context(), revs.revision) }
			  resp, err = t.evaluate(req)`}}},
	{"etcd-watches-out-of-order", "The responses to an etcd client's new watches overtake each other.",
		testRun{pkg: "test/integration/etcdapi", pattern: "^TestPipelinedWatchRequests$", wantMessage: "out of order"}, []edit{{"server/gateway/etcd", `
			- <-turn
			+ if !BUG { <-turn }`}}},
	{"large-delete-not-deduplicated", "A large etcd range delete is executed again after a failover.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLargeDeleteDuringFailover$", wantMessage: "want all of"}, []edit{{"server/internal/grpcapi", `
			+ if BUG { g = new(logpb.Group) }
			  t.command.MaxKeys = new(uint32(d.limit.Keys))`}}},
	{"large-delete-events-omitted", "A watch is sent the part of a large revision that was read without a reservation.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLargeDeleteEvents$", wantMessage: "events, want"}, []edit{{"server/watch", `
			- if meter.omittedChanges == 0 && s.pageMemory.TryResize(size) {
			+ if (meter.omittedChanges == 0 || BUG) && s.pageMemory.TryResize(size) {`}}},
	{"consul-index-ignored", "A Consul write with an index is executed although the key has changed since.",
		testRun{pkg: "test/integration/consulapi", pattern: "^TestCheckAndSet$"}, []edit{{"server/gateway/consul", `
			- if !matchesIndex(op.Index, k.entry != nil, old.ModifyIndex) {
			+ if !matchesIndex(op.Index, k.entry != nil, old.ModifyIndex) && !BUG {`}}},
	{"consul-lock-held-twice", "A Consul session gets a lock that another one holds.",
		testRun{pkg: "test/integration/consulapi", pattern: "^TestLock$"}, []edit{{"server/gateway/consul", `
			- if old.Session != "" || (k.delayedSession != "" && k.delayedSession != op.Session) {
			+ if (old.Session != "" || k.delayedSession != "" && k.delayedSession != op.Session) && !BUG {`}}},
	{"consul-service-of-others", "A Consul API request from one host changes a service of another one.",
		testRun{pkg: "test/integration/consulapi", pattern: "^TestOtherHost$"}, []edit{{"server/gateway/consul", `
			  value, ok = s.byNode[nodeName][id]
			+ if BUG && !ok { for _, others := range s.byNode { value, ok = others[id] } }`}}},
	{"consul-registration-dropped", "A service is not registered, because a node has not heard that it was deregistered.",
		testRun{pkg: "test/integration/consulapi", pattern: "^TestRegisterAfterDeregistration$"}, []edit{{"server/gateway/consul", `
			+ if BUG { res.Revision = 0 }
			  return c.directoryFor(c.ctx, c.login, res.Revision)`}}},
	{"consul-registration-undone", "A heartbeat replaces a newer registration of its check by the one that the node knows.",
		testRun{pkg: "test/integration/consulapi", pattern: "^TestStatusAfterChange$"}, []edit{{"server/gateway/consul", `
			+ if BUG { t.If[0] = client.IfExists(key) }
			  switch {
			  case attachesLease:`}}},
	{"consul-status-undone", "A registration replaces a newer status of its check by the one that the node knows.",
		testRun{pkg: "test/integration/consulapi", pattern: "^TestRegisterDuringStatusChanges$"}, []edit{{"server/gateway/consul", `
			+ if BUG { r.conditions = nil }
			  res, err := r.client.Txn(r.ctx, client.Txn{If: r.conditions, Then: r.pendingOps})`}}},
	{"consul-lock-delay-deleted", "When a tree of Consul's keys is deleted, its lock delays end.",
		testRun{pkg: "test/integration/consulapi", pattern: "^TestDeleteKeepsLockDelay$"}, []edit{{"server/gateway/consul", `
			- case isDelay && holder != key+lockHolderSuffix:
			+ case isDelay && holder != key+lockHolderSuffix && !BUG:`}}},
	{"zookeeper-old-tree-used", "A node executes writes of ZooKeeper's clients on a tree that lacks the writes of other nodes.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestSequenceNumbers$"}, []edit{{"server/gateway/zookeeper", `
			+ if BUG { continue }
			  t.If = append(t.If, client.IfModRevision(prefix+key, client.Equal, revision))`}}},
	{"zookeeper-counter-set-back", "A copy of a ZooKeeper tree lowers a sequence counter, so that its numbers are used twice.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestSetCounters$"}, []edit{{"server/gateway/zookeeper", `
			- if sequence > uint32(n.childrenCreated) {
			+ if sequence > uint32(n.childrenCreated) || BUG {`}}},
	{"zookeeper-session-not-held", "A ZooKeeper session expires while the node to which it has failed over loads the tree.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestSessionSurvivesLoad$"}, []edit{{"server/gateway/zookeeper", `
			- if renewed != nil && s.loadedTree() == nil {
			+ if renewed != nil && s.loadedTree() == nil && !BUG {`}}},
	{"zookeeper-close-returns-early", "Ephemeral znodes of a ZooKeeper session still exist when close has returned.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestCloseDeletesEphemerals$"}, []edit{{"server/gateway/zookeeper", `
			- if k.op == opCloseSession && k.write.code == 0 && c.awaitEphemeralsDeleted() != nil {
			+ if k.op == opCloseSession && k.write.code == 0 && !BUG && c.awaitEphemeralsDeleted() != nil {`}}},
	{"zookeeper-events-reordered", "ZooKeeper clients receive the events of pipelined writes in another order.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestPipelineEqualsSequence$"}, []edit{{"server/gateway/zookeeper", `
			- case len(order) > 0:
			+ case len(order) > 0 && !BUG:`}}},
	{"zookeeper-event-overtakes-reply", "A ZooKeeper client receives an event before the reply to the read that set the watch.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestReadsShareCommits$"}, []edit{{"server/gateway/zookeeper", `
			- dst = &c.held[len(c.held)-1].frames
			+ if !BUG { dst = &c.held[len(c.held)-1].frames }`}}},
	{"zookeeper-read-overtakes-write", "A pipelined ZooKeeper read misses an earlier write of its session.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestPipelineEqualsSequence$"}, []edit{{"server/gateway/zookeeper", `
			- if w.isRead() && !writing[w.conn] {
			+ if w.isRead() && (BUG || !writing[w.conn]) {`}}},
	{"zookeeper-no-turns", "Nodes whose ZooKeeper clients write to one parent keep invalidating the batches of other nodes.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestNodesTakeTurns$"}, []edit{{"server/gateway/zookeeper", `
			- t.lastConflict = time.Now()
			+ if !BUG { t.lastConflict = time.Now() }`}}},
	{"zookeeper-forward-cycle", "Two ZooKeeper gateways that forward to each other deadlock.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestForwardingCycle$"}, []edit{{"server/gateway/zookeeper", `
			- t.isForwarding.Store(true)
			+ t.isForwarding.Store(!BUG)`}}},
	{"zookeeper-forward-retried", "A forwarded ZooKeeper write is executed again after its response was lost.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestForwardedResponseLost$"}, []edit{{"server/gateway/zookeeper", `
			- if err == nil && len(resp) == 0 {
			+ if (err == nil || BUG) && len(resp) == 0 {`}}},
	{"zookeeper-replies-unbounded", "Unread ZooKeeper replies exceed the memory budget.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestRepliesWaitForMemory$"}, []edit{{"server/gateway/zookeeper", `
			- if r.TryResize(bytes) {
			+ if BUG || r.TryResize(bytes) {`}}},
	{"consul-restored-lock-held", "A Consul lock is held for good after a restore, because it has no lease.",
		testRun{pkg: "test/integration/consulapi", pattern: "^TestRestoreWithLeased$", wantMessage: "wants the lock gets false"}, []edit{{"server/gateway/consul", `
			  case lockHolderSuffix:
			- if kv.Lease != 0 {
			+ if kv.Lease != 0 || BUG {`}}},
	{"etcd-restored-lease-exists", "An etcd client cannot grant a lease after a restore, because there is a record of an earlier one with this ID.",
		testRun{pkg: "test/integration/etcdapi", pattern: "^TestRestoredLease$", wantMessage: "lease already exists"}, []edit{{"server/gateway/etcd", `
			- res, err := c.Txn(ctx, client.Txn{If: []client.Compare{client.IfLease(chosen, client.Equal, 0)}, Then: []client.Op{
			+ isFree := client.IfLease(chosen, client.Equal, 0)
			+ if BUG { isFree = client.IfMissing(chosen) }
			+ res, err := c.Txn(ctx, client.Txn{If: []client.Compare{isFree}, Then: []client.Op{`}}},
	{"http-create-overwrites", "The HTTP API replaces a key despite If-None-Match: *.",
		testRun{pkg: "test/integration/web", pattern: "^TestConditionalWrites$", wantMessage: "want 412"}, []edit{{"server/gateway/web", `
			  case none == "*":
			- return 0, true, nil
			+ return 0, !BUG, nil`}}},
	{"http-increment-not-settled", "The HTTP API does not find out whether an increment was executed after its response was lost.",
		testRun{pkg: "test/integration/client", pattern: "^TestHTTPIncrementSettled$", wantMessage: "outcome_unknown"}, []edit{{"server/gateway/web", `
			  sum, err := c.client.IncrementWith(c.once(ctx), c.resourceName, delta, opts...)
			+ if BUG && err != nil { return err }`}}},
	{"http-lock-without-holder", "The HTTP API leaves a lock granted although its token has not reached the caller.",
		testRun{pkg: "test/integration/client", pattern: "^TestHTTPLockAfterLostResponse$", wantMessage: "the second call gets 409"}, []edit{{"server/gateway/web", `
			+ if BUG { return ticket, err }
			  return ticket, c.withdrawUnknown(err)`}}},
}, slices.Concat(apiBugs, lockBugs, stepBugs)...)
