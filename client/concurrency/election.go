package concurrency

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// Election elects one of many candidates as the leader.
type Election struct{ mutex *Mutex }

// Leader is the leader of an Election. The zero value means that there is none.
type Leader struct {
	Value []byte // the leader's value, from Campaign or Proclaim
	Owner string
	Token uint64 // 0 if there is no leader
}

// Election returns the election with the given name, which is also the name of its lock.
func (s *Session) Election(name string, opts ...LockOption) Election {
	return Election{s.Mutex(name, opts...)}
}

// Leadership is the leader's lock, which it holds until Resign or until its session ends.
type Leadership struct{ *Held }

// Campaign waits until this candidate is the leader. Others can read its value. If that is nil, the election's option
// Value applies. It returns the same errors as Mutex.Lock.
func (e Election) Campaign(ctx context.Context, value []byte) (Leadership, error) {
	req := e.mutex.request
	if value != nil {
		req.Value = slices.Clone(value)
	}
	h, err := e.mutex.acquire(ctx, req)
	if err != nil {
		return Leadership{}, err
	}
	return Leadership{h}, nil
}

// Proclaim changes the leader's value. Errors: ErrNotLeader if the leadership has ended, and any error from
// client.UpdateLock.
func (l Leadership) Proclaim(ctx context.Context, value []byte) error {
	err := l.session.client.UpdateLock(ctx, l.name, l.token, value)
	if errors.Is(err, client.ErrNotHeld) {
		return fmt.Errorf("election %q: %w", l.name, ErrNotLeader)
	}
	return err
}

// Resign ends the leadership, so that the next candidate becomes the leader. It returns the same errors as Held.Unlock.
func (l Leadership) Resign(ctx context.Context) error { return l.Unlock(ctx) }

// Leader returns the current leader. It returns the same errors as client.LockState.
func (e Election) Leader(ctx context.Context) (Leader, error) {
	state, err := e.mutex.session.client.LockState(ctx, e.mutex.name)
	return leaderFromState(state), err
}

// Observe yields the current leader and then each new one, or the zero Leader while there is none. It may skip
// short-lived leaders. An error ends the iteration. It returns the same errors as client.ObserveLock.
func (e Election) Observe(ctx context.Context) iter.Seq2[Leader, error] {
	return func(yield func(Leader, error) bool) {
		var last Leader
		first := true
		for state, err := range e.mutex.session.client.ObserveLock(ctx, e.mutex.name) {
			current := leaderFromState(state)
			unchanged := current.Token == last.Token && string(current.Value) == string(last.Value)
			if !first && err == nil && unchanged {
				continue
			}
			first = false
			last = current
			if !yield(current, err) {
				return
			}
		}
	}
}

func leaderFromState(state client.LockState) Leader {
	holders := state.Holders()
	if len(holders) == 0 {
		return Leader{}
	}
	h := holders[0]
	return Leader{Value: h.Value, Owner: h.Owner, Token: h.Token}
}
