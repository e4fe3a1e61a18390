package leases

import (
	"context"
	"fmt"
	"slices"
	"time"
)

// A renewal changes only the leader's in-memory timer, yet no later leader may expire the lease early. That holds for a
// lease without a checkpoint in the log, because a new leader gives it its full TTL. So KeepAlive takes these steps:
//
//  1. Restart the timers.
//  2. Wait until the leases' checkpoints, if any, are cleared (see checkpointState).
//  3. Prove that this replica still leads.
//  4. Check that the timers of step 1 belong to the current term. If not, start over.

// maxSharedClearWait limits how long renewals that must clear a checkpoint delay the other renewals in the same request. A
// slow log must not cause a client's short leases to expire.
const maxSharedClearWait = 200 * time.Millisecond

// Unconfirmed is returned by KeepAlive instead of a TTL if the lease's checkpoint is not cleared yet, its expiry is not
// committed yet, or it has appeared during the call. The client has to retry the renewal.
const Unconfirmed time.Duration = -1

// KeepAlive restarts the TTLs of leases, and returns them: 0 for each lease that has ended or does not exist, and
// possibly Unconfirmed. The caller has to check that the shard owned the leases' slots all the time. It fails with the
// same errors as Replica.Linearize. After an error, the leases may have been renewed or not.
func (l *Lessor) KeepAlive(ctx context.Context, leases []uint64) ([]time.Duration, error) {
	ttls, err := l.renew(ctx, leases)
	if err != nil {
		return nil, err
	}
	return ttls, l.renewKeyTTLs(ctx, leases, ttls)
}

// renew implements KeepAlive for the leases that exist.
func (l *Lessor) renew(ctx context.Context, leases []uint64) ([]time.Duration, error) {
	for {
		// Renew first: the TTLs restart now, but the caller must not rely on that before Linearize has proved that there was no
		// later leader, which could have ended the leases or written checkpoints.
		renewedIn, outdated, missing := l.timers.renew(leases)
		outdated, err := l.awaitCleared(ctx, outdated, len(outdated) < len(leases))
		if err != nil {
			return nil, err
		}

		if err := l.replica.Linearize(ctx); err != nil {
			return nil, err
		}
		term, err := l.replica.AwaitLeadership(ctx)
		if err != nil {
			return nil, err
		}

		// Read the TTLs before the final term check, because stopped timers forget which expirations were proposed.
		ttls := l.timers.ttls(leases)
		if term == renewedIn && l.timers.runningTerm() == term {
			markUnconfirmed(ttls, leases, outdated, missing)
			return ttls, nil
		}

		// The timers of this term start from the checkpoints in the log, and have not seen the renewal.
		if err := l.awaitTimers(ctx); err != nil {
			return nil, err
		}
	}
}

// markUnconfirmed replaces the TTLs of live leases by Unconfirmed if they have an outdated checkpoint, or had no timer to
// restart. The latter may have taken over a key's TTL since, with only its remaining time.
func markUnconfirmed(ttls []time.Duration, leases []uint64, outdated []*timer, missing []uint64) {
	ids := slices.Clone(missing)
	for _, l := range outdated {
		ids = append(ids, l.id)
	}
	slices.Sort(ids)
	for i, id := range leases {
		if _, found := slices.BinarySearch(ids, id); found && ttls[i] != 0 {
			ttls[i] = Unconfirmed
		}
	}
}

// awaitCleared waits until the checkpoints of renewed leases are cleared, or the timers stop. If the request is shared
// with other leases, it waits for at most maxSharedClearWait, and returns the leases that still have a checkpoint.
func (l *Lessor) awaitCleared(ctx context.Context, outdated []*timer, shared bool) ([]*timer, error) {
	if len(outdated) == 0 {
		return nil, nil
	}

	var timeout <-chan time.Time
	if shared {
		timeout = time.After(maxSharedClearWait)
	}

	for {
		left, changed := l.timers.uncleared(outdated)
		if len(left) == 0 {
			return nil, nil
		}
		select {
		case <-changed:
			outdated = left
		case <-timeout:
			return left, nil
		case <-ctx.Done():
			return nil, fmt.Errorf("clear lease checkpoints: %w", context.Cause(ctx))
		}
	}
}

// awaitTimers waits until the timers run in the current term. It fails if the replica does not lead.
func (l *Lessor) awaitTimers(ctx context.Context) error {
	for {
		started := l.timers.changed.Wait()
		changed := l.replica.LeadershipChanged()
		term, err := l.replica.AwaitLeadership(ctx)
		if err != nil || l.timers.runningTerm() == term {
			return err
		}
		select {
		case <-started:
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("wait for the lease timers: %w", context.Cause(ctx))
		}
	}
}
