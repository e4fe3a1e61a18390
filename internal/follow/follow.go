// Package follow copies every change of a cluster to a [Sink], such as an archive or another cluster.
//
// [Run] watches the cluster, keeps the history that the sink still needs from being compacted, and retries after failures.
// If that history is lost, or the cluster was rolled back to an earlier state, the sink starts over.
package follow

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/revision"
)

const (
	// RetryInterval is the backoff after a failure.
	RetryInterval = 5 * time.Second
	// maxStall is how long a watch may stall before the cluster is considered unavailable.
	maxStall = 30 * time.Second
	// maxQueuedUpdates bounds the queue between the watch and the sink.
	maxQueuedUpdates = 16
)

var errStalled = fmt.Errorf("%w: its watch is stalled", client.ErrUnavailable)

// Sink stores the changes of a cluster. Run calls one method at a time.
type Sink interface {
	// Resume returns the revision up to which the sink is complete, and its most recent changes. An empty sink first calls
	// Follower.HoldHistory and copies all keys.
	Resume(ctx context.Context, f *Follower) (end uint64, last LastChanges, err error)
	// Write receives the next changes and passes them to Follower.RecordReceived. It may store them immediately or buffer
	// them, but always stores through Follower.Store. more reports whether further updates are waiting.
	Write(ctx context.Context, f *Follower, u client.Update, more bool) error
	// HistoryLost is called when the cluster no longer has the changes that the sink needs next. cause explains
	// that to an operator. Run then calls Resume again.
	HistoryLost(ctx context.Context, cause string)
}

// Options configure Run.
type Options struct {
	// Owner identifies the sink to the cluster. A new process with the same owner takes over the history that the cluster
	// keeps for the old one.
	Owner string
	// HistoryHold is how long the cluster keeps its history after this process has died.
	HistoryHold time.Duration
	// ProgressInterval is the maximum time between updates, even if the cluster is idle.
	ProgressInterval time.Duration
	// Reportf passes a message to the operator.
	Reportf func(format string, args ...any)
	// IsFatal reports whether Run should return an error instead of retrying.
	IsFatal func(error) bool
	// OutageErrors are the errors that indicate an unavailable sink. An outage is reported once, even if each attempt fails
	// with a different message.
	OutageErrors []error
}

// Follower is the state of one Run. Each attempt of Run has these steps:
//
//  1. Sink.Resume returns the revision up to which the sink is complete.
//  2. The follower places a history hold at that revision, which keeps the cluster from compacting later changes.
//  3. It watches from the next revision, and passes each update to Sink.Write.
//  4. The sink calls back: RecordReceived for each update, Store to persist what it has received, and ReleaseHistory to
//     advance the hold.
//
// The hold advances only to what is stored, so changes that were buffered when an attempt failed are delivered again.
type Follower struct {
	client *client.Client
	opts   Options
	hold   *client.HistoryHold

	storedUpTo   uint64      // the sink has stored all changes up to this revision
	lastStored   LastChanges // the last changes up to storedUpTo
	lastReceived LastChanges // the last changes that the sink has received
	storedAny    bool        // this process has stored changes

	started     time.Time
	lastFailure error // the last failure; nil once changes are stored again
}

// Run copies all changes of a cluster to a sink until ctx is done or a fatal error occurs (see Options.IsFatal).
func Run(ctx context.Context, c *client.Client, sink Sink, opts Options) error {
	f := &Follower{client: c, opts: opts, started: time.Now()}
	defer func() {
		if f.hold != nil {
			f.hold.Abandon() // the cluster keeps the history for the next process
		}
	}()

	for {
		err := f.copyChanges(ctx, sink)
		// storedUpTo is 0 if Resume failed.
		compacted := errors.Is(err, client.ErrCompacted) && f.storedUpTo > 0
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case opts.IsFatal(err):
			return err
		case compacted, errors.Is(err, errRolledBack):
			sink.HistoryLost(ctx, f.lossCause(err))
		case errors.Is(err, client.ErrSlowWatch): // start a new watch immediately
		default:
			if !SameFailure(err, f.lastFailure, opts.OutageErrors...) {
				opts.Reportf("%v; retrying", err)
			}
			f.lastFailure = err
			_ = notify.Pause(ctx, RetryInterval)
		}
	}
}

// SameFailure reports whether two errors should be reported as one failure: their messages are equal, or both match
// client.ErrUnavailable, client.ErrCompacted or the same element of outages. Comparing messages is not enough, because
// during an outage each attempt may fail on a different node.
func SameFailure(a, b error, outages ...error) bool {
	for _, outage := range append(outages, client.ErrUnavailable, client.ErrCompacted) {
		if errors.Is(a, outage) && errors.Is(b, outage) {
			return true
		}
	}
	return a != nil && b != nil && a.Error() == b.Error()
}

// copyChanges copies changes to the sink until the first error.
func (f *Follower) copyChanges(ctx context.Context, sink Sink) (err error) {
	f.storedUpTo, f.lastReceived, err = sink.Resume(ctx, f)
	if err != nil {
		return err
	}
	f.lastStored = f.lastReceived.clone()
	if err := f.holdHistory(ctx, f.storedUpTo); err != nil {
		return err
	}

	progressAt := time.Now()
	progress := f.storedUpTo
	updates, stop := f.watch(ctx)
	defer stop()
	for u := range updates {
		switch {
		case u.err != nil:
			return u.err
		case u.Revision > progress:
			progressAt = time.Now()
			progress = u.Revision
		case time.Since(progressAt) > maxStall+2*f.opts.ProgressInterval:
			return errStalled
		}
		if err := sink.Write(ctx, f, u.Update, len(updates) > 0); err != nil {
			return err
		}
	}
	return ctx.Err()
}

