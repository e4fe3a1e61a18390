package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Backups takes backups while other clients work. Each backup is added to the history as a read of all keys at one point
// in time during its request, and checked like other reads. A follower, which is restarted occasionally, adds all changes
// to the archive. At random revisions, the archive must have the same keys as the cluster.
type Backups struct {
	Recorder    *history.Recorder
	Archive     *archive.Archive
	Registers   *Registers
	Lists       *Lists
	Bank        *Bank
	Rooms       *Rooms
	Pause       time.Duration // maximum pause between two backups
	CallTimeout time.Duration

	firstErr firstError

	mu            sync.Mutex           // guards the fields below
	chosenAt      map[uint64]callTimes // when each backup chose its revision, by revision
	cluster       string               // the cluster's directory in the archive
	firstRevision uint64               // revision of the first backup
	completeUpTo  uint64               // revision up to which the archive should have all changes
	gapCount      int                  // gaps that the follower has reported
	baseCount     int
	checkedCount  int // revisions at which the archive was checked
	comparedCount int // how many of them were also compared with the cluster
}

const (
	// BackupsWorkName is the name of this work in the recorder.
	BackupsWorkName = "backups"
	// firstBackupClient is the number of the first client that reads a backup. In the history, each backup has its own
	// client.
	firstBackupClient = 1000
	// recentEpochs is how many epochs of registers and lists are checked in a backup.
	recentEpochs = 3
	// followerInterval is how often the follower stores changes. It is stopped after maxFollowerIntervals at the
	// latest.
	followerInterval     = 2 * time.Second
	maxFollowerIntervals = 15
	// followerHold is how long the cluster keeps the history for a stopped follower.
	followerHold = 5 * time.Minute
)

// Run takes backups until ctx ends.
func (w *Backups) Run(ctx context.Context, cl *client.Client, rng *rand.Rand) {
	w.Recorder.ExpectCall(BackupsWorkName, 0, history.CallBackup) // the first backup can outlast all faults
	for pauseRandomly(ctx, rng, w.Pause) {
		callCtx, cancel := context.WithTimeout(ctx, w.CallTimeout)
		err := w.takeBackup(callCtx, cl)
		if !w.Recorder.Disturbed.Excuses(history.Held, err) {
			w.Recorder.RecordCall(BackupsWorkName, 0, history.CallBackup, err)
		}
		if err == nil {
			w.Recorder.RecordCall(BackupsWorkName, 0, history.CallReadAtRevision, w.compareRandom(callCtx, cl, rng))
		}
		cancel()
	}
}

// Follow adds all changes to the archive until ctx ends.
func (w *Backups) Follow(ctx context.Context, cl *client.Client, rng *rand.Rand) {
	for pauseRandomly(ctx, rng, w.Pause) {
		following, cancel := context.WithTimeout(ctx, time.Duration(rng.Int64N(int64(maxFollowerIntervals*followerInterval))))
		_ = w.Archive.Follow(following, cl, archive.FollowOptions{ // the error is expected: Follow ends only with its context
			StoreEvery: followerInterval, HistoryHold: followerHold,
			Stored: func(to uint64) {
				w.mu.Lock()
				defer w.mu.Unlock()
				w.completeUpTo = max(w.completeUpTo, to)
			},
			Report: func(text string) {
				w.mu.Lock()
				defer w.mu.Unlock()
				if strings.Contains(text, "cannot be restored") {
					w.gapCount++
				}
			},
		})
		cancel()
	}
}

// timedSource records when each backup chose its revision.
type timedSource struct {
	archive.Source
	w *Backups
}

// Begin implements archive.Source.
func (s timedSource) Begin(ctx context.Context) (uint64, error) {
	call := s.w.Recorder.Elapsed()
	revision, err := s.Source.Begin(ctx)
	s.w.mu.Lock()
	defer s.w.mu.Unlock()
	if s.w.chosenAt == nil {
		s.w.chosenAt = make(map[uint64]callTimes)
	}
	s.w.chosenAt[revision] = callTimes{call, s.w.Recorder.Elapsed()}
	return revision, err
}

