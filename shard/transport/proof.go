package transport

import (
	"slices"
	"sync"
	"time"
)

// proofs tracks the latest time at which this node provably was the leader in a term. Proofs are a by-product of heartbeat
// responses, so they cost no extra messages but may be as old as the last heartbeat. A linearizable read needs a proof
// that is newer than the read; see Replica.Confirm.
type proofs struct {
	mu   sync.Mutex // guards what follows
	term uint64
	sent map[string]time.Time // send time of the newest acknowledged message, by replica ID
	// heard is when each replica last responded in the term, even if it did not acknowledge the term. A replica that installs
	// a snapshot, for example, proves nothing, but is alive.
	heard map[string]time.Time
}

// record records a replica's response. If it has acknowledged the term, sent is when the message was sent; otherwise it is
// zero.
func (p *proofs) record(id string, term uint64, now, sent time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if term > p.term || p.sent == nil {
		p.term = term
		p.sent = make(map[string]time.Time)
		p.heard = make(map[string]time.Time)
	}
	if term != p.term {
		return
	}

	p.heard[id] = now
	if sent.After(p.sent[id]) {
		p.sent[id] = sent
	}
}

// FollowerProgress returns the last entry that a replica has acknowledged in term, and when it last responded in term.
// They are zero if it has not.
func (r *Replica) FollowerProgress(id string, term uint64) (last uint64, heard time.Time) {
	r.followers.mu.Lock()
	if p := r.followers.progressByID[id]; p.term == term {
		last = p.last
	}
	r.followers.mu.Unlock()

	r.proofs.mu.Lock()
	defer r.proofs.mu.Unlock()
	if r.proofs.term == term {
		heard = r.proofs.heard[id]
	}
	return last, heard
}

// LastLedAt returns the latest time at which this node provably was the leader in term: a quorum of voters has
// acknowledged messages sent at or after that time. voters lists their IDs and may include this replica. The result is
// zero if no quorum has acknowledged the term.
func (r *Replica) LastLedAt(term uint64, voters []string) time.Time {
	now := time.Now()
	p := &r.proofs
	p.mu.Lock()
	defer p.mu.Unlock()
	if term != p.term && len(voters) > 1 {
		return time.Time{}
	}

	times := make([]time.Time, 0, len(voters))
	for _, v := range voters {
		if v == r.id {
			times = append(times, now)
		} else {
			times = append(times, p.sent[v])
		}
	}
	if len(times) == 0 {
		return time.Time{}
	}

	// Sorted newest first, the middle element is the latest time that a quorum has reached.
	slices.SortFunc(times, func(a, b time.Time) int { return b.Compare(a) })
	return times[len(times)/2]
}
