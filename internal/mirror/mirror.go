// Package mirror asynchronously replicates a source cluster to a target cluster, using only the client API.
//
// [Follow] first compares both clusters and copies the keys that differ. It then applies the source's changes to the
// target in order. Each transaction also writes the [Cursor], which records the source revision, so the target reflects a
// single source revision even after a crash. [Promote] stops replication and makes the target writable.
//
// A transaction cannot mix ordinary keys with the keys of other APIs, such as etcd or Consul. The keys are therefore split
// into partitions, each with its own transactions and cursor.
package mirror

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/internal/notify"
)

const (
	// DefaultHistoryHold is the default of Options.HistoryHold.
	DefaultHistoryHold = time.Hour
	// cursorInterval is how often the cursor moves while there are no changes.
	cursorInterval = time.Second
	// writeTimeout bounds the time to write the pending changes to the target.
	writeTimeout = time.Minute
	// leaseTTL is how long session keys survive in the target after the mirror stops renewing its lease.
	leaseTTL = time.Minute
	// takeoverDelay is how long the cursor must remain unchanged before another process takes over.
	takeoverDelay = 15 * time.Second
)

// Options configure Follow.
type Options struct {
	// SourceName and TargetName name the clusters in messages, in the cursor and in metrics.
	SourceName, TargetName string
	// HistoryHold is how long the source keeps its history for a mirror that is down. 0 means DefaultHistoryHold.
	HistoryHold time.Duration
	// AllowReplace allows Follow to proceed despite ErrWouldReplace, and to follow again after a promotion.
	AllowReplace bool
	// Access sets whether users, roles, tokens and quotas are mirrored. If it is nil, a new mirror does so, and an existing or
	// reversed one keeps its setting.
	Access *bool
	// OnStored is called with each new cursor.
	OnStored func(Cursor)
	// Report passes a message to the operator.
	Report func(message string)
}

func (o *Options) reportf(format string, args ...any) {
	if o.Report != nil {
		o.Report(fmt.Sprintf(format, args...))
	}
}

var (
	// ErrPromoted means that the target was promoted and no longer follows a source.
	ErrPromoted = errors.New("the cluster was promoted, so it needs no mirror. " +
		"To make it a standby again, and lose all writes that only it has, run 'kvctl mirror follow --replace'")
	// ErrSameCluster means that source and target are one cluster.
	ErrSameCluster = errors.New("source and target are the same cluster")
	// ErrCycle means that the source follows the target already. If both followed each other, neither would take writes.
	ErrCycle = errors.New("the other cluster is a mirror of this one")
	// ErrUnmirrorable means that the target could not get all keys of the source.
	ErrUnmirrorable = errors.New("the source has a key that cannot be mirrored")
)

// fatalErrors make Follow return instead of retrying.
var fatalErrors = []error{
	ErrPromoted, ErrSameCluster, ErrCycle, ErrWouldReplace, ErrUnprotected, ErrUnmirrorable, client.ErrDenied, client.ErrUnauthenticated,
}

// mirror holds the state of one Follow call. It implements follow.Sink, so follow.Run drives it:
//
//  1. Resume reads the target's cursors and returns the source revision after which to watch. If it cannot continue at the
//     cursor, it first copies all keys that differ.
//  2. Write receives the watched changes and buffers them by partition. It flushes only between source revisions.
//  3. flush writes the buffered changes with the cursors. It then polls for what the watch does not deliver: users and
//     quotas (access.go), lease renewals (leasecopies.go), and deadlines that have moved (ttl.go).
//  4. After an error that is not fatal, the cycle restarts at step 1, which discards the buffered changes.
//
// Several processes may mirror to one target without a lock, because every transaction is a compare-and-swap on a cursor.
// The process that loses gets errOtherMirror, and stands by until the cursor stops moving.
type mirror struct {
	source, target *client.Client
	opts           Options
	sourceID       string       // follow.HistoryID of the source
	targetID       string       // cluster ID of the target
	partitions     []*partition // the first holds the ordinary keys

	receivedUpTo      uint64    // all changes of the source up to this revision are written or pending
	lastWrite         time.Time // when a cursor was last written
	ownCursorRevision uint64    // ModRevision of CursorKey before the last failure

	phase      phase
	history    historyState
	targetMode client.Identity // as of the last Resume
	// closedTarget is set while the target is read-only only so that this process can compare its keys.
	closedTarget bool

	// reversed is the source's own cursor, if it followed the target before.
	reversed *Cursor

	lease        atomic.Uint64 // the target's lease for session keys; 0 until needed
	expiredLease atomic.Uint64 // the last value of lease that has expired
	leases       leaseCopies
	scan         ttlScan

	accessPolledAt time.Time
	accessFailure  error // result of the last poll

	progress progressReports
}

