package apis

import (
	"context"
	"errors"
	"fmt"
	"time"
)

const (
	sessionSteps = 24
	// sessionTTL is the minimum time for which a session outlives its last renewal.
	sessionTTL = 6 * time.Second
)

// OutlastsSessions reports whether a pause of the cluster is too long for the workloads' sessions.
func OutlastsSessions(pause time.Duration) bool { return pause > sessionTTL }

// lockService is one lock in one API, and the sessions or leases that can hold it. Its methods return errNotFound if the
// session is gone.
type lockService interface {
	open(ctx context.Context) (id string, err error)
	renew(ctx context.Context, id string) error
	destroy(ctx context.Context, id string) error
	// acquire returns a fencing token, or errConflict if the lock is held.
	acquire(ctx context.Context, id string) (token uint64, err error)
	release(ctx context.Context, id string, token uint64) error
	// holder returns the ID of the session that holds the lock; empty: none.
	holder(ctx context.Context) (id string, err error)
}

// claim is the relation of a session to the lock.
type claim int

const (
	claimNone claim = iota
	claimGranted
	claimUncertain // final, because the request may execute at any time
)

// session is what the responses prove about a session.
type session struct {
	id           string
	aliveUntil   time.Time
	renewedUntil time.Time // aliveUntil, had it not been for destroying
	destroying   bool      // a request to destroy it may execute at any time
	reported     bool      // a response has said that it does not exist; its lock may last a little longer
	destroyed    bool
	claim        claim
	token        uint64
}

// sessionRound checks that sessions last as long as promised and never return, that a lock has one holder and respects its
// delay, and that IDs and tokens are not reused.
type sessionRound struct {
	*round
	service   lockService
	lockDelay time.Duration
	sessions  []*session
	lastToken uint64
}

func playSessions(ctx context.Context, r *round, service lockService, lockDelay time.Duration) error {
	k := &sessionRound{round: r, service: service, lockDelay: lockDelay}
	var contenders [2]*session
	for r.nextStep(ctx, sessionSteps) {
		var err error
		i := r.rng.IntN(len(contenders))
		switch s := contenders[i]; {
		case s == nil, s.reported && !r.oneIn(4):
			contenders[i], err = k.open(ctx)
		case s.claim == claimNone && !r.oneIn(8):
			err = k.acquire(ctx, s)
		case s.claim == claimGranted && r.oneIn(4):
			err = k.release(ctx, s)
		case s.claim != claimUncertain && r.oneIn(2):
			err = k.renew(ctx, s)
		default:
			err = k.destroy(ctx, s)
		}
		if err != nil && !isFault(err) {
			return err
		}

		if _, err := k.checkHolder(ctx); err != nil {
			return err
		}
	}

	// The remaining sessions must expire, and free the lock.
	for {
		if held, err := k.checkHolder(ctx); err != nil || !held {
			return err
		}
		r.pause(ctx, sessionTTL/2)
	}
}

func (k *sessionRound) open(ctx context.Context) (*session, error) {
	s := &session{aliveUntil: time.Now().Add(sessionTTL)}
	err := k.write(ctx, "open", func(ctx context.Context) (err error) {
		s.id, err = k.service.open(ctx)
		return err
	})
	if err != nil {
		return nil, k.checkExistence(s, err)
	}
	if k.sessionIDs[s.id] {
		return nil, fmt.Errorf("the session ID %q was issued twice", s.id)
	}

	k.sessionIDs[s.id] = true
	k.sessions = append(k.sessions, s)
	return s, nil
}

// checkExistence checks errNotFound, and returns any other outcome unchanged.
func (k *sessionRound) checkExistence(s *session, outcome error) error {
	if !errors.Is(outcome, errNotFound) {
		return outcome
	}
	if left := time.Until(s.aliveUntil); left > 0 {
		return fmt.Errorf("session %s is gone %v before it may expire", s.id, left)
	}
	s.reported = true
	return nil
}

func (k *sessionRound) renew(ctx context.Context, s *session) error {
	sent := time.Now()
	err := k.write(ctx, "renew "+s.id, func(ctx context.Context) error { return k.service.renew(ctx, s.id) })
	switch {
	case err != nil:
		return k.checkExistence(s, err)
	case s.reported:
		return fmt.Errorf("session %s was renewed after it was gone", s.id)
	case s.destroying:
		s.aliveUntil = sent
	default:
		s.aliveUntil = sent.Add(sessionTTL)
	}
	return nil
}

func (k *sessionRound) destroy(ctx context.Context, s *session) error {
	sent := time.Now()
	err := k.write(ctx, "destroy "+s.id, func(ctx context.Context) error { return k.service.destroy(ctx, s.id) })
	if ignore(err, errUnknown) != nil {
		return k.checkExistence(s, err)
	}

	if !s.destroying {
		s.renewedUntil = s.aliveUntil
	}
	s.destroying = true
	if sent.Before(s.aliveUntil) {
		s.aliveUntil = sent
	}
	if err == nil {
		s.reported, s.destroyed = true, true
	}
	return err
}

func (k *sessionRound) acquire(ctx context.Context, s *session) error {
	err := k.write(ctx, "acquire "+s.id, func(ctx context.Context) (err error) {
		s.token, err = k.service.acquire(ctx, s.id)
		return err
	})

	switch {
	case errors.Is(err, errUnknown):
		s.claim = claimUncertain
		return err
	case errors.Is(err, errConflict):
		for _, other := range k.sessions {
			if other.claim != claimNone && (!other.destroyed || k.lockDelay > 0) {
				return nil
			}
		}
		return fmt.Errorf("session %s did not get the free lock", s.id)
	case err != nil:
		return k.checkExistence(s, err)
	case s.destroyed:
		return fmt.Errorf("session %s got the lock after it was destroyed", s.id)
	case s.token <= k.lastToken:
		return fmt.Errorf("got token %d after token %d", s.token, k.lastToken)
	}

	for _, other := range k.sessions {
		if left := time.Until(other.aliveUntil.Add(k.lockDelay)); other.claim == claimGranted && left > 0 {
			return fmt.Errorf("session %s got the lock %v before session %s and its lock delay of %v may expire", s.id, left, other.id, k.lockDelay)
		}
	}
	s.claim = claimGranted
	k.lastToken = s.token
	return nil
}

func (k *sessionRound) release(ctx context.Context, s *session) error {
	err := k.write(ctx, "release "+s.id, func(ctx context.Context) error { return k.service.release(ctx, s.id, s.token) })
	switch {
	case err == nil:
		s.claim = claimNone
	case errors.Is(err, errUnknown):
		s.claim = claimUncertain
	}
	return k.checkExistence(s, err)
}

func (k *sessionRound) checkHolder(ctx context.Context) (held bool, err error) {
	sent := time.Now()
	id, err := fetch(ctx, k.round, "read the holder", k.service.holder)
	if err != nil {
		return false, err
	}

	isPossible := id == ""
	for _, s := range k.sessions {
		if s.id == id {
			isPossible = s.claim != claimNone && !s.destroyed
			if sent.Before(s.renewedUntil) {
				s.aliveUntil = sent // so its lock delay has not begun
			}
		} else if s.claim == claimGranted && time.Now().Before(s.aliveUntil) {
			return false, fmt.Errorf("the holder is %q, want %s", id, s.id)
		}
	}
	if !isPossible {
		return false, fmt.Errorf("the holder is %s, which was destroyed or has no claim to the lock", id)
	}
	return id != "", nil
}
