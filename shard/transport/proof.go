package transport

import (
	"slices"
	"sync"
	"time"
)

// proofs show until when this node has certainly led, in one term. They need no messages of their own, because they come
// from heartbeat responses, so they may be as old as the last heartbeat. A linearizable read needs a proof from after the
// read has begun; see Replica.Confirm.
type proofs struct {
	mu   sync.Mutex // guards what follows
	term uint64
	sent map[string]time.Time // by replica id: when the newest message that it has acknowledged was sent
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

// LastLedAt returns the latest time at which this node has certainly led in term: by then it had sent the messages that a
// quorum of voters has acknowledged since. voters has their ids, and may include this replica. The time is zero if no quorum
// has acknowledged the term.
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

	slices.SortFunc(times, func(a, b time.Time) int { return b.Compare(a) })
	return times[len(times)/2]
}