type updateOrError struct {
	client.Update
	err error
}

// watch returns the changes after f.storedUpTo. They are queued while the sink is busy.
func (f *Follower) watch(ctx context.Context) (updates chan updateOrError, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	updates = make(chan updateOrError, maxQueuedUpdates)
	from := f.storedUpTo + 1
	go func() {
		defer close(updates)
		for u, err := range f.client.Watch(ctx, client.IncludeReserved(), client.FromRevision(from), client.Progress(f.opts.ProgressInterval)) {
			select {
			case updates <- updateOrError{u, err}:
			case <-ctx.Done():
				return
			}
		}
	}()

	return updates, func() {
		cancel()
		for range updates { //nolint:revive // waits for the watch to end
		}
	}
}

// lossCause explains to an operator why the cluster lacks changes that the sink needs.
func (f *Follower) lossCause(err error) string {
	if errors.Is(err, errRolledBack) {
		return err.Error()
	}
	if errors.Is(err, client.ErrClusterReplaced) {
		return "the cluster was rolled back to an earlier state, or replaced"
	}
	if f.lastFailure != nil {
		return "changes could not be stored: " + f.lastFailure.Error()
	}

	if f.hold != nil {
		select {
		case <-f.hold.Lost():
			return "the cluster dropped its history to free disk space"
		default:
		}
	}
	if !f.storedAny {
		return "changes were not being followed until " + f.started.UTC().Format(time.RFC3339)
	}
	return "the cluster dropped its history"
}

// HoldHistory makes the cluster retain its history from now on, in addition to any history that f already holds.
func (f *Follower) HoldHistory(ctx context.Context) error { return f.holdHistory(ctx, 0) }

// holdHistory makes the cluster retain its history starting at revision since. If since is 0, it behaves like HoldHistory.
// All attempts share one hold, because shards limit the number of holds.
func (f *Follower) holdHistory(ctx context.Context, since uint64) (err error) {
	if f.hold != nil {
		select {
		case <-f.hold.Lost(): // acquire a new hold below
		default:
			if since == 0 {
				return nil
			}
			return f.hold.Move(ctx, since)
		}
	}

	opts := []client.HoldOption{client.HoldSince(since), client.HoldFor(f.opts.HistoryHold)}
	if f.opts.Owner != "" {
		opts = append(opts, client.HoldAs(f.opts.Owner))
	}
	hold, err := f.client.Admin().HoldHistory(ctx, opts...)
	if err == nil {
		f.hold = hold
	}
	return err
}

// RecordReceived records changes that the sink has received, and will store with the next call of Store.
func (f *Follower) RecordReceived(events []*client.Event) {
	for _, e := range events {
		f.lastReceived.Add(NewLastChange(e.KV.Key, e.KV.ModRevision, e.Deleted))
	}
}

// LastReceived returns the last changes that were passed to RecordReceived.
func (f *Follower) LastReceived() LastChanges { return f.lastReceived }

// Failing reports whether the last attempt failed, and nothing was stored since.
func (f *Follower) Failing() bool { return f.lastFailure != nil }

// Store calls store, which must persist all received changes and so complete the sink up to revision to. Store first
// checks for a rollback, because a rolled-back cluster's history diverges from the stored changes.
func (f *Follower) Store(ctx context.Context, to uint64, store func() error) error {
	if err := f.checkRollback(ctx, to); err != nil {
		return err
	}
	if err := store(); err != nil {
		return err
	}

	if f.lastFailure != nil {
		f.opts.Reportf("recovered: all changes up to %s are stored", revision.Time(to).UTC().Format(time.RFC3339))
	}
	f.lastStored = f.lastReceived.clone()
	f.storedUpTo = to
	f.storedAny = true
	f.lastFailure = nil
	return nil
}

// ReleaseHistory lets the cluster drop the history of all stored changes.
func (f *Follower) ReleaseHistory(ctx context.Context) error { return f.hold.Move(ctx, f.storedUpTo) }

// ReleaseHold releases the history that a cluster retains for an Options.Owner.
func ReleaseHold(ctx context.Context, c *client.Client, owner string) error {
	hold, err := c.Admin().HoldHistory(ctx, client.HoldAs(owner)) // takes over the hold of Run
	if err != nil {
		return err
	}
	return hold.Close(ctx)
}

// HistoryID identifies a cluster's history. It is derived from the cluster ID and changes with each recovery from quorum
// loss, which may lose recent writes.
func HistoryID(m *client.Map) string {
	if m.Generation > 0 {
		return fmt.Sprintf("%s-%d", m.ClusterID, m.Generation)
	}
	return m.ClusterID
}

// SeenRevision returns a revision that covers everything that c has observed. It takes one round trip, half as many as
// client.Internal.CurrentRevision, and blocks no writers.
func SeenRevision(ctx context.Context, c *client.Client) (uint64, error) {
	page, err := c.RangePage(ctx, client.IncludeReserved(), client.KeysOnly(), client.Limit(1), client.Snapshot())
	return page.Revision, err
}
