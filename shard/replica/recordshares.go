package replica

import (
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/proto/revision"
)

// recordShares counts the dedupe records that each user has added within the memo retention. It is not replicated, and only
// decides which requests a leader proposes.
type recordShares struct {
	inherited sync.Once // see inheritRecords
	window    share.Window
}

// AdmitDedupeRecord reports whether a user may add a dedupe record that stays until it expires. The users share the records
// that the table keeps, so that none of them can make the shard drop recent memos and reject the idempotency keys of the
// others. The retry of a recorded attempt is always admitted.
func (r *Replica) AdmitDedupeRecord(user, clientID, seq uint64) bool {
	l := r.Leadership()
	if l == nil {
		return true // the proposal will be redirected
	}
	shares := &l.recordShares
	shares.inherited.Do(func() { r.inheritRecords(&shares.window) })

	// An attempt counts even if it fails later and leaves no record.
	if !shares.window.Allows(user, r.fsm.DedupeRecordsKept(), r.memoRetention()) {
		return r.HasOutcome(clientID, seq)
	}
	shares.window.Take(user, time.Now(), r.memoRetention())
	return true
}

// inheritRecords counts the recent records of earlier leaders, or a user would get a second share. Records do not name their
// users, so they count for the anonymous one, which has no idempotency keys.
func (r *Replica) inheritRecords(window *share.Window) {
	const anonymousUser = 0
	now := r.cfg.Clock.Now()
	from := now - min(now, revision.FromDuration(r.memoRetention()))
	for _, rev := range r.fsm.DedupeRevisions(from) {
		window.Take(anonymousUser, time.Now().Add(-r.cfg.Clock.Since(rev)), r.memoRetention())
	}
}
