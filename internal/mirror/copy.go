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
	"github.com/kvd-io/kvd/internal/follow"
)

// Differences counts keys by how a copy affects them in the target.
type Differences struct {
	Added, Changed, Deleted, Same uint64

	expired     uint64 // deleted keys whose TTL has elapsed in the source
	overwritten uint64 // changed keys whose value differs
	reverted    uint64 // overwritten keys that the source has not written since the cursor's revision
	own         uint64 // changed or deleted keys that clients have written to the target
	firstOwn    string // one of them
}

// ErrWouldReplace means that a copy might destroy data that only the target has.
var ErrWouldReplace = errors.New("refusing to continue: the target may be the wrong cluster, or the source may have lost its keys")

const (
	// targetHoldTime is how long the target keeps its history for a copy whose process has died.
	targetHoldTime = 5 * time.Minute
	// closeTimeout bounds the request that releases the target's history hold.
	closeTimeout = 5 * time.Second
	// flushAtOps and flushAtBytes are the size at which pending changes are written, even if more are waiting.
	flushAtOps   = 5000
	flushAtBytes = 4 << 20
	// cursorKeepAliveInterval is how often a copy writes the cursor while it finds no differences, so that no other
	// process takes over.
	cursorKeepAliveInterval = takeoverDelay / 5
)

// Compare is a dry run: it returns what a copy would change.
func Compare(ctx context.Context, source, target *client.Client) (Differences, error) {
	target, err := target.Admin().ConnectAsMirror()
	if err != nil {
		return Differences{}, err
	}
	defer func() { _ = target.Close() }()

	m := &mirror{source: source, target: target}
	rev, err := source.Internal().CurrentRevision(ctx)
	if err != nil {
		return Differences{}, fmt.Errorf("query the source: %w", err)
	}
	if err := m.readClusters(ctx, rev, false /* createSpaces */); err != nil {
		return Differences{}, err
	}
	m.lease.Store(m.partitions[0].cursor.leaseID())
	if err := m.loadLeases(ctx, rev); err != nil {
		return Differences{}, err
	}

	diff, _, err := m.compareKeys(ctx, rev, nil /* onDifference */)
	return diff, err
}

// copyKeys makes the target's keys match the source's current keys, and returns the source revision that it copied. If
// checkLoss is set, it fails with ErrWouldReplace rather than destroy what may be the only copy of some data.
//
// A copy has four steps:
//
//  1. Hold the history of both clusters, so that compaction cannot interrupt the scans, and choose the source revision.
//  2. Close the target to writers (see claimTarget). Set every partition's cursor to StateCopying, and close the target to
//     readers. If the process dies now, the next one compares all keys again.
//  3. Scan both clusters and write the differences. If the source has a=1, b=2 and the target has b=1, c=3, the copy
//     adds a, changes b and deletes c.
//  4. Open the target to readers, and set every cursor to StateFollowing at the chosen revision.
func (m *mirror) copyKeys(
	ctx context.Context, f *follow.Follower, checkLoss bool,
) (rev uint64, last follow.LastChanges, err error) {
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

	rev, err = m.source.Internal().CurrentRevision(ctx)
	if err != nil {
		return 0, nil, err
	}
	// The watch starts after rev, so the copy must cover every partition that existed at rev.
	if err := m.readClusters(ctx, rev, true); err != nil {
		return 0, nil, err
	}
	if err := m.loadLeases(ctx, rev); err != nil {
		return 0, nil, err
	}

	if err := m.checkCanAuthenticate(ctx); err != nil {
		return 0, nil, err
	}
	if checkLoss {
		if err := m.checkOwnAccess(ctx); err != nil {
			return 0, nil, m.reopenIfRejected(ctx, err)
		}
	}
	keysUpTo, err := m.claimTarget(ctx, rev, checkLoss)
	if err != nil {
		return 0, nil, m.reopenIfRejected(ctx, err)
	}

	copying := Cursor{
		SourceID:     m.sourceID,
		SourceName:   m.opts.SourceName,
		TargetName:   m.opts.TargetName,
		State:        StateCopying,
		Lease:        formatLease(m.lease.Load()),
		Access:       m.mirrorsAccess(),
		Versions:     true,
		RenewalsUpTo: rev,
		StoredTTLs:   true,
		KeysUpTo:     keysUpTo,
	}

	// Readers use the first partition's cursor to tell whether the whole target is consistent. So change this cursor first
	// when the copy begins, and last when it ends.
	for _, p := range m.partitions {
		if err := p.writeWithCursor(ctx, m.target, nil /* ops */, copying); err != nil {
			return 0, nil, err
		}
		m.phase = phaseActive
	}
	m.closedTarget = false
	m.history = m.history.afterCopyBegan()
	if err := m.setSyncing(ctx, true); err != nil {
		return 0, nil, err
	}

	// Users come first, because leases have owners.
	m.accessPolledAt = time.Time{}
	if err := m.pollAccess(ctx); err != nil {
		return 0, nil, err
	}
	if err := m.ensureAuthentication(ctx); err != nil {
		return 0, nil, err
	}

	diff, last, err := m.compareKeys(ctx, rev, m.copyChange)
	if err != nil {
		return 0, nil, err
	}
	if err := m.grantLeases(ctx); err != nil {
		return 0, nil, err
	}
	for _, p := range m.partitions {
		if err := m.flushPartition(ctx, p, p.cursor); err != nil {
			return 0, nil, err
		}
	}
	if err := m.setSyncing(ctx, false); err != nil {
		return 0, nil, err
	}

	for _, p := range slices.Backward(m.partitions) {
		next := p.cursor
		next.State = StateFollowing
		if err := m.flushPartition(ctx, p, next.movedTo(rev, last)); err != nil {
			return 0, nil, err
		}
	}

	m.leases.complete = true
	m.opts.reportf("copied %d keys and deleted %d; %d were unchanged", diff.Added+diff.Changed, diff.Deleted, diff.Same)
	return rev, last, nil
}

