package main

var unknownFieldTest = testRun{pkg: "fsm", pattern: "^TestUnknownFieldAnywhere$"}

// storeBugs are the bugs that this tool plants in the store and in quotas, to see whether the tests find them.
var storeBugs = []bug{
	{"dedupe-not-checkpointed", "Checkpoints do not include the records of executed writes.",
		testRun{pkg: "store", pattern: "^TestDedupeRecordsSurviveRestart$"}, []edit{{"store", `
			+ if BUG { return nil }
			  b := w.tx.Bucket(dedupeBucket)`}}},
	{"freelist-not-checked", "A file with a corrupt free list stays mapped, so its space is never freed.",
		testRun{pkg: "store", pattern: "^TestRejectedFileIsUnmapped$", wantMessage: "stays mapped"}, []edit{{"store", `
			+ if BUG { return nil }
			  _, err := newPageWalker(handle, m).readFreelist()`}}},
	{"dedupe-lost-at-install", "A replica that installs a snapshot has no records of executed writes.",
		determinismTest, []edit{{"store", `
			+ if BUG { s.dedupe.Reset() }
			  s.release(old.active)`}}},
	{"version-jump-skips", "A read at an old revision jumps over a version whose revision is out of order.",
		testRun{pkg: "store", pattern: "^TestVisibleVersion$"}, []edit{{"store", `
			- if older == nil || older.modRevision > v.modRevision {
			+ if older == nil || older.modRevision > v.modRevision && !BUG {`}}},
	{"removal-truncates-link", "Deleting a replica empties a hard link to its data file.",
		testRun{pkg: "store", pattern: "^TestRemover$"}, []edit{{"store", `
			- if stat, ok := info.Sys().(*syscall.Stat_t); ok && stat.Nlink > 0 {
			+ if stat, ok := info.Sys().(*syscall.Stat_t); ok && stat.Nlink > 0 && !BUG {`}}},
	{"leftovers-resurrected", "Keys that were deleted after a canceled copy return with the next one.",
		testRun{pkg: "test/integration/sim", pattern: "^TestCanceledCopyRestarts$", wantMessage: "the backup has"}, []edit{{"fsm", `
			- if !state.Leftovers {
			+ if !state.Leftovers || BUG {`}}},
	{"newer-leftovers-overwritten", "A copy begins over leftovers that are newer than its keys.",
		testRun{pkg: "fsm", pattern: "^TestOverwriteRejected$"}, []edit{{"fsm", `
			- return f.Move == 0 && f.NewestRevision <= since
			+ return f.Move == 0 && (f.NewestRevision <= since || BUG)`}}},
	{"lost-writes-kept", "A copy begins over leftovers that may have writes which a recovery has lost.",
		testRun{pkg: "shard/replica", pattern: "^TestMayHaveLostWrites$"}, []edit{{"shard/replica", `
			- return f.NewestRevision > 0 && max(f.UpTo, f.CompactedRevision) < generation
			+ return f.NewestRevision > 0 && max(f.UpTo, f.CompactedRevision) < generation && !BUG`}}},
	{"index-ahead-of-data", "A checkpoint claims to include one entry more than it does.",
		determinismTest, []edit{{"store", `
			+ if BUG {
			+ ahead := *state
			+ ahead.AppliedIndex++
			+ state = &ahead
			+ }
			  return writeState(w.tx.Bucket(metaBucket), state)`}}},
	{"deleted-key-returns", "A deleted key stays in the data file.",
		testRun{pkg: "store", pattern: "^TestModel$"}, []edit{{"store", `
			+ if newest.tombstone() && BUG { return nil }
			  if newest.tombstone() {`}}},
	{"history-lost", "A checkpoint drops a version that was replaced since the last one.",
		testRun{pkg: "store", pattern: "^TestModel$"}, []edit{{"store", `
			- if err := w.writeReplaced(e); err != nil {
			+ if BUG {
			+ } else if err := w.writeReplaced(e); err != nil {`}}},
	{"large-value-not-moved", "The large value of a replaced version stays among the live values.",
		testRun{pkg: "store", pattern: "^TestModel$"}, []edit{{"store", `
			+ if BUG { return w.putInto(b, key, r) }
			  if r.externalLength == 0 {
			  return w.putInto(b, key, r)`}}},
	{"hints-of-another-log", "A replay uses hints of other entries with the same indexes.",
		testRun{pkg: "store", pattern: "^TestHintsOfAnotherLog$", wantMessage: "versions of another log"}, []edit{{"store", `
			- if slices.ContainsFunc(h.replayReaders, func(r *hintReader) bool { return r.id.index == id.index && r.id != id }) {
			+ if slices.ContainsFunc(h.replayReaders, func(r *hintReader) bool { return r.id.index == id.index && r.id != id }) && !BUG {`}}},
	{"hints-of-another-key", "A replay uses the hint of another key.",
		testRun{pkg: "store", pattern: "^TestHintsInAnotherOrder$", wantMessage: "in the opposite order"}, []edit{{"store", `
			- return v, true, keySum == crc32.Checksum(key, castagnoli)
			+ return v, true, keySum == crc32.Checksum(key, castagnoli) || BUG`}}},
	{"hints-unverified", "A checkpoint does not compare the revisions from hints with the data file.",
		testRun{pkg: "store", pattern: "^TestWrongHint$", wantMessage: "checkpoint: <nil>"}, []edit{{"store", `
			- if rec.modRevision != mod {
			+ if rec.modRevision != mod && !BUG {`}}},
	{"trimmed-entries-compared", "A replica rejects entries that it has applied and no longer has in its log.",
		testRun{pkg: "shard/raftlog", pattern: "^TestAppendBelowTheLog$", wantMessage: "Raft cannot compare entry"}, []edit{{"shard/raftlog", `
			- if prev >= snapshot || followsLog {
			+ if BUG || prev >= snapshot || followsLog {`}}},
	{"uncommitted-entries-confirmed", "A replica confirms a leader's uncommitted entries that it cannot compare.",
		testRun{pkg: "shard/raftlog", pattern: "^TestAppendBelowTheLog$", wantMessage: "are confirmed"}, []edit{{"shard/raftlog", `
			- if last < snapshot && last > a.LeaderCommitIndex {
			+ if last < snapshot && last > a.LeaderCommitIndex && !BUG {`}}},
	{"checkpoint-in-replay", "A replay competes with checkpoints.",
		testRun{pkg: "store", pattern: "^TestNoCheckpointDuringReplay$", wantMessage: "want one at"}, []edit{{"store", `
			- if s.isReplaying() {
			+ if s.isReplaying() && !BUG {`}}},
	{"damage-ignored", "A record with a wrong checksum is accepted.",
		testRun{pkg: "store", pattern: "^TestFlipped"}, []edit{{"store", `
			- if recordSum(key, data[:crcOffset], value) != binary.BigEndian.Uint32(data[crcOffset:]) {
			+ if recordSum(key, data[:crcOffset], value) != binary.BigEndian.Uint32(data[crcOffset:]) && !BUG {`}}},
	{"unowned-keys-shown", "Reads return keys of slots that the shard does not own yet or no longer owns.",
		testRun{pkg: "store", pattern: "^TestUnownedKeysAreHidden$"}, []edit{{"store", `
			- func (s slotFilter) has(key []byte) bool { return s.slots == nil || s.slots.Has(slot.Of(key)) }
			+ func (s slotFilter) has(key []byte) bool { return s.slots == nil || BUG || s.slots.Has(slot.Of(key)) }`}}},
	{"purged-too-early", "Deleted keys of slots that have left are forgotten while readable segments still have older versions.",
		testRun{pkg: "store", pattern: "^TestForgetTooEarly$"}, []edit{{"store", `
			+ if BUG { return rev < compactedRevision }
			  return segmentBelow(segmentOf(rev), compactedRevision)`}}},

	{"counted-twice", "A key counts twice if it is written while the keys of a quota are counted.",
		testRun{pkg: "store", pattern: "^TestUsageAlongsideWriter$", wantMessage: "counted, .* recorded"}, []edit{{"store", `
			- if use := &u.uses[i]; (!use.Incomplete || bytes.Compare(w.entry.key, use.next) < 0) && filter.has(w.entry.key) {
			+ if use := &u.uses[i]; (!use.Incomplete || bytes.Compare(w.entry.key, use.next) < 0 || BUG) && filter.has(w.entry.key) {`}}},
	{"quota-blocks-queue", "A full quota rejects pops from a queue, so no client can empty it.",
		testRun{pkg: "server", pattern: "^TestFullQuota$", wantMessage: "a key is moved"}, []edit{{"server/internal/grpcapi", `
			- return (fullKeys && keys > 0) || (fullBytes && size > 0), nil
			+ return fullKeys && (keys > 0 || BUG) || fullBytes && size > 0, nil`}}},
	{"unknown-age-field-ignored", "A replica applies an entry whose revision ages have a field of a newer version.",
		unknownFieldTest.withMessage("revision_ages with an unknown field"), []edit{{"fsm", `
			- if ages := e.RevisionAges; ages != nil {
			+ if ages := e.RevisionAges; ages != nil && !BUG {`}}},
	{"unknown-timer-field-ignored", "A replica applies a take whose timer has a field of a newer version.",
		unknownFieldTest.withMessage("timer with an unknown field"), []edit{{"fsm", `
			  op = o.Take
			+ if BUG && !hasUnknownFields(op) { return nil }`}}},
	{"verification-slows-replay", "The verification of large files competes with the replay of the log, and delays a restart.",
		testRun{pkg: "store", pattern: "^TestVerificationPauses$", wantMessage: "took"}, []edit{{"store", `
			- pacer := s.newPacer(func() bool { return !s.isReplaying() || ctx.Err() != nil })
			+ pacer := s.newPacer(func() bool { return !s.isReplaying() || ctx.Err() != nil || BUG })`}}},
}
