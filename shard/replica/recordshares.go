package replica

import (
	"maps"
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

	issued      map[uint64]*issuedClient // by client ID; the clients of issued keys that window counts
	issuedSwept time.Time
}

// recordsPerClient is what a client of issued keys keeps on a shard: its acknowledgment, and the record of its last write.
const recordsPerClient = 2

type issuedClient struct {
	acked   uint64
	lastSeq uint64 // of the last write that was counted
	records share.Claim
}

// AdmitDedupeRecord reports whether a user may add a dedupe record that stays until it expires. The users share the records
// that the table keeps, so that none of them can make the shard drop recent memos and reject the idempotency keys of the
// others. The retry of a recorded attempt is always admitted.
func (r *Replica) AdmitDedupeRecord(user, clientID, seq uint64) bool {
	l := r.Leadership()
	if l == nil {
		return true // the proposal will be redirected
	}
	l.recordShares.mu.Lock()
	window := r.recordWindow(&l.recordShares)
	l.recordShares.mu.Unlock()

	// An attempt counts even if it fails later and leaves no record.
	if !window.Allows(user, r.fsm.DedupeRecordsKept(), r.memoRetention()) {
		return r.HasOutcome(clientID, seq)
	}
	window.Take(user, time.Now(), r.memoRetention())
	return true
}

// AdmitIssuedRecord is AdmitDedupeRecord for a write with an issued idempotency key. If it acknowledges the client's previous write
// on this shard, it replaces that record, which then stays counted. Any other write adds to the count, because keys can
// be made up, spread over shards, or used for many requests.
func (r *Replica) AdmitIssuedRecord(user, clientID, acked, seq uint64) bool {
	l := r.Leadership()
	return l == nil || r.countIssuedRecord(&l.recordShares, user, clientID, acked, seq) || r.HasOutcome(clientID, seq)
}

// countIssuedRecord returns false if the user's share is used up.
func (r *Replica) countIssuedRecord(shares *recordShares, user, clientID, acked, seq uint64) bool {
	shares.mu.Lock()
	defer shares.mu.Unlock()
	window, retention := r.recordWindow(shares), r.memoRetention()
	if time.Since(shares.issuedSwept) > retention {
		maps.DeleteFunc(shares.issued, func(_ uint64, c *issuedClient) bool { return c.records.HasReturned(retention) })
		shares.issuedSwept = time.Now()
	}

	client := shares.issued[clientID]
	isCounted := client != nil && window.Renew(&client.records, user, retention)
	if isCounted && seq == client.lastSeq { // a batched write is sent again if its keys were locked
		return true
	}
	replacesRecord := isCounted && acked > client.acked
	if !replacesRecord && !window.Allows(user, r.fsm.DedupeRecordsKept(), retention) {
		return false
	}

	switch {
	case !isCounted:
		client = &issuedClient{acked: acked, records: window.Claim(user, recordsPerClient, retention)}
		shares.issued[clientID] = client
	case replacesRecord:
		client.acked = acked
	default:
		window.Take(user, time.Now(), retention)
	}
	client.lastSeq = seq
	return true
}

// recordWindow returns the current counts. They start from the table, and again after a slot move, which imports records. The caller
// holds shares.mu.
func (r *Replica) recordWindow(shares *recordShares) *share.Window {
	if layout := r.store.LayoutRevision(); shares.window == nil || shares.layout != layout {
		shares.window = new(share.Window)
		shares.issued = make(map[uint64]*issuedClient)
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
