package archive

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
)

// A continuous backup extends a base (all keys at one revision) with a chain of segments (all changes between two revisions):
//
//	base 100, segments 100-130 and 130-170, a gap, base 250, segment 250-280
//
// This archive restores the revisions from 100 to 170, and from 250 to 280. follow.Run watches the cluster, retries after
// failures, and calls the archiveSink in this file:
//
//  1. Resume finds the end of the chain in the archive (280), or creates a base. The process keeps no other durable state.
//  2. Write collects the events after it, and stores them as a segment every StoreEvery. Only then may the cluster compact
//     them, so a crash loses nothing if Follow is restarted within HistoryHold.
//  3. HistoryLost records a gap if the cluster no longer has the next changes, as after 170. Resume then continues from a
//     base after the gap.
//
// The periodic bases are created in the background (see baseJob), and do not interrupt the chain.

const (
	// DefaultStoreEvery is the default of FollowOptions.StoreEvery.
	DefaultStoreEvery = 10 * time.Second
	// idleStoreInterval is how often Follow stores an empty segment while the cluster is idle, to record that nothing changed.
	idleStoreInterval = time.Minute
	// flushProgressInterval is how soon a stopping Follow learns that there are no more changes.
	flushProgressInterval = 100 * time.Millisecond
	// DefaultBaseEvery is the default of FollowOptions.BaseEvery.
	DefaultBaseEvery = 24 * time.Hour
	// DefaultHistoryHold is the default of FollowOptions.HistoryHold.
	DefaultHistoryHold = time.Hour
)

// FollowOptions configure Follow. Zero durations mean the defaults, except for Retention and FlushTimeout.
type FollowOptions struct {
	// Program is the name and version of the calling binary, for the manifests.
	Program string
	// Location is the directory or URL of the archive. If it is set, Follow reports the age of the archive to the cluster
	// under this name.
	Location string
	// StoreEvery is the maximum delay before a change is stored.
	StoreEvery time.Duration
	// BaseEvery is the time between two bases.
	BaseEvery time.Duration
	// HistoryHold is how long the cluster keeps its history for Follow after Follow has stopped.
	HistoryHold time.Duration
	// Retention is the point-in-time recovery window. Older bases and segments are deleted. 0 keeps everything.
	Retention time.Duration
	// FlushTimeout is how long Follow may continue after its context is done, to store all changes up to then. If the flush
	// fails, Follow reports that failure instead of the context's error. 0 stops immediately.
	FlushTimeout time.Duration
	// Stored is called after each stored segment. The archive then has all changes up to a revision.
	Stored func(upTo uint64)
	// Report passes a message to the operator, for example about a gap. Calls do not overlap.
	Report func(message string)
}

func (o *FollowOptions) reportf(format string, args ...any) {
	if o.Report != nil {
		o.Report(fmt.Sprintf(format, args...))
	}
}

// Follow stores all changes of a cluster in the archive, within seconds, until ctx ends. It creates a base if there is none,
// and then a new one every FollowOptions.BaseEvery.
//
// If the cluster no longer has the changes that the archive needs next, or was rolled back to an earlier state, Follow
// records a gap, and continues with a new base. It fails if the cluster or the store rejects its credentials for a minute.
func (a *Archive) Follow(ctx context.Context, c *client.Client, o FollowOptions) error {
	if o.StoreEvery == 0 {
		o.StoreEvery = DefaultStoreEvery
	}
	if o.BaseEvery == 0 {
		o.BaseEvery = DefaultBaseEvery
	}
	if o.HistoryHold == 0 {
		o.HistoryHold = DefaultHistoryHold
	}
	if report := o.Report; report != nil {
		var mu sync.Mutex // base jobs report concurrently
		o.Report = func(message string) {
			mu.Lock()
			defer mu.Unlock()
			report(message)
		}
	}

	sink := &archiveSink{archive: a, client: c, opts: o}
	defer sink.stopBaseJob()
	opts := follow.Options{
		HistoryHold:      o.HistoryHold,
		ProgressInterval: o.StoreEvery / 2,
		Reportf:          o.reportf,
		OutageErrors:     []error{ErrStoreUnavailable},
		IsFatal:          func(err error) bool { return errors.As(err, new(KeyError)) || sink.isLockedOut(err) },
	}
	if o.Location != "" {
		opts.Owner = GlobalName(o.Location)
	}

	err := follow.Run(ctx, c, sink, opts)
	if ctx.Err() == nil || o.FlushTimeout == 0 {
		return err
	}
	if flushErr := sink.flush(ctx, opts); flushErr != nil {
		return fmt.Errorf("stopped before the latest changes were backed up: %s", flushErr.Error())
	}
	return err
}

