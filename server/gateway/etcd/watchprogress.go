package etcd

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

const (
	// progressInterval is how often an idle watch with progress_notify sends its progress. etcd's default is 10
	// minutes, which Kubernetes lowers to this value.
	progressInterval = 5 * time.Second
	// defaultHistory is the default of Config.History.
	defaultHistory = 10 * time.Minute
	// idleChecksPerHistory is how often idle watches are checked within the history. They send their progress at every
	// second check, which is every 4 minutes by default. If they sent it more often, kube-apiserver would make an empty
	// bookmark of each message. If less often, kube-apiserver would already have compacted the revision, which it does
	// after 5 minutes.
	idleChecksPerHistory = 5
	// commonProgressTimeout is how long a progress message for all watches waits for the last of them.
	commonProgressTimeout = 50 * time.Millisecond
)

// idleCheckInterval returns how often idle watches are checked. A longer history does not make it longer, because clients
// compact the keyspace.
func idleCheckInterval(history time.Duration) time.Duration {
	return max(min(history, defaultHistory)/idleChecksPerHistory, time.Millisecond)
}

// progressLoop sends the progress of the watches when the client requests it, and regularly.
func (s *watchStream) progressLoop(ctx context.Context) {
	progressTicker := time.NewTicker(progressInterval)
	defer progressTicker.Stop()
	idleTicker := time.NewTicker(idleCheckInterval(s.historyDuration))
	defer idleTicker.Stop()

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
		case <-ctx.Done():
			return
		}
		if err != nil {
			s.cancel(err)
			return
		}
	}
}

// sendRequestedProgress informs the client that its watches are complete up to the present revision. If all watches get
// that far within commonProgressTimeout, it sends one message, and otherwise one for each watch.
func (s *watchStream) sendRequestedProgress(ctx context.Context) error {
	present, err := s.currentRevision(ctx, s.client)
	if err != nil {
		return nil // there is no leader, and the client retries
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watches {
		w.requestProgress(present, false)
	}

	timeout := time.NewTimer(commonProgressTimeout)
	defer timeout.Stop()
	for waiting := true; waiting && !s.allCaughtUp(); {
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

	if revision, ok := s.commonRevision(present); ok {
		return s.sendProgressOfAll(revision)
	}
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

	present, err := s.currentRevision(ctx, s.client)
	if err != nil {
		return nil // there is no leader, so there is no progress
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range due {
		if s.watches[w.id] != w {
			continue
		}
		if err := w.sendProgressAt(present); err != nil {
			return err
		}
	}
	return nil
}

// sendIdleProgress sends the progress of watches that have sent nothing since the revision before, and returns the
// present revision. After a failure, clients resume after the last revision that they have received, so that one must
// still be in the history.
func (s *watchStream) sendIdleProgress(ctx context.Context, before uint64) (present uint64, err error) {
	present, err = s.currentRevision(ctx, s.client)
	if err != nil {
		return before, nil // there is no leader, so there is no progress
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watches {
		if w.lastSentRevision >= before {
			continue
		}
		if err := w.sendProgressAt(present); err != nil {
			return before, err
		}
	}
	return present, nil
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
		w.lastSentRevision, w.progressDueRevision = revision, 0
	}
	s.maxSentRevision = max(s.maxSentRevision, revision)
	return s.send(&etcdpb.WatchResponse{Header: s.header(revision), WatchId: noWatchID})
}

// sendProgressAt sends a message for this watch alone once it is complete up to revision, or immediately if it already is.
// The stream's mu is held.
func (w *watch) sendProgressAt(revision uint64) error {
	w.requestProgress(revision, true)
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
	w.progressDueRevision, w.reportsProgressAlone = max(w.progressDueRevision, revision), alone
	w.progressRequest.UpTo(revision)
}

// sendProgress sends the progress that was due. The watch may be complete up to a later revision, which no write has
// reached yet. Clients must not receive such a revision, because a later read would seem to go back. The stream's mu is
// held.
func (w *watch) sendProgress() error {
	s := w.stream
	w.lastSentRevision, w.progressDueRevision = max(w.lastSentRevision, w.progressDueRevision), 0
	s.maxSentRevision = max(s.maxSentRevision, w.lastSentRevision)
	return s.send(&etcdpb.WatchResponse{Header: s.header(w.lastSentRevision), WatchId: w.id})
}