// takeBackup takes a backup, reads it, and adds it to the history.
func (w *Backups) takeBackup(ctx context.Context, cl *client.Client) error {
	m, err := w.Archive.Create(ctx, timedSource{archive.NewClusterSource(cl), w}, archive.CreateOptions{Program: "test"})
	if err != nil {
		return err
	}
	s, err := w.archivedState(ctx, m, nil, m.Revision)
	if err != nil {
		w.firstErr.set(err)
		return nil
	}

	w.mu.Lock()
	w.baseCount++
	if w.firstRevision == 0 {
		w.cluster, w.firstRevision = m.Cluster, m.Revision
	}
	s.ClientID = firstBackupClient + w.baseCount
	times, known := w.chosenAt[m.Revision]
	w.mu.Unlock()

	s.CalledAt, s.ReturnedAt = times.began, times.ended
	if !known { // the follower has chosen the revision
		s.ReturnedAt = w.Recorder.Elapsed()
	}
	w.Recorder.RecordState(*s, w.Registers.recentTags(recentEpochs), w.Lists.recentKeys(recentEpochs))
	w.checkState("a backup", s)
	return nil
}

// archivedState returns the keys that the archive has for a revision.
func (w *Backups) archivedState(ctx context.Context, m *archive.Manifest, changes []archive.Segment, revision uint64) (*history.State, error) {
	s := &history.State{Revision: revision}
	for l, err := range w.Archive.KeysAt(ctx, m, changes, revision) {
		if err != nil {
			return nil, err
		}
		s.KVs = append(s.KVs, client.KeyValue{
			Key:            l.Key,
			Value:          l.Value,
			CreateRevision: l.CreateRevision,
			ModRevision:    l.ModRevision,
			Version:        l.Version,
			Lease:          l.Lease,
			Expiry:         l.Expiry,
		})
	}
	return s, nil
}

// checkState checks the bank and the rooms, which are consistent at each revision.
func (w *Backups) checkState(source string, s *history.State) {
	w.Bank.firstErr.set(w.Bank.checkTotal(source, s.Revision, s.WithPrefix(bankPrefix)))
	w.Rooms.checkState(s)
}

// compareRandom compares the archive with the cluster at a random revision.
func (w *Backups) compareRandom(ctx context.Context, cl *client.Client, rng *rand.Rand) error {
	w.mu.Lock()
	cluster := w.cluster
	first := w.firstRevision
	complete := w.completeUpTo
	gaps := w.gapCount
	w.mu.Unlock()
	if complete <= first {
		return nil // the follower has not stored any changes yet
	}

	m, changes, err := w.Archive.PlanRestore(ctx, cluster, complete)
	if err != nil {
		w.reportUnlessGap(gaps, fmt.Errorf("the archive reported all changes up to %d: %w", complete, err))
		return nil
	}
	last, err := w.archivedState(ctx, m, changes, complete)
	if err != nil {
		w.firstErr.set(err)
		return nil
	}

	segments, err := w.Archive.Segments(ctx, cluster)
	if err != nil || len(segments) == 0 {
		w.firstErr.set(fmt.Errorf("the archive reported all changes up to %d, but has none: %w", complete, err))
		return nil
	}
	if len(last.KVs) == 0 {
		return w.compare(ctx, cl, cluster, complete, gaps)
	}

	revision, first := complete, max(first, segments[0].From) // the follower may have started after the first backup
	if kv := last.KVs[rng.IntN(len(last.KVs))]; kv.ModRevision > first {
		revision = kv.ModRevision - rng.Uint64N(2)
	}
	return w.compare(ctx, cl, cluster, revision, gaps)
}

// compare compares the archive with the cluster at a revision. It returns only errors of the cluster.
func (w *Backups) compare(ctx context.Context, cl *client.Client, cluster string, revision uint64, gaps int) error {
	m, changes, err := w.Archive.PlanRestore(ctx, cluster, revision)
	if err != nil {
		w.reportUnlessGap(gaps, err)
		return nil
	}
	if m.Revision > revision && gaps > 0 {
		return nil // because of a gap, the archive can only restore a later revision
	}

	s, err := w.archivedState(ctx, m, changes, revision)
	if err != nil {
		w.firstErr.set(err)
		return nil
	}
	w.checkState("an archive", s)
	w.mu.Lock()
	w.checkedCount++
	w.mu.Unlock()

	var inCluster []client.KeyValue
	for kv, err := range cl.Range(ctx, client.IncludeReserved(), client.AtRevision(revision)) {
		if w.Recorder.Disturbed.Excuses(history.Arbitrary, err) {
			return nil
		}
		if err != nil {
			return err
		}
		inCluster = append(inCluster, kv)
	}

	w.mu.Lock()
	w.comparedCount++
	w.mu.Unlock()
	if diff := firstDifference(s.KVs, inCluster); diff != "" {
		w.firstErr.set(fmt.Errorf("at revision %d, restored from the base at %d and %d segments: %s", revision, m.Revision, len(changes), diff))
	}
	return nil
}