// maxRejection is how long Follow waits for rotated credentials. Then it fails, so that its supervisor reports the problem, and
// restarts it with a new environment.
const maxRejection = time.Minute

// isLockedOut records a failure, and reports whether the credentials have been rejected for maxRejection without any progress.
func (f *archiveSink) isLockedOut(err error) bool {
	rejected := errors.Is(err, client.ErrUnauthenticated) || errors.Is(err, client.ErrDenied) || errors.Is(err, ErrStoreDenied)
	if !rejected {
		return false
	}
	if f.rejectedSince.IsZero() || f.storedUpTo > f.rejectedAt {
		f.rejectedSince = time.Now()
		f.rejectedAt = f.storedUpTo
	}
	return time.Since(f.rejectedSince) >= maxRejection
}

// errFlushed stops the final follow.Run once the flush is complete.
var errFlushed = errors.New("all changes are stored")

// flush follows the cluster once more after ctx is done, up to its current revision.
func (f *archiveSink) flush(ctx context.Context, opts follow.Options) (err error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), f.opts.FlushTimeout)
	defer cancel()
	f.stopBaseJob()

	source := NewClusterSource(f.client)
	f.flushUpTo, err = source.Begin(ctx)
	_ = source.Close() // if this fails, the hold expires
	if err != nil {
		return err
	}

	f.opts.Retention = 0 // there is no time to prune
	opts.ProgressInterval = flushProgressInterval
	opts.IsFatal = func(err error) bool { return errors.Is(err, errFlushed) }
	if err := follow.Run(ctx, f.client, f, opts); !errors.Is(err, errFlushed) {
		return err
	}
	return f.storeUsersAndRoles(ctx)
}

// archiveSink is the follow.Sink of one call of Follow.
type archiveSink struct {
	archive   *Archive
	client    *client.Client
	opts      FollowOptions
	clusterID string // follow.HistoryID

	storedUpTo uint64 // all changes up to this revision are stored
	idleSince  uint64 // there were no changes from this revision to storedUpTo
	gapStart   uint64 // if nonzero, the changes after this revision are lost; see HistoryLost
	flushUpTo  uint64 // if nonzero, stop once this revision is stored

	nextSegment *objectWriter // changes since storedUpTo, for the next segment
	hasChanges  bool          // nextSegment is not empty
	storedAt    time.Time     // when the last segment was stored, or following began

	rejectedSince time.Time // time of the first rejection since storedUpTo reached rejectedAt
	rejectedAt    uint64

	chainCheckedAt time.Time // see checkChain

	base    *Manifest // the newest base
	baseJob *baseJob  // nil unless a base is being created
	baseErr error     // result of the last base job

	storedLeases follow.Leases // as of the last segment
	newLeases    follow.Leases // leases to store with the next segment
	// listedAt has the cluster's revision at which each of newLeases was listed.
	listedAt map[uint64]uint64

	usersAndRoles usersAndRolesState
	ageReports    ageReports
}

// isFlushing reports whether Follow is storing the last changes before it returns.
func (f *archiveSink) isFlushing() bool { return f.flushUpTo > 0 }

