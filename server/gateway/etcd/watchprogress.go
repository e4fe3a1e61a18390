package etcd

import (
	"context"
	"math"
	"time"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// A progress message at revision R promises that the client has received all events up to R, so that it can resume at R+1.
// Sending it too early would lose events after a reconnect. Each report therefore takes three steps:
//
//  1. The stream reads the current revision, and requestProgress stores it in the watch's progressDueRevision. Zero means
//     that no report is due.
//  2. The watch delivers events until its completeUpTo reaches that revision.
//  3. The stream sends the message, for this watch (sendProgress) or for all of them (sendProgressOfAll).
//
// For example, a client requests progress at revision 20, while watch A is complete up to 20 and watch B up to 17. If B
// reaches 20 within commonProgressTimeout, one message covers both. Otherwise A reports alone, and B once it has caught up.

const (
	// progressInterval is how often an idle watch with progress_notify sends its progress. etcd's default is 10
	// minutes, which Kubernetes lowers to this value.
	progressInterval = 5 * time.Second
	// defaultHistory is the default of Config.History.
	defaultHistory = 10 * time.Minute
	// idleChecksPerHistory is the number of idle checks per history retention period. An idle watch reports progress on every
	// second check, which is every 4 minutes by default. More frequent reports are wasteful, because kube-apiserver turns each
	// into an empty bookmark. Less frequent ones come too late, because kube-apiserver compacts a revision after 5 minutes.
	idleChecksPerHistory = 5
	// commonProgressTimeout is how long a progress message for all watches waits for the last of them.
	commonProgressTimeout = 50 * time.Millisecond
)

// idleCheckInterval returns how often idle watches are checked. Retention beyond defaultHistory does not lengthen the
// interval, because clients compact the keyspace themselves.
func idleCheckInterval(history time.Duration) time.Duration {
	return max(min(history, defaultHistory)/idleChecksPerHistory, time.Millisecond)
}

// progressLoop sends progress notifications, periodically and on request.
func (s *watchStream) progressLoop(ctx context.Context) {
	progressTicker := time.NewTicker(progressInterval)
	defer progressTicker.Stop()
	idleTicker := time.NewTicker(idleCheckInterval(s.historyDuration))
	defer idleTicker.Stop()
	// Unlike gRPC, JSON has no pings, so progress is its only sign of life.
	signOfLife := time.NewTicker(gateway.MaxSilence)
	defer signOfLife.Stop()
	if ctx.Value(jsonStreamKey{}) == nil {
		signOfLife.Stop()
	}

	lastTickRevision := uint64(0) // current revision at the last idle tick
	for {
		var err error
		select {
		case <-s.progressRequested:
			err = s.sendRequestedProgress(ctx)
		case <-progressTicker.C:
			err = s.sendRegularProgress(ctx)
		case <-idleTicker.C:
			lastTickRevision, err = s.sendIdleProgress(ctx, lastTickRevision)
		case <-signOfLife.C:
			_, err = s.sendIdleProgress(ctx, math.MaxUint64 /* idleSince */)
		case <-ctx.Done():
			return
		}
		if err != nil {
			s.cancel(err)
			return
		}
	}
}

// sendRequestedProgress informs the client that its watches are complete up to the current revision. If all watches get
// that far within commonProgressTimeout, it sends one message, and otherwise one for each watch.
func (s *watchStream) sendRequestedProgress(ctx context.Context) error {
	current, err := s.currentRevision(ctx, s.client)
	if err != nil {
		return nil // there is no leader, and the client retries
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watches {
		w.requestProgress(current, false /* alone */)
	}

	timeout := time.NewTimer(commonProgressTimeout)
	defer timeout.Stop()
	waiting := true
	for waiting && !s.allCaughtUp() {
		s.mu.Unlock()
		select {
		case <-s.watchAdvanced:
		case <-timeout.C:
			waiting = false
		case <-ctx.Done():
			waiting = false
		}
		s.mu.Lock()
	}

	if revision, ok := s.commonRevision(current); ok {
		return s.sendProgressOfAll(revision)
	}

	// Report each watch separately. Those that lag report when they catch up.
	for _, w := range s.watches {
		w.reportsProgressAlone = true
		if w.progressDueRevision > 0 && w.completeUpTo >= w.progressDueRevision {
			if err := w.sendProgress(); err != nil {
				return err
			}
		}
	}
	return nil
}

// sendRegularProgress sends the progress of watches with progress_notify that had no events since the last time.
func (s *watchStream) sendRegularProgress(ctx context.Context) error {
	s.mu.Lock()
	var due []*watch
	for _, w := range s.watches {
		if w.idleSinceProgress && w.wantsProgress {
			due = append(due, w)
		}
		w.idleSinceProgress = true
	}
	s.mu.Unlock()
	if len(due) == 0 {
		return nil
	}

	current, err := s.currentRevision(ctx, s.client)
	if err != nil {
		return nil // there is no leader, so there is no progress
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range due {
		if s.watches[w.id] != w {
			continue
		}
		if err := w.sendProgressAt(current); err != nil {
			return err
		}
	}
	return nil
}

// sendIdleProgress sends the progress of watches that have sent nothing since revision idleSince, and returns the current
// revision. Clients resume from the last revision they received, so it must not fall out of the history.
func (s *watchStream) sendIdleProgress(ctx context.Context, idleSince uint64) (current uint64, err error) {
	current, err = s.currentRevision(ctx, s.client)
	if err != nil {
		return idleSince, nil // there is no leader, so there is no progress
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watches {
		if w.lastSentRevision >= idleSince {
			continue
		}
		if err := w.sendProgressAt(current); err != nil {
			return idleSince, err
		}
	}
	return current, nil
}

// allCaughtUp reports whether all watches have reached their progressDueRevision. mu is held.
func (s *watchStream) allCaughtUp() bool {
	for _, w := range s.watches {
		if w.completeUpTo < w.progressDueRevision {
			return false
		}
	}
	return true
}

// commonRevision returns a revision, no lower than the given one, up to which all watches are complete and after which
// none has sent an event. Clients can resume all their watches after it. mu is held.
func (s *watchStream) commonRevision(revision uint64) (common uint64, ok bool) {
	for _, w := range s.watches {
		revision = max(revision, w.lastSentRevision)
	}
	for _, w := range s.watches {
		if w.completeUpTo < revision || revision < w.startRevision {
			return 0, false
		}
	}
	return revision, len(s.watches) > 0
}

// sendProgressOfAll informs the client that all watches are complete up to a revision. mu is held.
func (s *watchStream) sendProgressOfAll(revision uint64) error {
	for _, w := range s.watches {
		w.lastSentRevision = revision
		w.progressDueRevision = 0
	}
	s.maxSentRevision = max(s.maxSentRevision, revision)
	return s.send(&etcdpb.WatchResponse{Header: s.header(revision), WatchId: noWatchID})
}

// sendProgressAt sends a message for this watch alone once it is complete up to revision, or immediately if it already is.
// The stream's mu is held.
func (w *watch) sendProgressAt(revision uint64) error {
	w.requestProgress(revision, true /* alone */)
	if w.progressDueRevision == 0 || w.completeUpTo < w.progressDueRevision {
		return nil
	}
	return w.sendProgress()
}

// requestProgress makes a progress message due when the watch is complete up to a revision. If `alone` is set, the
// message is for this watch only. A watch that starts after this revision has no progress yet: its client would resume
// it too early. The stream's mu is held.
func (w *watch) requestProgress(revision uint64, alone bool) {
	if revision < w.startRevision {
		return
	}
	w.progressDueRevision = max(w.progressDueRevision, revision)
	w.reportsProgressAlone = alone
	w.progressRequest.UpTo(revision)
}

// sendProgress sends the progress that was due. The watch may be complete up to a later revision, which no write has
// reached yet. Clients must not receive such a revision, because a later read would seem to go back. The stream's mu is
// held.
func (w *watch) sendProgress() error {
	s := w.stream
	w.lastSentRevision = max(w.lastSentRevision, w.progressDueRevision)
	w.progressDueRevision = 0
	s.maxSentRevision = max(s.maxSentRevision, w.lastSentRevision)
	return s.send(&etcdpb.WatchResponse{Header: s.header(w.lastSentRevision), WatchId: w.id})
}
