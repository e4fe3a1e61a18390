package replica

import (
	"math"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/store"
)

// staleness measures how old a follower's data may be. A heartbeat with the time asOf and the index commit means that
// all commands committed by asOf have at most that index. Once the follower has applied the index, its data is complete
// as of asOf.
//
// For example, a heartbeat with commit 50 as of 12:00:00 arrives while index 48 is applied, and becomes pending. Once 50 is
// applied, a read at 12:00:03 sees data that is at most 3 s old.
//
// Keys with an intent, the pending write of a prepared cross-shard transaction, may be staler: the shard that decides the
// transaction, its anchor, may have acknowledged it at any time since the prepare. The field times maps revisions to times,
// so that maxPreparedAge can bound how long ago that was.
type staleness struct {
	store   *store.Store
	intents *fsm.Intents

	mu           sync.Mutex // guards what follows
	completeAsOf time.Time
	pending      heartbeat // the oldest heartbeat whose commit index is not applied yet
	times        revisionTimes
	commit       uint64    // the leader's last known commit index
	commitRoseAt time.Time // when commit last rose, or when this replica was opened
}

type heartbeat struct {
	asOf   time.Time
	commit uint64
}

// onHeartbeat records a heartbeat of the leader.
func (s *staleness) onHeartbeat(_ string, _, commit uint64, asOf time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.applyPendingHeartbeat()
	if commit == consensus.UnknownCommit || asOf.IsZero() {
		return
	}
	if commit > s.commit {
		s.commit = commit
		s.commitRoseAt = time.Now()
	}

	if s.store.AppliedIndex() >= commit {
		s.setComplete(asOf)
		return
	}
	// Keep an older pending heartbeat, because its index will be applied first.
	if s.pending.commit == 0 {
		s.pending = heartbeat{asOf: asOf, commit: commit}
	}
}

// sinceCommit returns the time since the shard's last commit, as far as this follower knows.
func (s *staleness) sinceCommit() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Since(s.commitRoseAt)
}

// setComplete records that the data is complete as of a time. The caller holds mu.
func (s *staleness) setComplete(asOf time.Time) {
	if asOf.After(s.completeAsOf) {
		s.completeAsOf = asOf
		s.recordTime(asOf)
	}
}

// recordLeaderProof records that this replica, as the leader, had everything that was committed by a time.
func (s *staleness) recordLeaderProof(asOf time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.recordTime(asOf)
}

// recordTime records that the current state includes everything committed by asOf. The caller holds mu.
func (s *staleness) recordTime(asOf time.Time) {
	if !s.times.isDue(asOf) {
		return
	}
	// Order matters: the revision has to cover a transaction that is resolved in between.
	oldest, _ := s.intents.CompleteRevision(math.MaxUint64)
	s.times.add(revisionTime{asOf: asOf, revision: s.store.Revision(), oldestIntent: oldest})
}

// maxPreparedAge returns the longest time that a transaction can have been prepared, given its revision in this shard;
// ok is false if that is not known.
//
// A range reads at that revision, so its age also covers the transactions that were unresolved then. One of them may have
// been acknowledged earlier and still have a higher revision, because that comes from its anchor's clock.
func (s *staleness) maxPreparedAge(revision uint64, forRange bool) (age time.Duration, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	before, ok := s.times.lastBelow(revision)
	if ok && forRange {
		before, ok = s.times.lastBelow(min(revision, before.oldestIntent))
	}
	return time.Since(before.asOf), ok
}

// applyPendingHeartbeat updates completeAsOf if the pending heartbeat's index has been applied. The caller holds mu.
func (s *staleness) applyPendingHeartbeat() {
	if s.pending.commit != 0 && s.store.AppliedIndex() >= s.pending.commit {
		s.setComplete(s.pending.asOf)
		s.pending = heartbeat{}
	}
}

// age returns how old the data may be; ok is false if this replica has never caught up with a leader.
func (s *staleness) age() (age time.Duration, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.applyPendingHeartbeat()
	return time.Since(s.completeAsOf), !s.completeAsOf.IsZero()
}
