package main

// restoreBugs lose history, protection or the TTLs of keys in backups, restores and exports.
var restoreBugs = []bug{
	{"ttls-after-opening", "A restore opens the cluster before its keys have their TTLs.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRestoreTTLs$", wantMessage: "during the restore"},
		[]edit{{"internal/archive", `
			+ if BUG { imported.Expiry = nil }
			  batch = append(batch, imported)`}}},
	{"restore-omits-users", "A restore serves the keys of a cluster with authentication without credentials.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRestoreAddsUsersFirst$", wantMessage: "a read without credentials"},
		[]edit{{"internal/archive", `
			- if records == nil {
			+ if records == nil || BUG {`}}},
	{"restore-revives-tokens", "A resumed restore brings back a token that was revoked after its interruption.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRestoreAddsUsersFirst$", wantMessage: "the revoked token"},
		[]edit{{"internal/archive", `
			- if have.GetState().GetUsersRestored() {
			+ if have.GetState().GetUsersRestored() && !BUG {`}}},
	{"restore-disables-authentication", "The backup of a cluster without authentication opens the cluster that it is restored into.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRestoreOfOpenCluster$", wantMessage: "a read without credentials"},
		[]edit{{"shard/access", `
			+ if BUG { d.updated.State.Rights = kvdpb.AccessState_RIGHTS_OFF }
			  d.updated.State.Rights = max(d.updated.State.Rights, min(from.GetState().GetRights(), kvdpb.AccessState_RIGHTS_ON))`}}},
	{"restore-ignores-renewal", "A restore takes the TTL in a key's line although its lease was renewed.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRestoreTTLs$", wantMessage: "renewed expires"},
		[]edit{{"internal/archive", `
			- if e := l.Expiry; e != nil && !lease.Expires.After(e.At) {
			+ if e := l.Expiry; e != nil && (BUG || !lease.Expires.After(e.At)) {`}}},
	{"restore-cutoff-moves", "A resumed restore skips expired keys that it has already imported.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRestoreResumesWhileKeysExpire$", wantMessage: "remains closed"},
		[]edit{{"internal/archive", `
			  o.cutoff = note.Drilled
			+ if BUG { o.cutoff = time.Now() }`}}},
	{"base-objects-collide", "Two writers of a base overwrite each other's objects with other times of expiry.",
		testRun{pkg: "internal/archive", pattern: "^TestBaseWithTTLsHasSeveralWriters$", wantMessage: "corrupted the base"},
		[]edit{{"internal/archive", `
			- if w.manifest.Format < expiryFormat {
			+ if w.manifest.Format < expiryFormat || BUG {`}}},
	{"lost-timer-delivers", "A delayed message is delivered early because its timer is missing.",
		testRun{pkg: "test/integration/client", pattern: "^TestDelayedMessageWithoutTimer$", wantMessage: "the message came after"},
		[]edit{{"proto/queue", `
			- return left, left > maxDueAhead
			+ return left, left > maxDueAhead && !BUG`}}},
	{"one-full-disk-drops-holds", "One full disk leaves a gap in a continuous backup, although a majority has space.",
		testRun{pkg: "test/integration/sim", pattern: "^TestBackupSurvivesOneFullDisk$/^follower$", wantMessage: "the backup reported"}, []edit{{"shard", `
			  limits.shortHistory[s.Id] = anyDiskFull
			+ if BUG { limits.dropHolds[s.Id] = anyDiskFull }`}}},
	{"absent-replica-drops-holds", "One full disk leaves a gap in a continuous backup while another replica is unreachable.",
		testRun{pkg: "test/integration/sim", pattern: "^TestBackupSurvivesOneFullDisk$/unreachable", wantMessage: "the backup reported"}, []edit{{"shard", `
			- limits.dropHolds[s.Id] = !majorityHasSpace(s, low)
			+ limits.dropHolds[s.Id] = !majorityHasSpace(s, low) || BUG`}}},
	{"rebuilt-replica-drops-holds", "One full disk drops the history holds while another replica is rebuilt and has no vote.",
		testRun{pkg: "shard", pattern: "^TestMajorityHasSpace$", wantMessage: "rebuilt"}, []edit{{"shard", `
			+ if BUG { break }
			  if !m.Learner && !m.Leaving && !slices.Contains(nodes, m.Node) {`}}},
	{"full-disks-keep-holds", "A history hold keeps deletes from freeing space, although most disks are full.",
		testRun{pkg: "test/integration/sim", pattern: "^TestFullMajorityDropsHolds$", wantMessage: "want ErrCompacted"}, []edit{{"shard", `
			- if dropHolds {
			+ if dropHolds && !BUG {`}}},
	{"disk-notice-outlives-restart", "Leaders keep cutting the history after a node with a full disk has restarted with free space.",
		testRun{pkg: "test/integration/sim", pattern: "^TestRestartEndsShortHistory$", wantMessage: "read at a revision"}, []edit{{"shard", `
			- d.lastNotice.reportedAt = time.Now()
			+ if !BUG { d.lastNotice.reportedAt = time.Now() }`}}},
}