// Resume implements follow.Sink. It creates a base if the available changes do not continue any existing one.
func (f *archiveSink) Resume(ctx context.Context, follower *follow.Follower) (end uint64, last follow.LastChanges, err error) {
	last, err = f.findEndOrCreateBase(ctx, follower)
	if err != nil {
		return 0, nil, err
	}

	f.storedLeases = nil
	f.newLeases = make(follow.Leases)
	f.listedAt = make(map[uint64]uint64)
	f.nextSegment, err = newObjectWriter(f.archive.maxTextBytes)
	if err != nil {
		return 0, nil, err
	}
	f.storedAt = time.Now()
	f.hasChanges = false
	f.reportAge(ctx)
	return f.storedUpTo, last, nil
}

// findEndOrCreateBase sets f.storedUpTo, and creates a base if the archive needs one.
func (f *archiveSink) findEndOrCreateBase(ctx context.Context, follower *follow.Follower) (last follow.LastChanges, err error) {
	f.clusterID, _, err = NewClusterSource(f.client).HistoryIDAndOwners(ctx)
	if err != nil {
		return nil, err
	}

	f.usersAndRoles.stored = nil // the archive may have lost them
	f.freeSpace(ctx, f.clusterID)
	bases, err := f.archive.baseBackupsForWrite(ctx, f.clusterID)
	if err != nil {
		return nil, err
	}
	segments, err := f.archive.Segments(ctx, f.clusterID)
	if err != nil {
		return nil, err
	}

	f.storedUpTo = resumeRevision(bases, segments, f.gapStart)
	if f.storedUpTo > 0 {
		if err := f.checkNewerBases(ctx, bases); err != nil {
			return nil, err
		}
		f.idleSince = f.storedUpTo
		f.base = bases[len(bases)-1]
		err := f.archive.checkFiles(ctx, f.base, accessObject)
		if err == nil {
			return f.archive.lastChanges(ctx, f.clusterID, bases, segments, f.storedUpTo)
		}
		if !errors.As(err, new(*CorruptError)) {
			return nil, err
		}
	}

	// There is no base to continue from, or the newest one is corrupt.
	return f.startFromNewBase(ctx, follower, segments)
}

// startFromNewBase creates a base, and positions the sink at its revision.
func (f *archiveSink) startFromNewBase(
	ctx context.Context, follower *follow.Follower, segments []Segment,
) (follow.LastChanges, error) {
	f.stopBaseJob()
	// Hold the history first: creating a base may take longer than the cluster keeps its history by default.
	if err := follower.HoldHistory(ctx); err != nil {
		return nil, err
	}
	if err := f.checkClock(ctx, segments); err != nil {
		return nil, err
	}

	m, err := f.createBase(ctx, f.gapStart)
	if err != nil {
		return nil, fmt.Errorf("create a new base backup: %w", err)
	}
	f.clusterID = m.Cluster // the cluster may have been recovered meanwhile, which changes its id
	f.storedUpTo = m.Revision
	f.idleSince = m.Revision
	f.base = m
	return m.lastChange(), nil
}

