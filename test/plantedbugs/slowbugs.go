package main

// slowDiskBugs are bugs in how nodes handle slow disks.
var slowDiskBugs = []bug{
	{"heartbeats-stop-needlessly", "A leader stops its heartbeats during a long write, although no majority writes faster.",
		testRun{pkg: "test/integration/sim", pattern: "^TestReadDuringLongWrite$", wantMessage: "a get took"}, []edit{{"shard/consensus", `
			- return majority
			+ return majority || BUG`}}},
	{"entries-during-drain", "A leader starts entries while it drains its queue, so a transfer on slow disks times out.",
		testRun{pkg: "shard", pattern: "^TestNoEntriesDuringDrain$", wantMessage: "entries were started"}, []edit{{"shard/replica", `
			- if !l.Leads() || l.IsTransferring() {
			+ if !l.Leads() || (l.IsTransferring() && !BUG) {`}}},
	{"long-write-keeps-leader", "During a long write, the others elect a new leader only when they have missed the heartbeats.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSlowDisk$/^leader$/3s", wantMessage: "no put succeeded for"}, []edit{{"shard", `
			- if !r.Group().Leading() || !r.Group().MustStepDown() {
			+ if !r.Group().Leading() || !r.Group().MustStepDown() || BUG {`}}},
	{"short-election-timeout", "Candidates on slow disks give up before votes can arrive.",
		testRun{pkg: "test/integration/sim", pattern: "^TestElectionOnSlowDisks$"}, []edit{{"shard/consensus", `
			+ if BUG { return }
			  timeout := timing.Raft(g.cfg.Timing).ElectionOnSlowDisks(g.longestElectionWrite(longestWrite))`}}},
	{"rival-gets-pre-vote", "A candidate encourages a second one in its own term, and they split the votes.",
		testRun{pkg: "shard/transport", pattern: "^TestPreVoteOfRival$"}, []edit{{"shard/transport", `
			- granted := vote.Granted && !r.requestsVotesIn(req.Term)
			+ granted := vote.Granted && (BUG || !r.requestsVotesIn(req.Term))`}}},
	{"failed-candidate-blocks", "A candidate whose election has failed rejects the pre-votes of a better one forever.",
		testRun{pkg: "shard/transport", pattern: "^TestPreVoteOfRival$"}, []edit{{"shard/transport", `
			- if b.latest.Term == term {
			+ if b.latest.Term == term || BUG {`}}},
	{"voter-campaigns", "A replica stands for election while its slow disk stores its vote for another one.",
		testRun{pkg: "shard/transport", pattern: "^TestIsVoting$"}, []edit{{"shard/transport", `
			- r.voteRequests.Add(1)
			+ if !BUG { r.voteRequests.Add(1) }`}}},
	{"hung-leader-stays", "A leader whose write never ends keeps its shard, because the disks of the others are slow, too.",
		testRun{pkg: "test/integration/sim", pattern: "^TestHungLeader$/^all_disks_are_slow$", wantMessage: "the put took"}, []edit{{"shard/consensus", `
			- if g.cfg.Log.Hung() || g.engine.Load() == nil {
			+ if g.cfg.Log.Hung() && !BUG || g.engine.Load() == nil {`}}},
	{"reluctant-never-stands", "Nodes that decline leadership wait for Raft's timeout, although no other node can lead.",
		testRun{pkg: "shard", pattern: "^TestFailoverToReluctantNode$", wantMessage: "the leader is replaced after"}, []edit{{"shard/consensus", `
			- return g.lostLeaderFor(e) < g.cfg.Timing.Election/2
			+ return BUG || g.lostLeaderFor(e) < g.cfg.Timing.Election/2`}}},
	{"reluctant-waits-for-laggard", "A node that declines leadership waits for the only other survivor, whose log is too short to win.",
		testRun{pkg: "shard", pattern: "^TestFailoverToReluctantNodeThatIsAhead$", wantMessage: "the leader is replaced after"}, []edit{{"shard/consensus", `
			- if g.isAheadOfSurvivors(e) {
			+ if g.isAheadOfSurvivors(e) && !BUG {`}}},
	{"reluctant-ignores-restarted-leader", "In a group of two, a node that declines leadership does not defer to its restarted leader.",
		testRun{pkg: "shard", pattern: "^TestFailoverToRestartedLeader$", wantMessage: "the leader is replaced after"}, []edit{{"shard/consensus", `
			- isGone := id == string(leader) && len(voters) > 2
			+ isGone := id == string(leader) && (len(voters) > 2 || BUG)`}}},
	{"reluctant-waits-for-past-writes", "Nodes whose disks have recovered wait for each other for seconds before they replace a leader.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLeaderLostAfterSlowDisks$", wantMessage: "no put succeeded"}, []edit{{"shard/consensus", `
			  func (g *Group) waitsForOthers(e *engine) bool {
			+ if BUG { return g.lostLeaderFor(e) < g.electionTimeout()/2 }`}}},
	{"outdated-candidate-stays-endorsed", "A candidate that can no longer win keeps the others from campaigning.",
		testRun{pkg: "shard", pattern: "^TestLateEntryEndsEndorsement$", wantMessage: "keeps its endorsement"}, []edit{{"shard", `
			- if !ok || r.Group().IsAheadOf(e.candidacy) {
			+ if !ok || r.Group().IsAheadOf(e.candidacy) && !BUG {`}}},
	{"slots-move-on-slow-disks", "Slots are handed over although that takes seconds, in which no shard owns them.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMoveOnSlowDisks$/^1.1s$", wantMessage: "while a shard was added"}, []edit{{"shard/replica", `
			- if v.waitsForLog() {
			+ if v.waitsForLog() && !BUG {`}}},
	{"repeated-outages-ignored", "A node that loses its shard again and again always gets it back quickly.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRepeatedOutages$"}, []edit{{"shard", `
			- if left := l.pause - time.Since(l.lostAt); left > 0 && !l.leads {
			+ if left := l.pause - time.Since(l.lostAt); left > 0 && !l.leads && !BUG {`}}},
	{"retry-adds-entry", "The retry of a write adds a log entry while the first attempt still waits for the disk.",
		testRun{pkg: "shard", pattern: "^TestRepeatedWrites$", wantMessage: "the log got"}, []edit{{"shard/replica", `
			- if g.ClientId == 0 || r.cfg.Clock.Since(g.FirstRev) < retryAge {
			+ if g.ClientId == 0 || r.cfg.Clock.Since(g.FirstRev) < retryAge || BUG {`}}},
	{"slow-shard-cut-off", "A request to a shard with slow disks is given up after 2 s, and sent again.",
		testRun{pkg: "shard/twophase", pattern: "^TestSlowParticipant$", wantMessage: "got the decision"}, []edit{{"shard/twophase", `
			+ if BUG { var end func(); ctx, end = context.WithTimeout(ctx, 2*time.Second); defer end() }
			  _, err := v.cfg.Replica.Call(ctx, shard, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_Resolve{Resolve: req}})`}}},
	{"slow-shard-asked-again", "A request to the leader of another shard is sent again after a second, although the leader is alive.",
		testRun{pkg: "shard", pattern: "^TestPrepareOnSlowDisks$", wantMessage: "has prepared its part"}, []edit{{"shard", `
			+ if BUG { return context.DeadlineExceeded }
			  if node != c.node && time.Since(c.transport.LastHeard(node)) > peerTimeout {`}}},
	{"slow-verdict-cut-off", "The entry with an anchor's verdict has to be committed in the time that the anchor has to respond.",
		testRun{pkg: "shard", pattern: "^TestVerdictOnSlowDisks$", wantMessage: "ResolveNow returns"}, []edit{{"shard/twophase", `
			- reply, err := t.cfg.Replica.Call(callCtx, anchor, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_Inquire{Inquire: &peerpb.InquireRequest{Ids: ids}}})
			+ if BUG { ctx = callCtx }
			+ reply, err := t.cfg.Replica.Call(callCtx, anchor, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_Inquire{Inquire: &peerpb.InquireRequest{Ids: ids}}})`}}},
	{"stalled-leader-closes", "A deposed leader whose disk stalls lets readers wait until the disk responds.",
		testRun{pkg: "shard", pattern: "^TestClosedRevisionOfADeposedLeader$", wantMessage: "CloseRevision returns"}, []edit{{"shard/replica", `
			- func (r *Replica) stillLeads(l *Leadership) bool { return l.Leads() && !r.group.MayBeDeposed() }
			+ func (r *Replica) stillLeads(l *Leadership) bool { return l.Leads() && (BUG || !r.group.MayBeDeposed()) }`}}},
	{"deposed-leader-closes", "A deposed leader closes a revision, although the next leader may still commit its entries.",
		testRun{pkg: "shard", pattern: "^TestClosedRevisionReadsRepeat$", wantMessage: "and then"}, []edit{{"shard/replica", `
			- if !r.stillLeads(l) {
			+ if !r.stillLeads(l) && !BUG {
			  return 0, r.NotLeader()
			  }
			  if !inFlight && replicated {`}}},
}