// firstDifference returns the first difference between the keys of an archive and of the cluster, or "".
func firstDifference(archived, inCluster []client.KeyValue) string {
	text := func(kv client.KeyValue) string {
		kv.Expiry = nil // see sameTTL
		return fmt.Sprintf("%+v", kv)
	}
	for i := range max(len(archived), len(inCluster)) {
		switch {
		case i >= len(inCluster) || (i < len(archived) && archived[i].Key < inCluster[i].Key):
			return "only the archive has " + text(archived[i])
		case i >= len(archived) || inCluster[i].Key < archived[i].Key:
			return "only the cluster has " + text(inCluster[i])
		case text(archived[i]) != text(inCluster[i]):
			return fmt.Sprintf("the archive has %s, and the cluster %s", text(archived[i]), text(inCluster[i]))
		case !sameTTL(archived[i].Expiry, inCluster[i].Expiry):
			return fmt.Sprintf("the archive has the TTL %+v for %q, and the cluster %+v", archived[i].Expiry, archived[i].Key, inCluster[i].Expiry)
		}
	}
	return ""
}

// sameTTL reports whether the TTL in an archive's line is the cluster's. A line has none if the key had a lease when it was
// read, which a later read cannot tell. The swarm's restore feature checks the times of expiry.
func sameTTL(archived, inCluster *client.Expiry) bool {
	return archived == nil || (inCluster != nil && (inCluster.Leased || archived.TTL == inCluster.TTL))
}

// reportUnlessGap reports that a revision cannot be restored, unless this can be due to a gap that the follower has
// reported.
func (w *Backups) reportUnlessGap(gaps int, err error) {
	if gaps == 0 || !errors.Is(err, archive.ErrGap) {
		w.firstErr.set(err)
	}
}

// Check returns the first error of the whole run. Before that, it takes a last backup, writes some keys, and compares
// the archive with the cluster at each of these writes.
func (w *Backups) Check(ctx context.Context, cl *client.Client) error {
	if err := w.takeBackup(ctx, cl); err != nil {
		return err
	}

	following, stop := context.WithCancel(ctx)
	var followed sync.WaitGroup
	defer followed.Wait()
	defer stop()
	followed.Go(func() { w.Follow(following, cl, rand.New(rand.NewPCG(1, 1))) })

	var revisions []uint64
	for i := range 3 {
		for _, key := range []string{"backed/up", "backed/{up}", fmt.Sprint("backed/up/", i)} {
			res, err := cl.Put(ctx, key, fmt.Append(nil, i))
			if err != nil {
				return err
			}
			revisions = append(revisions, res.Revision-1, res.Revision)
		}
	}

	for w.completeRevision() < slices.Max(revisions) {
		select {
		case <-time.After(retryPause):
		case <-ctx.Done():
			return fmt.Errorf("the archive has changes up to %d, want %d: %w", w.completeRevision(), slices.Max(revisions), context.Cause(ctx))
		}
	}

	w.mu.Lock()
	cluster, compared := w.cluster, w.comparedCount
	w.mu.Unlock()
	for _, revision := range revisions {
		if err := w.compare(ctx, cl, cluster, revision, 0); err != nil {
			return err
		}
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	if err := w.firstErr.get(); err != nil || w.comparedCount == compared+len(revisions) {
		return err
	}
	return errors.New("the cluster has already compacted revisions that were just written")
}

func (w *Backups) completeRevision() uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.completeUpTo
}

func (w *Backups) String() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return fmt.Sprintf("%d backups; the archive was checked at %d revisions, and compared with the cluster at %d of them; %d gaps",
		w.baseCount, w.checkedCount, w.comparedCount, w.gapCount)
}
