package mirror

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/follow"
)

// Differences counts the keys that a copy changes in the target, and those that are the same already.
type Differences struct {
	Added, Changed, Deleted, Same uint64

	overwritten uint64 // changed keys whose value differs
	reverted    uint64 // overwritten keys that the source has not written since the cursor's revision
	unmirrored  uint64 // overwritten or deleted keys that the target wrote after the source had stopped following it
}

// ErrWouldReplace means that a copy might destroy data that only the target has.
var ErrWouldReplace = errors.New("refusing to continue: the target may be the wrong cluster, or the source may have lost its keys")

const (
	// targetHoldTime is how long the target keeps its history for a copy whose process has died.
	targetHoldTime = 5 * time.Minute
	// closeTimeout bounds the request that lets the target drop its history again.
	closeTimeout = 5 * time.Second
	// flushAtOps and flushAtBytes are the size at which pending changes are written, even if more are waiting.
	flushAtOps   = 5000
	flushAtBytes = 4 << 20
	// cursorKeepAliveInterval is how often a copy writes the cursor while it finds no differences, so that no other
	// process takes over.
	cursorKeepAliveInterval = takeoverDelay / 5
)

// Compare returns what a copy would change, and changes nothing.
func Compare(ctx context.Context, source, target *client.Client) (Differences, error) {
	m := &mirror{source: source, target: target}
	rev, err := follow.CurrentRevision(ctx, source)
	if err != nil {
		return Differences{}, fmt.Errorf("query the source: %w", err)
	}
	if err := m.readClusters(ctx, rev, false); err != nil {
		return Differences{}, err
	}
	m.lease.Store(m.partitions[0].cursor.leaseID())
	if err := m.loadLeases(ctx, rev); err != nil {
		return Differences{}, err
	}

	d, _, err := m.compareKeys(ctx, rev, nil)
	return d, err
}

// copyKeys copies all present keys of the source to the target, deletes the others there, and returns the source's revision.
// With checkLoss, it fails with ErrWouldReplace instead of destroying what may be the last copy of data.
func (m *mirror) copyKeys(ctx context.Context, f *follow.Follower, checkLoss bool) (rev uint64, last follow.LastChanges, err error) {
	if err := f.HoldHistory(ctx); err != nil {
		return 0, nil, fmt.Errorf("hold history on the source: %w", err)
	}
	hold, err := m.target.Admin().HoldHistory(ctx, client.HoldFor(targetHoldTime))
	if err != nil {
		return 0, nil, fmt.Errorf("hold history on the target: %w", err)
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeTimeout)
		defer cancel()
		_ = hold.Close(ctx) // if this fails, the hold expires by itself
	}()

	rev, err = follow.CurrentRevision(ctx, m.source)
	if err != nil {
		return 0, nil, err
	}
	// Following starts after this revision, so the copy needs the partitions of all keys until then.
	if err := m.readClusters(ctx, rev, true); err != nil {
		return 0, nil, err
	}
	if err := m.loadLeases(ctx, rev); err != nil {
		return 0, nil, err
	}

	if checkLoss {
		if err := m.checkLoss(ctx, rev); err != nil {
			return 0, nil, err
		}
	}
	if err := m.protectTarget(ctx); err != nil {
		return 0, nil, err
	}

	copying := Cursor{SourceID: m.sourceID, SourceName: m.opts.SourceName, TargetName: m.opts.TargetName, State: StateCopying, Lease: formatLease(m.lease.Load())}
	copying.Access = m.mirrorsAccess()
	copying.Versions = m.copiesVersions()
	copying.RenewalsUpTo = rev

	// Readers use the first partition's cursor to tell whether the whole target is consistent. So change this cursor first
	// when the copy begins, and last when it ends.
	for _, p := range m.partitions {
		if err := p.writeWithCursor(ctx, m.target, nil, copying); err != nil {
			return 0, nil, err
		}
		m.started = true
	}
	m.rolledBack = false

	// Users come first, because leases have owners.
	m.accessPolledAt = time.Time{}
	if err := m.pollAccess(ctx); err != nil {
		return 0, nil, err
	}

	d, last, err := m.compareKeys(ctx, rev, m.copyChange)
	if err == nil {
		err = m.grantLeases(ctx)
	}
	if err != nil {
		return 0, nil, err
	}

	for _, p := range slices.Backward(m.partitions) {
		next := p.cursor
		next.State = StateFollowing
		if err := m.flushPartition(ctx, p, next.movedTo(rev, last)); err != nil {
			return 0, nil, err
		}
	}

	m.ttls.complete = true
	m.opts.reportf("copied %d keys and deleted %d; %d were unchanged", d.Added+d.Changed, d.Deleted, d.Same)
	return rev, last, nil
}