// Follow makes the target follow the source, until ctx is done or the target is promoted. It requires the backup
// permission on the source, and the admin permission on the target. If several processes call Follow for the same
// clusters, one is active and the others stand by.
//
// Errors: ErrPromoted, ErrSameCluster, ErrCycle, ErrWouldReplace, ErrUnprotected, ErrUnmirrorable and ErrDenied; and
// ErrUnavailable if the target is unreachable at startup.
func Follow(ctx context.Context, source, target *client.Client, opts Options) error {
	if opts.HistoryHold == 0 {
		opts.HistoryHold = DefaultHistoryHold
	}
	target, err := target.Admin().ConnectAsMirror()
	if err != nil {
		return err
	}
	defer func() { _ = target.Close() }()

	targetMap, err := target.Admin().ClusterMap(ctx)
	if err != nil {
		return err
	}
	m := &mirror{
		source:   source,
		target:   target,
		opts:     opts,
		targetID: targetMap.ClusterID,
	}

	ctx, cancel := context.WithCancel(ctx)
	var background sync.WaitGroup
	defer background.Wait()
	defer cancel()
	background.Go(func() { m.renewLease(ctx) })

	return follow.Run(ctx, source, m, follow.Options{
		Owner:            holdOwner(m.targetID),
		HistoryHold:      opts.HistoryHold,
		ProgressInterval: cursorInterval,
		Reportf:          opts.reportf,
		OutageErrors:     []error{client.ErrUnavailable},
		IsFatal: func(err error) bool {
			m.noteFailure(err)
			for _, fatal := range fatalErrors {
				if errors.Is(err, fatal) {
					return true
				}
			}
			return false
		},
	})
}

// noteFailure records what an error means for the next call of Resume.
func (m *mirror) noteFailure(err error) {
	if follow.IsRollback(err) {
		m.history = m.history.afterRollbackError()
	}
	if errors.Is(err, errOtherMirror) {
		m.phase = m.phase.afterConflict()
	}
	if m.phase.isWaiting() || errors.Is(err, client.ErrLeaseNotFound) {
		m.leases.complete = false
	}
}

// readClusters reads both cluster maps and extends m.partitions to cover every source key at rev, where 0 means the latest
// revision. If createSpaces is set, it creates missing keyspaces in the target.
func (m *mirror) readClusters(ctx context.Context, rev uint64, createSpaces bool) error {
	sourceTags, err := m.listTags(ctx, m.source, rev)
	if err != nil {
		return fmt.Errorf("query the source: %w", err)
	}
	targetTags, err := m.listTags(ctx, m.target, 0 /* rev */)
	if err != nil {
		return fmt.Errorf("query the target: %w", err)
	}

	source, err := m.source.Admin().LatestClusterMap(ctx)
	if err != nil {
		return fmt.Errorf("query the source: %w", err)
	}
	target, err := m.target.Admin().LatestClusterMap(ctx)
	if err != nil {
		return fmt.Errorf("query the target: %w", err)
	}
	if source.ClusterID == target.ClusterID {
		return ErrSameCluster
	}

	// The source's cursor key may be unreadable for this user, or hold an unrelated value.
	c, _, err := readCursor(ctx, m.source, CursorKey)
	if errors.As(err, new(*client.Error)) && !errors.Is(err, client.ErrDenied) {
		return fmt.Errorf("query the source: %w", err)
	}
	if c.SourceID == follow.HistoryID(target) {
		if c.State != StatePromoted {
			return ErrCycle
		}
		m.reversed = &c
	}

	m.sourceID = follow.HistoryID(source)
	return m.findPartitions(ctx, append(sourceTags, targetTags...), source, target, createSpaces)
}

