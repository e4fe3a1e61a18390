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
	mu     sync.Mutex    // guards the fields below
	window *share.Window // nil until it is first used
	layout uint64        // the shard's layout revision when window was created

	// ackedByClient has what each client of issued keys has acknowledged, if its records were counted since clientsSince.
	ackedByClient map[uint64]uint64
	clientsSince  time.Time
}

// AdmitDedupeRecord reports whether a user may add a dedupe record that stays until it expires. The users share the records
// that the table keeps, so that none of them can make the shard drop recent memos and reject the idempotency keys of the
// others. The retry of a recorded attempt is always admitted.
func (r *Replica) AdmitDedupeRecord(user, clientID, seq uint64) bool {
	l := r.Leadership()
	if l == nil {
		return true // the proposal will be redirected
	}
	return r.countRecords(l, user, 1) || r.HasOutcome(clientID, seq)
}

// AdmitIssuedRecord is AdmitDedupeRecord for a write with an issued idempotency key. If it acknowledges the client's previous write
// on this shard, it replaces that record, and is free. Any other write counts, whatever it claims to acknowledge, because keys can
// be made up, spread over shards, or used for many requests.
func (r *Replica) AdmitIssuedRecord(user, clientID, acked, seq uint64) bool {
	l := r.Leadership()
	if l == nil {
		return true // the proposal will be redirected
	}

	shares := &l.recordShares
	shares.mu.Lock()
	if time.Since(shares.clientsSince) > r.memoRetention() {
		// A client that keeps writing keeps its records, so it counts again in each period.
		shares.ackedByClient = make(map[uint64]uint64)
		shares.clientsSince = time.Now()
	}
	previous, isCounted := shares.ackedByClient[clientID]
	replacesRecord := previous != 0 && acked > previous
	if replacesRecord {
		shares.ackedByClient[clientID] = acked
	}
	shares.mu.Unlock()
	if replacesRecord {
		return true
	}

	records := 1
	if !isCounted && acked != 0 {
		records++ // the acknowledgment is a record too
	}
	if !r.countRecords(l, user, records) {
		return r.HasOutcome(clientID, seq)
	}
	shares.mu.Lock()
	defer shares.mu.Unlock()
	shares.ackedByClient[clientID] = max(shares.ackedByClient[clientID], acked)
	return true
}

// countRecords counts records against a user's share, unless that is used up. They count even if their attempt fails later.
func (r *Replica) countRecords(l *Leadership, user uint64, records int) bool {
	window := r.recordWindow(&l.recordShares)
	if !window.Allows(user, r.fsm.DedupeRecordsKept(), r.memoRetention()) {
		return false
	}
	for range records {
		window.Take(user, time.Now(), r.memoRetention())
	}
	return true
}

// recordWindow returns the current counts. They start from the table, and again after a slot move, which imports records.
func (r *Replica) recordWindow(shares *recordShares) *share.Window {
	shares.mu.Lock()
	defer shares.mu.Unlock()
	if layout := r.store.LayoutRevision(); shares.window == nil || shares.layout != layout {
		shares.window = new(share.Window)
		shares.layout = layout
		r.inheritRecords(shares.window)
	}
	return shares.window
}

// inheritRecords counts the recent records that other leaders have admitted, or a user would get a second share. Records do
// not name their users.
func (r *Replica) inheritRecords(window *share.Window) {
	now := r.cfg.Clock.Now()
	from := now - min(now, revision.FromDuration(r.memoRetention()))
	revs := r.fsm.DedupeRevisions(from)

	// A slot move can merge more records than all shares together. An eighth stays free, or no new client would be admitted.
	kept := r.fsm.DedupeRecordsKept()
	limit := kept - kept/8
	for _, rev := range revs[max(0, len(revs)-limit):] {
		window.Take(share.UnknownUser, time.Now().Add(-r.cfg.Clock.Since(rev)), r.memoRetention())
	}
}