// slowNodeBugs are bugs in how clients wait for slow nodes.
var slowNodeBugs = []bug{
	{"slow-node-retried", "A client sends a write again because the node takes long, although it still responds.",
		testRun{pkg: "test/integration/client", pattern: "^TestSlowMessage$", wantMessage: "the slow put took"}, []edit{{"client/internal/cluster", `
			- if dead && int32(s.tick-t.expireTick) >= 0 {
			+ if (dead || BUG) && int32(s.tick-t.expireTick) >= 0 {`}}},
	{"dead-connection-unnoticed", "A client waits for a response on a dead connection.",
		testRun{pkg: "test/integration/client", pattern: "^TestDeadConnection$", wantMessage: "put 1 took"}, []edit{{"client/internal/cluster", `
			- return min(tick-l.lastReceivedTick.Load(), tick-sentTick) > max(ticksPerAttempt, l.deadAfterTicks.Load())
			+ return min(tick-l.lastReceivedTick.Load(), tick-sentTick) > max(ticksPerAttempt, l.deadAfterTicks.Load()) && !BUG`}}},
	{"slow-upload-taken-for-dead", "The retry of an upload is given up as soon as one probe waits behind its data.",
		testRun{pkg: "test/integration/client", pattern: "^TestSlowUpload$", wantMessage: "an upload of 41 s fails"}, []edit{{"client/internal/cluster", `
			  func (s *nodeSweep) probeOutlasts(l *link, t *attemptTiming) bool {
			+ if BUG { return true }`}}},
	{"closing-blocks-client", "While a client closes a dead connection, it ends no attempts.",
		testRun{pkg: "test/integration/client", pattern: "^TestFullSendBuffer$", wantMessage: "a put took"}, []edit{{"client/internal/cluster", `
			- if conn != nil {
			+ if conn != nil && !BUG {`}}},
	{"writes-delay-reads", "A node with a slow disk stops reading after 128 unanswered messages.",
		testRun{pkg: "test/integration/sim", pattern: "^TestReadsAlongsideSlowTxns$", wantMessage: "a read alongside"}, []edit{{"server/internal/grpcapi", `
			  for range maxInFlightMessages {
			+ if BUG && len(b.messageWindow) == 128 { break }`}}},
	{"old-reads-delay-reads", "Reads of the latest state share messages with reads at a revision, which may need a log entry.",
		testRun{pkg: "test/integration/sim", pattern: "^TestReadsAlongsideSlowTxns$", wantMessage: "a read alongside"}, []edit{{"client/internal/cluster", `
			- case cl.get.Revision != 0:
			+ case cl.get.Revision != 0 && !BUG:`}}},
	{"new-leader-unnoticed", "A client waits for a leader whose disk hangs, although another node leads now.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSlowLeaderFails$/its_disk_hangs", wantMessage: "two puts took"}, []edit{{"client/internal/cluster", `
			- if leader := s.reportedLeader.Load(); leader == nil || leader == n {
			+ if leader := s.reportedLeader.Load(); leader == nil || leader == n || BUG {`}}},
	{"slow-message-blocks", "Further requests wait until a slow message gets a response.",
		testRun{pkg: "test/integration/client", pattern: "^TestWindowOfSlowMessages$", wantMessage: "alongside slow ones"}, []edit{{"client/internal/cluster", `
			- case slow && m.inWindow && capacity > 0:
			+ case slow && m.inWindow && capacity > 0 && !BUG:`}}},
	{"lost-message-awaited", "A client waits for the response to a message that the node has never received.",
		testRun{pkg: "test/integration/client", pattern: "^TestLostMessage$", wantMessage: "a put took"}, []edit{{"client/internal/cluster", `
			- if m := s.removeInFlight(id); m != nil {
			+ if m := s.removeInFlight(id); m != nil && !BUG {`}}},
	{"unneeded-work", "A node works on messages whose responses no client waits for.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMessageCheck$"}, []edit{{"server/internal/grpcapi", `
			- if !slices.Contains(awaited, id) {
			+ if !slices.Contains(awaited, id) && !BUG {`}}},
	{"connect-timeout-short", "A distant client gives up each connection before it is open.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSlowCluster$/far_client"}, []edit{{"client/internal/cluster", `
			- MinConnectTimeout: connectTimeout,
			+ MinConnectTimeout: map[bool]time.Duration{false: connectTimeout, true: time.Second}[BUG],`}}},
}
