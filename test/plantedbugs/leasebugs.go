package main

// leaseBugs are bugs in leases, locks and queues.
var leaseBugs = []bug{
	{"attach-not-cancelled", "A key is attached to a lease that has ended meanwhile.",
		testRun{pkg: "test/integration/sim", pattern: "^TestAttachDuringRevoke$"}, []edit{{"shard/leases", `
			+ if BUG { break }
			  if err := l.pending.cancel(ctx, attemptKey{term, attachment{s.Lease, s.Slot}}); err != nil {`}}},
	{"key-lease-leaked", "Overwriting a key with a TTL leaves its lease behind.",
		testRun{pkg: "fsm", pattern: "^TestKeyLeaseRemoval$", wantMessage: "lease kept"}, []edit{{"fsm", `
			- if !lease.ForKey || lease.Ending || len(lease.Slots) > 1 {
			+ if !lease.ForKey || lease.Ending || len(lease.Slots) > 1 || BUG {`}}},
	{"expiring-kept-alive", "KeepAlive succeeds for a lease that is already ending.",
		testRun{pkg: "test/integration/sim", pattern: "^TestKeepAliveAtExpiry$"}, []edit{{"shard/leases", `
			- if l := t.leases[id]; l != nil && l.expiring {
			+ if l := t.leases[id]; l != nil && l.expiring && !BUG {`}}},
	{"pause-expires-leases", "While a leader is suspended, the time of its leases continues.",
		testRun{pkg: "shard/leases", pattern: "^TestLeaseClock$"}, []edit{{"shard/leases", `
			- if !c.free {
			+ if !c.free && !BUG {`}}},
	{"attached-keys-left", "Keys are not deleted when their lease ends.",
		narrowSwarm("leases", "violation: "), []edit{{"shard/leases", `
			+ if BUG { return nil, nil }
			  reply, err := c.replica.Call(ctx, shard, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_LeaseDrop{`}}},
	{"cleanup-pause-unlimited", "After an outage of a shard, its keys outlive their leases for as long again.",
		testRun{pkg: "shard/leases", pattern: "^TestRevokeAfterOutage$", wantMessage: "after the outage"}, []edit{{"shard/leases", `
			  wait := pauseForWriters(time.Since(began))
			+ if BUG { wait = time.Since(began) }`}}},
	{"expiry-pause-unlimited", "After a stall of a shard's log, no lease expires for as long again.",
		testRun{pkg: "shard/leases", pattern: "^TestExpiryAfterStall$", wantMessage: "after the stall"}, []edit{{"shard/leases", `
			  _ = notify.Pause(ctx, pauseForWriters(time.Since(began)))
			+ if BUG { _ = notify.Pause(ctx, time.Since(began)) }`}}},
	{"short-ttl-after-failover", "A new leader gives leases only a part of their TTL.",
		testRun{pkg: "test/integration/client", pattern: "^TestLeaseOverLeaders$"}, []edit{{"shard/leases", `
			  if !info.Ending {
			+ if BUG { info.TTLMs /= 4 }
			  t.add(info)`}}},
	{"renewal-keeps-checkpoint", "A renewal is acknowledged before the lease's checkpoint is cleared.",
		testRun{pkg: "shard/leases", pattern: "^TestRenewalClearsCheckpoint$"}, []edit{{"shard/leases", `
			+ if BUG { outdated = nil }
			  outdated, err := l.awaitCleared(ctx, outdated, len(outdated) < len(leases))`}}},
	{"checkpoint-in-flight-missed", "A renewal does not clear a checkpoint that is in flight.",
		testRun{pkg: "shard/leases", pattern: "^TestRenewalClearsCheckpoint$"}, []edit{{"shard/leases", `
			- if l.mayBeLogged {
			+ if l.mayBeLogged && (l.aging || !BUG) {`}}},
	{"renewed-in-earlier-term", "A renewal counts although only the timers of an earlier term have seen it.",
		testRun{pkg: "shard/leases", pattern: "^TestRenewalClearsCheckpoint$"}, []edit{{"shard/leases", `
			+ if BUG { renewedIn = term }
			  if term == renewedIn && l.timers.runningTerm() == term {`}}},
	{"checkpoint-of-earlier-term", "A checkpoint that a deposed leader proposed shortens a lease.",
		testRun{pkg: "shard/leases", pattern: "^TestOutdatedCheckpointHasNoEffect$"}, []edit{{"fsm", `
			+ if BUG { op.Term = r.term }
			  if op.Term != r.term {`}}},
	{"checkpoint-on-foreign-clock", "A lease that moves to another shard is aged by the difference of the shards' lease clocks.",
		testRun{pkg: "shard/leases", pattern: "^TestCheckpointMovesWithSlot$"}, []edit{{"fsm", `
			- r.fsm.leases.PauseCheckpoints(slots)
			+ if !BUG { r.fsm.leases.PauseCheckpoints(slots) }`}}},
	{"checkpoint-after-recovery", "A shard trusts its lease checkpoints although it has lost the entries that cleared them.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRecoveryDiscardsLeaseCheckpoints$"}, []edit{{"fsm", `
			- leases.ClearCheckpoints(slot.FullSet())
			+ if !BUG { leases.ClearCheckpoints(slot.FullSet()) }`}}},
	{"fence-ignored", "A write is executed although the lock in its fence is not held.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLocks$"}, []edit{{"fsm", `
			- case !held:
			+ case !held && !BUG:`}}},
	{"fenced-lock-released", "A lock can be released while a prepared transaction needs it.",
		testRun{pkg: "fsm", pattern: "^TestFence$"}, []edit{{"fsm", `
			- if r.fsm.intents.conflicts(conflict.Lock([]byte(name), true)) {
			+ if r.fsm.intents.conflicts(conflict.Lock([]byte(name), true)) && !BUG {
			  o.Code = Blocked`}}},
	{"lock-held-twice", "A lock is granted although another client holds it.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLocks$"}, []edit{{"lock", `
			- case q.holderCount == 0:
			+ case q.holderCount == 0, BUG:`}}},
	{"token-reset", "The tokens of a lock start at 1 again when no session has held it.",
		testRun{pkg: "test/integration/sim", pattern: "^TestLocks$"}, []edit{{"lock", `
			+ if BUG {
			+ revision = 1
			+ if n := len(q.tickets); n > 0 { revision = q.tickets[n-1].token + 1 }
			+ }
			  t := &ticket{token: revision, pb: &logpb.Ticket{Acquire: cloneAcquire(op)}}`}}},
	{"checkpoint-survives-lost-move", "A lease keeps its checkpoint although a recovered shard may have renewed it.",
		testRun{pkg: "shard", pattern: "^TestLeaseCheckpointAfterLostMove$", wantMessage: "has expired by its checkpoint"}, []edit{{"fsm", `
			- if in.pb.Revision < op.Generation {
			+ if in.pb.Revision < op.Generation && !BUG {`}}},
	{"grant-not-reported", "A client that waits for a lock is not notified when it gets the lock.",
		testRun{pkg: "lock", pattern: "^TestLocksModel$"}, []edit{{"lock", `
			  l.save(q, t)
			- l.wakes.add(&t.changed)
			+ if !BUG { l.wakes.add(&t.changed) }`}}},
	{"lease-loss-noticed-late", "A session relies on its leases longer than they live.",
		testRun{pkg: "test/integration/client", pattern: "^TestSessionLost$"}, []edit{{"client/concurrency", `
			+ if BUG { return sent.Add(4 * s.ttl) }
			  return sent.Add(s.ttl - s.ttl/marginFraction)`}}},
	{"renewal-misses-eviction", "The renewal of a lock succeeds after its holder was evicted.",
		narrowSwarm("evictions,no-faults", "was not told of its eviction"), []edit{{"server/internal/grpcapi", `
			- isEvicted = !held && !waits
			+ isEvicted = !held && !waits && !BUG`}}},
	{"eviction-keeps-lease", "A forced release leaves the lease that came with the lock, so its renewals succeed.",
		testRun{pkg: "test/integration/sim", pattern: "^TestEvictedRenewalFails$", wantMessage: "want status 404"}, []edit{{"fsm", `
			- if op.ForceEndsLeases && len(locks.NamesOfLease(lease)) == 0 {
			+ if op.ForceEndsLeases && len(locks.NamesOfLease(lease)) == 0 && !BUG {`}}},
}
