package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// A quorum check first queries only as many voters as it needs: those that acknowledged the last check, because they are the
// quickest. Each message wakes both nodes. With three nodes and 64 clients, this saves a fifth of the CPU of a
// linearizable read, and a quarter of its median latency. With one client there is no difference.
const (
	// queryAllAfter is how long the check waits before it queries the other voters, too.
	queryAllAfter = 2 * time.Millisecond
	// queryAllInterval is how often a check queries all voters concurrently, to find the quickest.
	queryAllInterval = time.Second
)

// quorumCheck confirms with a quorum of voters that this node still leads.
type quorumCheck struct {
	term uint64
	done chan error // capacity 1

	mu             sync.Mutex // guards the fields below
	missingAcks    int        // acknowledgements that are still missing
	outstanding    int        // voters that have not responded
	failures       []error
	acknowledgedBy []string // voters
	finished       bool
}

// Confirm proves that this node led in term at some time after the call. A leader needs this proof before it serves a
// linearizable read. Without it, the others may have elected a new leader, and accepted writes that this node does not
// have.
//
// Confirm returns nil once a quorum of voters has acknowledged the term, in response to messages that were sent after the
// call. voters are ids, and this replica counts if it is one of them. Responses to earlier messages do not count, and
// neither do responses from non-voters, because a deposed leader gets them, too.
//
// The caller must be the leader in term, and must check that again afterwards. Confirm can fail with *HigherTermError,
// ErrNoQuorum (wrapping the causes), ErrUnhealthy, ErrReplicaClosed or the context's error.
func (r *Replica) Confirm(ctx context.Context, term uint64, voters []string) error {
	began := time.Now()
	err := r.confirm(ctx, term, voters)
	m := r.transport.cfg.Metrics
	if err != nil {
		m.quorumChecks.WithLabelValues("failed").Inc()
		return err
	}
	m.quorumChecks.WithLabelValues("confirmed").Inc()
	m.quorumCheckSeconds.Observe(time.Since(began).Seconds())
	return nil
}

func (r *Replica) confirm(ctx context.Context, term uint64, voters []string) error {
	select {
	case <-r.done:
		return ErrReplicaClosed
	default:
	}
	if !r.cfg.Healthy() {
		return ErrUnhealthy
	}

	check := &quorumCheck{
		term:        term,
		done:        make(chan error, 1),
		missingAcks: len(voters)/2 + 1,
		outstanding: len(voters),
	}
	if slices.Contains(voters, r.id) {
		check.missingAcks--
		check.outstanding--
	}
	if check.missingAcks <= 0 {
		return nil // the only voter
	}

	began := time.Now()
	others := r.quickFirst(voters)
	query := func(ids []string) {
		for _, v := range ids {
			to := r.remote(v)
			to.peer.heartbeats.requestHeartbeat(r, to, term, false /* fromRaft */, 0 /* protocol */, check)
		}
	}

	// Start with the fastest quorum, or with all voters once per queryAllInterval.
	first := min(check.missingAcks, len(others))
	if last := r.lastQueriedAll.Load(); last == nil || began.Sub(*last) >= queryAllInterval {
		now := began
		r.lastQueriedAll.Store(&now)
		first = len(others)
	}
	query(others[:first])

	queryAllTimer := time.NewTimer(queryAllAfter)
	defer queryAllTimer.Stop()
	for {
		select {
		case err := <-check.done:
			if err == nil {
				r.quickVoters.Store(&check.acknowledgedBy)
			}
			return err
		case <-queryAllTimer.C:
			query(others[first:])
		case <-ctx.Done():
			return ctx.Err()
		case <-r.done:
			return ErrReplicaClosed
		}
	}
}

// quickFirst returns all voters but this replica. Those that acknowledged the last check come first.
func (r *Replica) quickFirst(voters []string) []string {
	others := make([]string, 0, len(voters))
	quick := r.quickVoters.Load()
	isQuick := func(v string) bool { return quick != nil && slices.Contains(*quick, v) }
	for _, wanted := range [...]bool{true, false} {
		for _, v := range voters {
			if v != r.id && isQuick(v) == wanted {
				others = append(others, v)
			}
		}
	}
	return others
}

// heartbeatDone implements heartbeatWaiter.
func (r *quorumCheck) heartbeatDone(id string, result heartbeatResult) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.finished {
		return
	}

	r.outstanding--
	switch {
	case result.err != nil:
		r.failures = append(r.failures, result.err)
	case result.term > r.term:
		r.finish(&HigherTermError{ID: id, Term: result.term})
		return
	case result.success && result.term == r.term:
		r.missingAcks--
		r.acknowledgedBy = append(r.acknowledgedBy, id)
	default:
		r.failures = append(r.failures, fmt.Errorf("replica %s rejected the request", id))
	}

	if r.missingAcks == 0 {
		r.finish(nil)
	} else if r.missingAcks > r.outstanding {
		r.finish(fmt.Errorf("%w: %w", ErrNoQuorum, errors.Join(r.failures...)))
	}
}

// finish ends the check. The caller holds mu.
func (r *quorumCheck) finish(err error) {
	r.finished = true
	r.done <- err
}
