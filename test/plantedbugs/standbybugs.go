package main

// standbyBugs are bugs in backups, mirrors and promotions.
var standbyBugs = []bug{
	{"lagging-leases-stored-once", "A lagging follower stores TTLs only before the base that needs them.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRestoreTTLAfterLaggingFollower$", wantMessage: "want the key with its TTL"},
		[]edit{{"internal/archive", `
			+ if BUG { clear(f.listedAt) }
			  maps.DeleteFunc(f.listedAt, func(_, listedAt uint64) bool { return listedAt < revision })`}}},
	{"earlier-leases-ignored", "A restore ignores the TTLs that a lagging follower has stored before the base.",
		testRun{pkg: "internal/archive", pattern: "^TestLeasesBeforeBase$"}, []edit{{"internal/archive", `
			+ if BUG { earlier = nil }
			  leases, err := a.earlierLeases(ctx, m.Cluster, earlier, cutoff)`}}},
	{"lease-poll-blocks-writers", "A follower's poll for leases latches all keys of its source.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRemoteFollowersDelayNoWriter$", wantMessage: "the slowest put"},
		[]edit{{"internal/follow", `
			+ if BUG { page, err := c.RangePage(ctx, client.IncludeReserved(), client.KeysOnly(), client.Limit(1)); return page.Revision, err }
			  page, err := c.RangePage(ctx, client.IncludeReserved(), client.KeysOnly(), client.Limit(1), client.Snapshot())`}}},
	{"mirror-shortens-ttl", "A mirror shortens the TTL of a key.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMirrorStoresTTLs$", wantMessage: "later in the target"},
		[]edit{{"internal/mirror", `
			+ if BUG { return &client.Expiry{At: time.Now().Add(kv.Expiry.Left() / 2)} }
			  return &client.Expiry{TTL: kv.Expiry.TTL, At: time.Now().Add(kv.Expiry.Left() + ttlGrace), Owner: kv.Expiry.Owner}`}}},
	{"standby-forgets-full-ttl", "A promoted standby renews a key only for the time that was left when it was copied.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTTLAfterSwitchover$", wantMessage: "is renewed for"},
		[]edit{{"internal/mirror", `
			+ if BUG && kv.Expiry != nil { kv.Expiry.TTL = 0 }
			  return client.OpCopy(kv)`}}},
	{"standby-forgets-lease-ttl", "A promoted standby renews a lease only for the time that was left when it was copied.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTTLAfterSwitchover$", wantMessage: "is renewed for"},
		[]edit{{"internal/follow", `
			+ if BUG { l.TTL = 0 }
			  left := min(ttl, client.MaxLeaseTTL)`}}},
	{"mirror-misses-key-lease", "A mirror does not notice that a client renews the TTL of a key that it has copied.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMirrorTTLBecomesLease$", wantMessage: "want the key in both clusters"},
		[]edit{{"internal/mirror", `
			- if lease.KeyTTL && previous[id].ID == 0 {
			+ if lease.KeyTTL && previous[id].ID == 0 && !BUG {`}}},
	{"mirror-ignores-moved-deadlines", "After an outage of the source, keys expire earlier in the standby.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMirrorAfterSourceOutage$", wantMessage: "later in the target"},
		[]edit{{"internal/mirror", `
			- if !exists || !m.hasMetadata(&want, &have) {
			+ if !exists || (!m.hasMetadata(&want, &have) && !BUG) {`}}},
	{"promotion-shortens-leases", "After a promotion, a key with a lease of up to a minute expires early.",
		testRun{pkg: "test/integration/sim", pattern: "^TestFailoverKeepsDelays$", wantMessage: "has expired early"},
		[]edit{{"internal/mirror", `
			+ if BUG { return nil }
			  if _, err := h.target.KeepAlive(ctx, c.leaseID()); ignoreLeaseNotFound(err) != nil {`}}},
	{"switchover-not-recorded", "A promotion that gives up reopens the source although another one has succeeded.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPromotionGivesUpDuringAnother$", wantMessage: "two clusters accept writes"},
		[]edit{{"internal/mirror", `
			+ if BUG { _, _ = d.source.Admin().SetReadOnly(ctx, false) }
			  _, err := d.send(ctx, kvdpb.SwitchoverChange_STEP_ABORT)`}}},
	{"two-successors", "Two standbys take over from one source.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPromoteTwoStandbys$", wantMessage: "want one success"},
		[]edit{{"shard/access", `
			- isForOther := current != nil && current.Successor != change.Successor
			+ isForOther := current != nil && current.Successor != change.Successor && !BUG`}}},
	{"promotion-opens-twice", "Rerunning a promotion reopens a cluster from which another one has taken over.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPromoteAgainAfterSuccessor$", wantMessage: "two clusters accept writes"},
		[]edit{{"internal/mirror", `
			- opened.Opening = false
			+ opened.Opening = BUG`}}},
	{"standby-stays-writable", "A standby that was made writable stays so while its mirror runs.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStandbyClosesAgain$", wantMessage: "want it to be read-only"},
		[]edit{{"internal/mirror", `
			+ if BUG { return nil }
			  return errNotStandby`}}},
	{"standby-keeps-own-writes", "A standby that has accepted writes is reported as consistent.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStandbyClosedByHand$", wantMessage: "want ErrWouldReplace"},
		[]edit{{"internal/mirror", `
			- isExactCopy := sameHistory && cursor.State == StateFollowing && m.targetMode.Standby
			+ isExactCopy := sameHistory && cursor.State == StateFollowing && (BUG || m.targetMode.Standby)`}}},
	{"interrupted-mirror-keeps-own-writes", "A mirror that stops just after it has closed a writable standby never syncs it.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStandbyClosesAgainAfterInterruption$", wantMessage: "the target has"},
		[]edit{{"internal/mirror", `
			- if wasReopened {
			+ if wasReopened && !BUG {`}}},
	{"mirror-destroys-own-keys", "A mirror deletes the keys that clients have written to its target.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMirrorOnlyAdds$", wantMessage: "want ErrWouldReplace"},
		[]edit{{"internal/mirror", `
			- case diff.own > 0:
			+ case diff.own > 0 && !BUG:`}}},
	{"mirror-destroys-own-access", "A first mirror deletes the users and quotas of its target.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMirrorSparesOwnAccess$", wantMessage: "want ErrWouldReplace"},
		[]edit{{"internal/mirror", `
			- if me.Standby || isOnlySeeded(pair.target.State) {
			+ if me.Standby || isOnlySeeded(pair.target.State) || BUG {`}}},
	{"mirror-writes-to-reopened-standby", "A running mirror overwrites a key that a client has written to its reopened standby.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMirrorSparesReopenedStandby$", wantMessage: "want ErrWouldReplace"},
		[]edit{{"server/internal/authz", `
			- if err == nil && !rules.Standby() {
			+ if err == nil && !rules.Standby() && !BUG {`}}},
	{"syncing-standby-serves-reads", "A standby serves a part of its source's keys during a sync.",
		testRun{pkg: "test/integration/sim", pattern: "^TestSyncDeniesReads$", wantMessage: "during a sync"},
		[]edit{{"server/internal/authz", `
			- if b.syncing && !b.maintainsStandby {
			+ if b.syncing && !b.maintainsStandby && !BUG {`}}},
	{"open-standby-takes-writes", "A standby without authentication accepts writes.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStandbyIsReadOnly$/^off$", wantMessage: "put in a read-only cluster"},
		[]edit{{"server/internal/authz", `
			+ if BUG { return unrestrictedCaller }
			  return a.Login(ctx).bannedCaller(rules)`}}},
	{"standby-admits-administrators", "A standby accepts the writes of applications that are administrators.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStandbyIsReadOnly$/^on$", wantMessage: "put in a read-only cluster"},
		[]edit{{"server/internal/authz", `
			- case rules.Standby():
			+ case rules.Standby() && !BUG:`}}},
	{"standby-revokes-leases", "A client deletes the keys of a standby by revoking their lease.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStandbyIsReadOnly$/^off$", wantMessage: "revocation in a read-only cluster"},
		[]edit{{"server/internal/authz", `
			- if err := c.ban.check(); err != nil && !c.ban.maintainsStandby {
			+ if err := c.ban.check(); err != nil && !c.ban.maintainsStandby && !BUG {`}}},
	{"standby-delivers-jobs", "A standby delivers the jobs of its source a second time.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStandbyIsReadOnly$/^off$", wantMessage: "pop in a read-only cluster"},
		[]edit{{"server/internal/authz", `
			- if err := c.ban.check(); err != nil && kind != ReadGrant {
			+ if err := c.ban.check(); err != nil && kind != ReadGrant && !BUG {`}}},
	{"standby-leaks-secrets", "A standby serves keys without credentials that were written after its source had enabled authentication.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStandbyKeepsSecrets$", wantMessage: "has read the secret"},
		[]edit{{"internal/mirror", `
			- if lacks, err := m.lacksAuthentication(ctx); !lacks {
			+ if lacks, err := m.lacksAuthentication(ctx); !lacks || BUG {`}}},
	{"promoted-cluster-closed", "A mirror makes its standby read-only after that has been promoted.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStandbyClosesDuringPromotion$", wantMessage: "promoted cluster is read-only"},
		[]edit{{"internal/mirror", `
			- if err != nil || !promotedMeanwhile {
			+ if err != nil || !promotedMeanwhile || BUG {`}}},
}