// copyChange adds a difference to the pending changes, and writes these once they are a batch.
func (m *mirror) copyChange(ctx context.Context, p *partition, e *client.Event) error {
	p.setPending(e)
	if len(p.pending) < flushAtOps && p.pendingBytes < flushAtBytes {
		return nil
	}
	return m.writePending(ctx, p)
}

// compareKeys compares the target's keys with those that the source had at a revision. For each difference, it calls
// onDifference, if there is one, with the change that the target needs. last is the last change before the revision.
func (m *mirror) compareKeys(
	ctx context.Context, rev uint64, onDifference func(context.Context, *partition, *client.Event) error,
) (d Differences, last follow.LastChanges, err error) {
	var newest client.KeyValue
	for _, p := range m.partitions {
		for pair, err := range PairKeys(m.readPartitionKeys(ctx, m.source, p, p.sourceTag, client.AtRevision(rev)),
			m.readPartitionKeys(ctx, m.target, p, p.targetTag)) {
			if err == nil && onDifference != nil {
				err = m.keepCursorAlive(ctx)
			}
			if err != nil {
				return d, nil, err
			}

			key := p.sourceTag + pair.Key
			if pair.Want != nil && pair.Want.ModRevision > newest.ModRevision {
				newest = client.KeyValue{Key: key, ModRevision: pair.Want.ModRevision}
			}
			if pair.Want != nil {
				pair.Want.Key = key
			}
			m.countLoss(&d, p, pair)

			e := &client.Event{}
			switch {
			case pair.Want == nil:
				d.Deleted++
				e.Deleted = true
			case pair.Have == nil:
				d.Added++
				e.KV = *pair.Want
			case m.hasMetadata(pair.Want, pair.Have) && bytes.Equal(pair.Want.Value, pair.Have.Value):
				d.Same++
				continue
			default:
				d.Changed++
				e.KV = *pair.Want
			}

			if onDifference == nil {
				continue
			}
			e.KV.Key = key
			if err := onDifference(ctx, p, e); err != nil {
				return d, nil, err
			}
		}
	}

	if newest.ModRevision > 0 {
		last.Add(follow.NewLastChange(newest.Key, newest.ModRevision, false))
	}
	return d, last, nil
}

// keepCursorAlive writes the unchanged cursor once per cursorKeepAliveInterval.
func (m *mirror) keepCursorAlive(ctx context.Context) error {
	if time.Since(m.lastWrite) <= cursorKeepAliveInterval {
		return nil
	}
	m.lastWrite = time.Now()
	return m.partitions[0].writeWithCursor(ctx, m.target, nil, m.partitions[0].cursor)
}

// readPartitionKeys returns the keys of a partition in a cluster, without the tag that the partition has there.
func (m *mirror) readPartitionKeys(
	ctx context.Context, c *client.Client, p *partition, tag string, opts ...client.RangeOption,
) iter.Seq2[client.KeyValue, error] {
	return func(yield func(client.KeyValue, error) bool) {
		for _, r := range p.ranges(tag) {
			for kv, err := range c.Range(ctx, append(r, opts...)...) {
				skippedLease := p.skipLeased && kv.Lease != 0 && c == m.source
				if err == nil && (!p.copiesKey(kv.Key, tag) || skippedLease) {
					continue
				}
				kv.Key = strings.TrimPrefix(kv.Key, tag)
				if !yield(kv, err) || err != nil {
					return
				}
			}
		}
	}
}