// Resume implements follow.Sink. It continues at the cursor if the target is a consistent copy and the source still has the
// changes since. Otherwise it compares all keys.
func (m *mirror) Resume(ctx context.Context, f *follow.Follower) (uint64, follow.LastChanges, error) {
	if m.phase.isWaiting() {
		if err := m.awaitTakeover(ctx); err != nil {
			return 0, nil, err
		}
	}

	// Read the mode before the cursors. If a promotion has made the target writable, they then show that.
	var err error
	m.targetMode, err = m.target.Admin().WhoAmI(ctx)
	if err != nil {
		return 0, nil, fmt.Errorf("query the target: %w", err)
	}

	if len(m.partitions) > 0 {
		m.ownCursorRevision = m.partitions[0].cursorRevision
	}
	m.partitions = nil // read all cursors again
	err = m.readClusters(ctx, 0 /* rev */, true /* createSpaces */)
	if len(m.partitions) > 0 && m.partitions[0].cursorRevision != m.ownCursorRevision {
		m.leases.complete = false // another process may have granted copies
	}
	if err != nil {
		return 0, nil, err
	}

	cursor := m.partitions[0].cursor
	replace := m.opts.AllowReplace && m.phase == phaseStarting
	if cursor.State == StatePromoted && !replace {
		return 0, nil, ErrPromoted
	}
	expired, err := m.adoptLease(ctx, cursor.leaseID())
	if err != nil {
		return 0, nil, err
	}

	sameHistory := cursor.SourceID == m.sourceID && !cursor.RolledBack
	isExactCopy := sameHistory && cursor.State == StateFollowing && m.targetMode.Standby
	if isExactCopy && !m.history.requiresCopy() {
		if err := m.resumeAt(ctx, cursor.Revision, expired); err != nil {
			return 0, nil, err
		}
		return cursor.Revision, cursor.lastChanges(), nil
	}

	rev, last, err := m.copyKeys(ctx, f, !replace /* checkLoss */)
	if err != nil {
		return 0, nil, err
	}
	m.receivedUpTo = rev
	m.history = historyIntact
	m.phase = phaseActive
	return rev, last, nil
}

// resumeAt prepares to apply the source's changes after rev without a copy. sessionsExpired is the result of adoptLease.
func (m *mirror) resumeAt(ctx context.Context, rev uint64, sessionsExpired bool) error {
	if err := m.protectTarget(ctx); err != nil {
		return err
	}
	m.closedTarget = false
	m.receivedUpTo = rev
	m.phase = phaseActive
	m.partitions[0].cursor.Access = m.mirrorsAccess()
	m.scan.needed = true
	if err := m.ensureAuthentication(ctx); err != nil {
		return err
	}

	err := m.repairOnResume(ctx, sessionsExpired)
	if errors.Is(err, client.ErrCompacted) {
		m.HistoryLost(ctx, err.Error())
	}
	return err
}

// mirrorsAccess resolves Options.Access.
func (m *mirror) mirrorsAccess() bool {
	c := m.partitions[0].cursor
	inactive := c.State == "" || c.State == StatePromoted
	switch {
	case m.opts.Access != nil:
		return *m.opts.Access
	case m.reversed != nil && inactive:
		return m.reversed.Access
	default:
		return c.Access || c.State == ""
	}
}

// awaitTakeover waits until the cursor has not changed for takeoverDelay, which indicates that the active process has
// stopped.
func (m *mirror) awaitTakeover(ctx context.Context) error {
	var last uint64
	for {
		c, rev, err := readCursor(ctx, m.target, CursorKey)
		if err != nil {
			return err
		}
		if rev == last || c.State == StatePromoted {
			m.phase = m.phase.afterTakeover()
			return nil
		}
		last = rev
		if notify.Pause(ctx, takeoverDelay) != nil {
			return ctx.Err()
		}
	}
}

// HistoryLost implements follow.Sink.
func (m *mirror) HistoryLost(_ context.Context, cause string) {
	since := client.TimeOf(m.receivedUpTo).UTC().Format(time.RFC3339)
	m.opts.reportf("the source no longer has the changes after %s; comparing all keys: %s", since, cause)
	m.history = m.history.afterLoss()
}