// checkNewerBases fails if a rollback has undone a base after f.storedUpTo. Segments must not continue past such a base,
// because a restore would apply them to it.
func (f *archiveSink) checkNewerBases(ctx context.Context, bases []*Manifest) error {
	for _, m := range slices.Backward(bases) {
		if m.Revision <= f.storedUpTo {
			break
		}

		err := m.lastChange().CheckPresent(ctx, f.client, m.Revision)
		if err == nil {
			err = follow.CheckKeyCount(ctx, f.client, m.Revision, m.KeyCount)
		}
		if follow.IsRollback(err) {
			f.storedUpTo = m.Revision // HistoryLost starts the gap here
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// resumeRevision returns the revision from which Follow should continue to store changes; 0 means that it needs a new base.
//
// Usually that is the end of the last segment. A newer base is no reason to start later, because the revisions before it
// could not be restored. If there are no segments, or the cluster no longer has the changes after gapStart, it is a base
// after gapStart. Of the last two bases it takes the older one, so that the revisions between them can be restored.
func resumeRevision(bases []*Manifest, segments []Segment, gapStart uint64) (revision uint64) {
	for _, m := range bases {
		if _, end := ContiguousSegments(segments, m.Revision); end > m.Revision {
			revision = max(revision, end)
		}
	}
	if revision > gapStart {
		return revision
	}

	for _, m := range bases[max(len(bases)-2, 0):] {
		if m.Revision > gapStart {
			return m.Revision
		}
	}
	return 0
}

// checkClock fails while the cluster's revisions are behind those in the archive. That happens after a rollback, if the
// clocks of the hosts were set back, too. A base created then would have a lower revision than older segments.
func (f *archiveSink) checkClock(ctx context.Context, segments []Segment) error {
	last := lastRevision(nil /* bases */, segments)
	now, err := f.client.Internal().CurrentRevision(ctx)
	if err == nil && now <= last {
		err = fmt.Errorf("the cluster's clocks are at %s, but the backup already has changes up to %s",
			formatTime(now), formatTime(last))
	}
	return err
}

// Write implements follow.Sink.
func (f *archiveSink) Write(ctx context.Context, follower *follow.Follower, update client.Update, _ bool) error {
	return f.nextSegment.addUpdate(update, func(part client.Update) error { return f.recordAndStore(ctx, follower, part) })
}

// recordAndStore records an update whose events are in nextSegment, and stores that segment if it is due.
func (f *archiveSink) recordAndStore(ctx context.Context, follower *follow.Follower, update client.Update) error {
	if err := f.lookUpLeases(ctx, update.Events); err != nil {
		return err
	}
	follower.RecordReceived(update.Events)
	f.hasChanges = f.hasChanges || len(update.Events) > 0

	age := time.Since(f.storedAt)
	isLast := f.isFlushing() && update.Revision >= f.flushUpTo
	due := f.nextSegment.full() || isLast
	if !due && age >= f.opts.StoreEvery {
		due = f.hasChanges || age >= idleStoreInterval || follower.Failing()
	}
	if update.Revision > f.storedUpTo && due {
		if err := f.storeSegment(ctx, follower, update.Revision); err != nil {
			return err
		}
		f.storedAt = time.Now()
		f.hasChanges = false
		f.updateBase(ctx)
	}

	if isLast {
		return errFlushed
	}
	f.updateUsersAndRoles(ctx)
	return nil
}

// storeSegment stores the changes up to a revision, and lets the cluster drop the history before it.
func (f *archiveSink) storeSegment(ctx context.Context, follower *follow.Follower, to uint64) error {
	if err := f.checkChain(ctx); err != nil {
		return err
	}
	if err := f.storeLeases(ctx, to); err != nil {
		return err
	}

	from := f.storedUpTo
	if !f.hasChanges {
		// Cover the whole idle time, so that a restore reads one segment for it, and not one for each minute.
		from = f.idleSince
	}
	put := func() error { return f.archive.putSegment(ctx, f.clusterID, from, to, f.nextSegment) }
	if err := follower.Store(ctx, to, put); err != nil {
		return err
	}

	f.storedUpTo = to
	if f.hasChanges {
		f.idleSince = to
	}
	f.reportAge(ctx)
	if f.opts.Stored != nil {
		f.opts.Stored(to)
	}
	return follower.ReleaseHistory(ctx)
}

// HistoryLost implements follow.Sink.
func (f *archiveSink) HistoryLost(ctx context.Context, cause string) {
	f.stopBaseJob()
	f.opts.reportf("the cluster no longer has the changes after %s, so they cannot be restored: %s",
		formatTime(f.storedUpTo), cause)
	f.gapStart = f.storedUpTo
	if err := f.archive.recordGap(ctx, f.clusterID, f.storedUpTo, cause); err != nil {
		f.opts.reportf("record the gap in the backup: %v", err)
	}
}
