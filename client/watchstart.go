package client

import (
	"context"
	"errors"
	"math"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/notify"
)

// A watch without FromRevision and Initial starts at the call, and so do a backup and a mirror's copy. Each shard assigns its own
// revisions, so the client has to find one that separates past from future on all of them:
//
//  1. Each leader reports its present revision. The highest is at least that of every acknowledged write to the keys.
//  2. A read at that revision closes it on each shard, so every later write gets a higher one.
//
// A linearizable range would yield such a revision too. But on busy keys it delays the writers with latches, and on idle keys
// its revision may be about to be compacted.

// pinWatchStart checks the options, and gives a watch that starts or ends at the call its revision. It leaves nothing running.
func (c *Client) pinWatchStart(ctx context.Context, o *watchOptions) error {
	if err := c.checkWatch(o); err != nil {
		return err
	}
	o.startsAtCall = o.fromRevision == 0 && !o.includeInitial
	endsAtCall := o.endRevision() == 0
	if !o.startsAtCall && !endsAtCall {
		return nil
	}

	// A client that has never reached the cluster fails after Config.Timeout. Otherwise a watch waits through an outage.
	retry := c.cluster.NewRetryUntil(ctx, time.Now().Add(endlessTimeout))
	if _, err := c.tableFor(ctx, retry); err != nil {
		return err
	}
	present, err := c.closePresent(ctx, retry, o.span(), true /* awaitsShards */)
	if err != nil {
		return err
	}

	if o.startsAtCall {
		o.fromRevision = present + 1
	}
	if endsAtCall {
		o.untilRevision = present
	}
	return nil
}

// CurrentRevision returns a revision that covers all acknowledged writes, and none that is sent after it returns. It delays no
// writer, but costs up to one log entry on each shard. It requires the permissions of a range over all keys, and returns its errors.
func (in Internal) CurrentRevision(ctx context.Context) (uint64, error) {
	c := in.client
	all := applyRangeOptions([]RangeOption{IncludeReserved()})
	present, err := c.closePresent(ctx, c.cluster.NewRetry(ctx), all.span(), false /* awaitsShards */)
	if err != nil {
		return 0, &Error{Op: "query the current revision", Err: err}
	}
	return present, nil
}

// closePresent returns a revision that covers all acknowledged writes to a span, and none that is sent after it returns. If
// awaitsShards is set, an attempt outlasts an outage.
func (c *Client) closePresent(ctx context.Context, retry *cluster.Retry, sp span, awaitsShards bool) (uint64, error) {
	for {
		present, err := c.tryClosePresent(ctx, sp, awaitsShards)
		switch {
		case err == nil:
			return present, nil
		case c.cluster.Closing():
			return 0, ErrClosed
		case !mayResolveItself(err):
			return 0, err
		}

		pause := retry.NextPause()
		if !awaitsShards && pause >= retry.TimeLeft() {
			return 0, err
		}
		if err := notify.Pause(ctx, pause); err != nil {
			return 0, err
		}
	}
}

// mayResolveItself reports whether another attempt of closePresent is useful. A node's clock may lag behind the revision, and a
// manual compaction may overtake it.
func mayResolveItself(err error) bool {
	timedOut := errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, ErrOverloaded)
	return isOvertaken(err) || timedOut || errors.Is(err, ErrUnavailable) || errors.Is(err, ErrRevisionAhead)
}

// tryClosePresent is one attempt of closePresent.
func (c *Client) tryClosePresent(ctx context.Context, sp span, awaitsShards bool) (present uint64, err error) {
	err = c.retryIfSlotsMoved(ctx, func(r *cluster.Retry) error {
		groups, err := c.groupsFor(ctx, r, sp)
		if err != nil {
			return err
		}

		// No change is above this revision, so the shards need not search for one.
		set := readSet{groups: groups, span: sp, awaitsShards: awaitsShards}
		_, present, err = c.queryIfChanged(ctx, &set, math.MaxUint64, 0 /* latchID */)
		return err
	})
	if err != nil {
		return 0, err
	}

	read := rangeOptions{limit: 1, keysOnly: true}
	read.AtRevision = present
	s, err := c.scanSpan(ctx, &read, sp, nil /* revisions */)
	if err != nil {
		return 0, err
	}
	defer s.close()

	// The first key is known only when all shards have responded.
	if _, err := s.next(); err != nil {
		return 0, err
	}
	c.cluster.ObserveReadRevision(present)
	return present, nil
}
