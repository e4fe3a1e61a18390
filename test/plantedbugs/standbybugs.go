package main

// standbyBugs are bugs in backups, mirrors and promotions.
var standbyBugs = []bug{
	{"lagging-leases-stored-once", "A lagging follower stores TTLs only before the base that needs them.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRestoreTTLAfterLaggingFollower$", wantMessage: "want the key with its TTL"},
		[]edit{{"client/archive", `
			+ if BUG { clear(f.listedAt) }
			  maps.DeleteFunc(f.listedAt, func(_, listedAt uint64) bool { return listedAt < revision })`}}},
	{"earlier-leases-ignored", "A restore ignores the TTLs that a lagging follower has stored before the base.",
		testRun{pkg: "client/archive", pattern: "^TestLeasesBeforeBase$"}, []edit{{"client/archive", `
			+ if BUG { earlier = nil }
			  leases, err := a.earlierLeases(ctx, m.Cluster, earlier, cutoff)`}}},
	{"lease-poll-blocks-writers", "A follower's poll for leases latches all keys of its source.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRemoteFollowersDelayNoWriter$", wantMessage: "the slowest put"},
		[]edit{{"client/follow", `
			+ if BUG { return CurrentRevision(ctx, c) }
			  page, err := c.RangePage(ctx, client.IncludeReserved(), client.KeysOnly(), client.Limit(1), client.Snapshot())`}}},
	{"mirror-shortens-ttl", "A mirror shortens the TTL of a key.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMirrorStoresTTLs$", wantMessage: "later in the target"},
		[]edit{{"client/mirror", `
			+ if BUG { return &client.Expiry{At: time.Now().Add(kv.Expiry.Left() / 2)} }
			  return &client.Expiry{TTL: kv.Expiry.TTL, At: time.Now().Add(kv.Expiry.Left() + ttlGrace), Owner: kv.Expiry.Owner}`}}},
	{"standby-forgets-full-ttl", "A promoted standby renews a key only for the time that was left when it was copied.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTTLAfterSwitchover$", wantMessage: "is renewed for"},
		[]edit{{"client/mirror", `
			+ if BUG && kv.Expiry != nil { kv.Expiry.TTL = 0 }
			  return client.OpCopy(kv)`}}},
	{"standby-forgets-lease-ttl", "A promoted standby renews a lease only for the time that was left when it was copied.",
		testRun{pkg: "test/integration/sim", pattern: "^TestTTLAfterSwitchover$", wantMessage: "is renewed for"},
		[]edit{{"client/follow", `
			+ if BUG { l.TTL = 0 }
			  left := min(ttl, client.MaxLeaseTTL)`}}},
	{"mirror-misses-key-lease", "A mirror does not notice that a client renews the TTL of a key that it has copied.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMirrorTTLBecomesLease$", wantMessage: "want the key in both clusters"},
		[]edit{{"client/mirror", `
			- if storesTTLs && lease.KeyTTL && previous[id].ID == 0 {
			+ if storesTTLs && lease.KeyTTL && previous[id].ID == 0 && !BUG {`}}},
	{"mirror-ignores-moved-deadlines", "After an outage of the source, keys expire earlier in the standby.",
		testRun{pkg: "test/integration/sim", pattern: "^TestMirrorAfterSourceOutage$", wantMessage: "later in the target"},
		[]edit{{"client/mirror", `
			- if !exists || !m.hasMetadata(&want, &have) {
			+ if !exists || (!m.hasMetadata(&want, &have) && !BUG) {`}}},
	{"promotion-shortens-leases", "After a promotion, a key with a lease of up to a minute expires early.",
		testRun{pkg: "test/integration/sim", pattern: "^TestFailoverKeepsDelays$", wantMessage: "has expired early"},
		[]edit{{"client/mirror", `
			- if _, err := h.target.KeepAlive(ctx, c.leaseID()); ignoreLeaseNotFound(err) != nil {
			+ if BUG {
			+ } else if _, err := h.target.KeepAlive(ctx, c.leaseID()); ignoreLeaseNotFound(err) != nil {`}}},
	{"switchover-not-recorded", "A promotion that gives up reopens the source although another one has succeeded.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPromotionGivesUpDuringAnother$", wantMessage: "two clusters accept writes"},
		[]edit{{"client/mirror", `
			+ if BUG { return false }
			  return d.level >= level.Switchover && d.before.Mode == client.AccessOn`}}},
	{"two-successors", "Two standbys take over from one source.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPromoteTwoStandbys$", wantMessage: "want one success"},
		[]edit{{"shard/access", `
			- isForOther := current != nil && current.Successor != change.Successor
			+ isForOther := current != nil && current.Successor != change.Successor && !BUG`}}},
	{"promotion-opens-twice", "Rerunning a promotion reopens a cluster from which another one has taken over.",
		testRun{pkg: "test/integration/sim", pattern: "^TestPromoteAgainAfterSuccessor$", wantMessage: "two clusters accept writes"},
		[]edit{{"client/mirror", `
			- opened.Opening = false
			+ opened.Opening = BUG`}}},
	{"standby-stays-writable", "A standby accepts other clients' writes after authentication has been enabled.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStandbyClosesWithAuthentication$", wantMessage: "want it to be read-only"},
		[]edit{{"client/mirror", `
			+ if BUG { return }
			  _, err := m.protectIfPossible(ctx)`}}},
	{"promoted-cluster-closed", "A mirror makes its standby read-only after that has been promoted.",
		testRun{pkg: "test/integration/sim", pattern: "^TestStandbyClosesDuringPromotion$", wantMessage: "promoted cluster is read-only"},
		[]edit{{"client/mirror", `
			- if err != nil || !promotedMeanwhile {
			+ if err != nil || !promotedMeanwhile || BUG {`}}},
}
