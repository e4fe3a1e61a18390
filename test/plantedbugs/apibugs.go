package main

// apiBugs lose data or return wrong results in the gateways and in client/concurrency. Release 1.0.0 has them all.
var apiBugs = []bug{
	{"zookeeper-successor-expires", "A late expiry of a container or TTL znode deletes a new znode at its path.",
		testRun{pkg: "server/gateway/zookeeper", pattern: "^TestExpirySparesSuccessor$", wantMessage: "want new"}, []edit{{"server/gateway/zookeeper", `
			- case n == nil, w.expired != nil && w.expired.revision != n.revision:
			+ case n == nil, w.expired != nil && w.expired.revision != n.revision && !BUG:`}}},
	{"consul-old-critical-timer", "A service that registers again is removed by the timer of its earlier registration.",
		testRun{pkg: "server/gateway/consul", pattern: "^TestCriticalTimerRestarts$"}, []edit{{"server/gateway/consul", `
			- case state.criticalSince.IsZero(), state.resetRevision != chk.resetRevision:
			+ case state.criticalSince.IsZero(), state.resetRevision != chk.resetRevision && !BUG:`}}},
	{"consul-external-host-wiped", "An external host that registers again is deleted like a decommissioned node.",
		testRun{pkg: "server/gateway/consul", pattern: "^TestReregisteredNodeStays$"}, []edit{{"server/gateway/consul", `
			  n, isNode := nodes[name]
			+ if BUG { registered = d.hasNode(name) }`}, {"server/gateway/consul", `
			+ if BUG { _, err := s.deleteSpansAs(ctx, kvc, d.nodeSpans(name)...); return err }
			  for spans := range slices.Chunk(d.nodeSpans(name), client.MaxTxnRanges/2) {`}}},
	{"consul-one-link-critical", "A node is critical although only the meta leader cannot reach it.",
		testRun{pkg: "server/gateway/consul", pattern: "^TestNodeHealthFollowsPeers$", wantMessage: "one link"}, []edit{{"server/gateway/consul", `
			+ case BUG:
			  case n.GetHeardByPeers(), n.Node == k.node.Name():`}}},
	{"consul-dead-node-passes", "A dead node passes after the meta leader restarts.",
		testRun{pkg: "server/gateway/consul", pattern: "^TestNodeHealthFollowsPeers$", wantMessage: "leader restarted"}, []edit{{"server/gateway/consul", `
			- case markedDown && n.HeardByPeers != nil:
			+ case markedDown && n.HeardByPeers != nil && !BUG:`}}},
	{"consul-created-twice", "Two creations of a service with cas both succeed.",
		testRun{pkg: "server/gateway/consul", pattern: "^TestCreateHasOneWinner$"}, []edit{{"server/gateway/consul", `
			- if s != nil || err != nil || name == "" {
			+ if s != nil || err != nil || name == "" || BUG {`}}},
	{"consul-deposed-probes", "A deposed leader stores the timeouts of its probes.",
		testRun{pkg: "server/gateway/consul", pattern: "^TestDeposedLeaderDropsProbes$"}, []edit{{"server/gateway/consul", `
			- k.ctx = ctx
			+ if !BUG { k.ctx = ctx }`}, {"server/gateway/consul", `
			  func (k *checkRunner) tick(now time.Time) {
			+ if BUG && !k.isLeader() { return }`}}},
	{"consul-delay-starts-early", "An interrupted session destroy lets the lock delay run out while the lock is held.",
		testRun{pkg: "server/gateway/consul", pattern: "^TestLockDelayAfterInterruptedDestroy$", wantMessage: "lock delay"}, []edit{{"server/gateway/consul", `
			- if live == nil {
			+ if live == nil || BUG {`}, {"server/gateway/consul", `
			  ctx, cancel := context.WithTimeout(context.WithoutCancel(c.ctx), callTimeout)
			+ if BUG { ctx = c.ctx }`}}},
	{"etcd-executed-no-leader", "An executed etcd write returns the error of a later read.",
		testRun{pkg: "test/integration/sim", pattern: "^TestEtcdExecutedWriteIsNotRejected$", wantMessage: "was rejected"}, []edit{{"server/gateway/etcd", `
			  func errorAfterWrite(err error) error {
			+ if BUG { return toEtcdError(err) }`}}},
	{"etcd-created-header-late", "The Created header of an etcd watch is later than its first events.",
		testRun{pkg: "server/gateway/etcd", pattern: "^TestCreatedHeaderPrecedesEvents$"}, []edit{{"server/gateway/etcd", `
			  s.maxSentRevision = max(s.maxSentRevision, present)
			+ if BUG { present = s.maxSentRevision }`}}},
	// The release panics at this point. A panic does not count as a catch, so this bug returns an error.
	{"queue-backlog-fails", "A priority queue cannot deliver once higher priorities fill the response.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPriorityQueueBacklog$"}, []edit{{"shard/queues", `
			+ if BUG && waiting.Full { return 0, 0, context.Canceled }
			  if waiting.Full && len(waiting.Found) < limit {`}}},
	{"barrier-opens-for-one", "A canceled Enter misses a participant that has entered and left.",
		testRun{pkg: "test/integration/sim", pattern: "^TestCanceledEnterAfterOpening$"}, []edit{{"client/concurrency", `
			+ if BUG {
			+ unchanged := client.IfNoneNewer(count.revision, client.Prefix(b.prefix)).Exactly(uint64(count.keyCount))
			+ res, err := b.session.client.Txn(ctx, client.Txn{If: []client.Compare{unchanged}, Then: []client.Op{client.OpDelete(b.key)}})
			+ if err != nil || res.Succeeded { return false, err }
			+ }
			  res, err := b.session.client.Txn(ctx, client.Txn{Then: []client.Op{client.OpGet(b.key)}})`}}},
	{"compacted-ack-not-taken", "The retry of an ack reports that the message was not in flight, as if its history were compacted.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSettleRetryAfterCompaction$"}, []edit{{"client/concurrency", `
			+ case BUG:
			+ setState(s.pending, gone)
			  case s.attempts == 0:`}}},
}