// Write implements follow.Sink. It batches changes while more are queued, to minimize the number of transactions.
func (m *mirror) Write(ctx context.Context, f *follow.Follower, update client.Update, more bool) error {
	events := update.Events
	for len(events) > 0 {
		n := 1 // events of the first revision, which must be written together
		for n < len(events) && events[n].KV.ModRevision == events[0].KV.ModRevision {
			n++
		}

		newPartition := slices.ContainsFunc(events[:n], func(e *client.Event) bool { return m.partitionOf(e.KV.Key) == nil })
		if newPartition || !m.fitsInTxn(events[:n]) {
			if err := m.flush(ctx, f); err != nil {
				return err
			}
		}
		if newPartition {
			if err := m.readClusters(ctx, events[0].KV.ModRevision, true /* createSpaces */); err != nil {
				return err
			}
		}

		for _, e := range events[:n] {
			m.addChange(e)
		}
		f.RecordReceived(events[:n])
		m.receivedUpTo = events[0].KV.ModRevision
		events = events[n:]
	}
	m.receivedUpTo = max(m.receivedUpTo, update.Revision)

	ops, bytes := m.pendingSize()
	batchFull := ops >= flushAtOps || bytes >= flushAtBytes
	if more && !batchFull {
		return nil
	}
	cursorDue := time.Since(m.lastWrite) >= cursorInterval || f.Failing()
	if ops == 0 && !cursorDue {
		return nil
	}
	return m.flush(ctx, f)
}

// pendingSize returns the number and size of the changes that wait to be written.
func (m *mirror) pendingSize() (ops, bytes int) {
	for _, p := range m.partitions {
		ops += len(p.pending)
		bytes += p.pendingBytes
	}
	return ops, bytes
}

// fitsInTxn reports whether events fit in one transaction with the pending changes. It is always true if nothing is
// pending.
func (m *mirror) fitsInTxn(events []*client.Event) bool {
	ops, bytes := m.pendingSize()
	if ops == 0 {
		return true
	}
	for _, e := range events {
		bytes += changeSize(e)
	}
	return ops+len(events) <= maxTxnOps && bytes <= maxTxnBytes
}

// addChange buffers a change unless its partition has already applied it, which happens if a flush was interrupted between
// partitions.
func (m *mirror) addChange(e *client.Event) {
	p := m.partitionOf(e.KV.Key)
	if p == nil || !p.copiesKey(e.KV.Key, p.sourceTag) || e.KV.ModRevision <= p.cursor.Revision {
		return
	}
	p.setPending(e)
}

// flush writes the pending changes and the cursors, and then runs the periodic tasks that are due.
func (m *mirror) flush(ctx context.Context, f *follow.Follower) error {
	invariant.Check(m.phase == phaseActive, "only an active mirror applies changes")
	invariant.Check(!m.history.requiresCopy(), "a mirror applies no changes after a gap in the source's history")

	if id := m.lease.Load(); id != 0 && id == m.expiredLease.Load() {
		return errLeaseExpired
	}
	if m.sourceID != m.partitions[0].cursor.SourceID {
		return errHistoryChanged
	}
	if err := m.ensureAuthentication(ctx); err != nil {
		return err
	}

	err := f.Store(ctx, m.receivedUpTo, func() error { return m.writePartitions(ctx, f) })
	if err != nil {
		return err
	}
	m.lastWrite = time.Now()
	if m.opts.OnStored != nil {
		m.opts.OnStored(m.partitions[0].cursor)
	}

	if err := m.pollAccess(ctx); err != nil {
		return err
	}
	if err := m.pollLeases(ctx); err != nil {
		return err
	}
	if err := m.scanTTLs(ctx); err != nil {
		return err
	}
	return m.reportProgress(ctx, f)
}

// writePartitions writes the pending changes of all partitions, and moves the target to m.receivedUpTo.
func (m *mirror) writePartitions(ctx context.Context, f *follow.Follower) error {
	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	defer cancel()

	if err := m.grantLeases(ctx); err != nil {
		return err
	}
	m.partitions[0].cursor.RenewalsUpTo = m.leases.polledAt
	m.partitions[0].cursor.StoredTTLs = true

	// Readers and Promote rely on the first partition's cursor for the consistency of all partitions.
	if slices.ContainsFunc(m.partitions[1:], (*partition).needsSeveralTxns) {
		if err := m.partitions[0].writePartial(ctx, m.target, nil /* ops */, Cursor{Revision: m.receivedUpTo}); err != nil {
			return err
		}
	}

	// The first partition's cursor records the progress of the whole target, so it is written last.
	for i, p := range slices.Backward(m.partitions) {
		if i > 0 && len(p.pending) == 0 {
			continue
		}
		next := p.cursor
		next.SourceID = m.sourceID
		next.SourceName = m.opts.SourceName
		next.TargetName = m.opts.TargetName
		next.State = StateFollowing
		if err := m.flushPartition(ctx, p, next.movedTo(m.receivedUpTo, f.LastReceived())); err != nil {
			return err
		}
	}
	return nil
}