// copyChange buffers a change, and flushes the partition when the batch is full.
func (m *mirror) copyChange(ctx context.Context, p *partition, e *client.Event) error {
	p.setPending(e)
	if len(p.pending) < flushAtOps && p.pendingBytes < flushAtBytes {
		return nil
	}
	return m.writePending(ctx, p)
}

// compareKeys compares the target's keys with the source's keys at rev. For each difference, it calls onDifference, if not
// nil, with the change that the target needs. last holds the most recently modified source key.
func (m *mirror) compareKeys(
	ctx context.Context, rev uint64, onDifference func(context.Context, *partition, *client.Event) error,
) (diff Differences, last follow.LastChanges, err error) {
	var newest client.KeyValue
	for _, p := range m.partitions {
		sourceKeys := m.readPartitionKeys(ctx, m.source, p, p.sourceTag, client.AtRevision(rev))
		targetKeys := m.readPartitionKeys(ctx, m.target, p, p.targetTag)
		for pair, err := range PairKeys(sourceKeys, targetKeys) {
			if err == nil && onDifference != nil {
				err = m.keepCursorAlive(ctx)
			}
			if err != nil {
				return diff, nil, err
			}

			key := p.sourceTag + pair.Key
			if pair.Want != nil && pair.Want.ModRevision > newest.ModRevision {
				newest = client.KeyValue{Key: key, ModRevision: pair.Want.ModRevision}
			}
			if pair.Want != nil {
				pair.Want.Key = key
			}
			m.countLoss(&diff, p, pair)

			event := &client.Event{}
			switch {
			case pair.Want == nil:
				diff.Deleted++
				event.Deleted = true
			case pair.Have == nil:
				diff.Added++
				event.KV = *pair.Want
			case m.hasMetadata(pair.Want, pair.Have) && bytes.Equal(pair.Want.Value, pair.Have.Value):
				diff.Same++
				continue
			default:
				diff.Changed++
				event.KV = *pair.Want
			}

			if onDifference == nil {
				continue
			}
			event.KV.Key = key
			if err := onDifference(ctx, p, event); err != nil {
				return diff, nil, err
			}
		}
	}

	if newest.ModRevision > 0 {
		last.Add(follow.NewLastChange(newest.Key, newest.ModRevision, false /* deleted */))
	}
	return diff, last, nil
}

// keepCursorAlive writes the unchanged cursor once per cursorKeepAliveInterval.
func (m *mirror) keepCursorAlive(ctx context.Context) error {
	if time.Since(m.lastWrite) <= cursorKeepAliveInterval {
		return nil
	}
	m.lastWrite = time.Now()
	return m.partitions[0].writeWithCursor(ctx, m.target, nil /* ops */, m.partitions[0].cursor)
}

// readPartitionKeys iterates over a partition's keys in one cluster, with the tag stripped.
func (m *mirror) readPartitionKeys(
	ctx context.Context, c *client.Client, p *partition, tag string, opts ...client.RangeOption,
) iter.Seq2[client.KeyValue, error] {
	return func(yield func(client.KeyValue, error) bool) {
		for _, r := range p.ranges(tag) {
			for kv, err := range c.Range(ctx, append(r, opts...)...) {
				if err != nil {
					yield(kv, err)
					return
				}
				skippedLease := p.skipLeased && kv.Lease != 0 && c == m.source
				if !p.copiesKey(kv.Key, tag) || skippedLease {
					continue
				}

				kv.Key = strings.TrimPrefix(kv.Key, tag)
				if !yield(kv, nil) {
					return
				}
			}
		}
	}
}
