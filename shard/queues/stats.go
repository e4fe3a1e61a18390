package queues

import (
	"cmp"
	"context"
	"time"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/store"
)

// maxCountedQueues limits the non-empty queues whose messages a shard counts separately.
const maxCountedQueues = 1000

// unknownCounts stands for the counts of a queue that the tally lacks, so that each state is read.
var unknownCounts = queue.Counts{queue.StateWaiting: 1, queue.StateDelayed: 1, queue.StateTaken: 1}

var byQueueAndState = &store.Grouping{
	Prefix:    []byte(queue.Root),
	MaxGroups: maxCountedQueues,
	Classify: func(key []byte) (string, int, bool) {
		prefix, state, ok := queue.CountedStateOf(string(key))
		return string(prefix), int(state), ok
	},
}

// CountMessages continues to count the messages in a store, and reports whether some remain. Followers count too, so that a new
// leader needs no scan.
func CountMessages(ctx context.Context, st *store.Store) (counting bool) {
	complete, err := st.AdvanceTally(ctx, byQueueAndState)
	return err == nil && !complete // a store reports its own failure
}

// Stats describes a queue. Each time is zero if the queue is not behind in that way.
type Stats struct {
	Prefix       queue.Prefix
	Counts       queue.Counts // zero if they are not tracked
	WaitingSince time.Time    // see queue.Prefix.WaitingSince
	TakenSince   time.Time    // when the oldest message that a consumer still has was delivered
	PausedSince  time.Time
	Health
}

// ReadStats describes the queues whose messages are counted, and those that are furthest behind. Only the latter have times and a
// health. untracked counts the messages of the queues beyond maxCountedQueues. There are no counts while CountMessages has not
// finished. After an error, the counts are still valid, but times may be missing or outdated.
func (qs *Queues) ReadStats(ctx context.Context) (stats []Stats, untracked queue.Counts, firstErr error) {
	st, now := qs.replica.Store(), revision.Time(qs.now())
	tally, _ := st.Tally()
	// A failed read costs only the times that depend on it, so the others continue.
	readStore := readerAt(ctx, st, st.Revision())
	read := func(from, to string, limit int, withValues bool) ([]queue.Entry, bool, error) {
		page, more, err := readStore(from, to, limit, withValues)
		firstErr = cmp.Or(firstErr, err)
		return page, more, err
	}

	qs.surveyMu.Lock()
	_ = qs.survey.advance(read, now, surveyKeys) // read has recorded the error, and the next scrape tries again
	behind := qs.survey.prefixes()
	qs.surveyMu.Unlock()

	qs.mu.Lock()
	failing := qs.activity.failingQueues(now)
	qs.mu.Unlock()
	for prefix := range failing {
		if _, ok := behind[prefix]; !ok {
			behind[prefix] = ""
		}
	}

	for prefix, oldestTaken := range behind {
		s := Stats{Prefix: prefix, Counts: queue.Counts(tally.Groups[string(prefix)])}
		s.readTimes(read, oldestTaken, now)
		// Only reads can fail, and read has recorded the error.
		s.Health, _ = qs.diagnose(&symptoms{prefix: prefix, read: read, now: now, paused: !s.PausedSince.IsZero(), waitingSince: s.WaitingSince})
		stats = append(stats, s)
	}
	for prefix, counts := range tally.Groups {
		if _, ok := behind[queue.Prefix(prefix)]; !ok {
			stats = append(stats, Stats{Prefix: queue.Prefix(prefix), Counts: queue.Counts(counts)})
		}
	}
	return stats, queue.Counts(tally.Overflow), firstErr
}

// readTimes sets the times that it can read. oldestTaken is the key of a taken message, or "".
func (s *Stats) readTimes(read queue.Reader, oldestTaken string, now time.Time) {
	p, counts := s.Prefix, s.Counts
	if counts == (queue.Counts{}) {
		counts = unknownCounts
	}
	s.WaitingSince, _ = p.WaitingSince(read, counts, now)
	if pause := lookUp(read, p.PauseKey()); pause.Key != "" && pause.Lease == 0 {
		s.PausedSince = revision.Time(pause.ModRevision)
	}
	if oldestTaken == "" {
		return
	}

	// A renewal writes only the timer. Without one, the message waits for another consumer.
	m := lookUp(read, oldestTaken)
	if m.Key == "" {
		return
	}
	_, _, bucket, _ := queue.Split(oldestTaken)
	if since := revision.Time(m.ModRevision); lookUp(read, p.Key(queue.Timers, bucket)).Lease != 0 {
		s.TakenSince = since
	} else if s.WaitingSince.IsZero() || since.Before(s.WaitingSince) {
		s.WaitingSince = since
	}
}

// lookUp returns a key without its value, or the zero entry if it is missing or cannot be read.
func lookUp(read queue.Reader, key string) queue.Entry {
	page, _, _ := read(key, key+"\x00", 1 /* limit */, false /* withValues */)
	if len(page) == 0 {
		return queue.Entry{}
	}
	return page[0]
}

// Depth describes the messages of a queue.
type Depth struct {
	Counted      bool // otherwise the shard does not count the queue's messages
	Counts       queue.Counts
	Revision     uint64    // up to which the counts include all writes
	WaitingSince time.Time // see queue.Prefix.WaitingSince
	Paused       bool
	Health
}

// Depth returns the depth in the replica's latest state. If the queue is counted, it reads only the states that have an available
// message, because a scan would step over every key that was deleted since the last checkpoint.
func (q *Queue) Depth(ctx context.Context) (d Depth, err error) {
	// In this order: a bulk operation up to the revision must not reach a message that the counts lack.
	st := q.queues.replica.Store()
	d.Revision = st.Revision()
	counts, counted := st.TallyOf(string(q.prefix))

	available, firstDelayed := unknownCounts, ""
	if counted {
		d.Counted = true
		d.Counts = queue.Counts(counts)
		available, firstDelayed, err = q.availableStates(ctx, d.Counts)
		if err != nil {
			return d, err
		}
	}
	latest := readerAt(ctx, st, st.Revision())
	delayedFrom, _ := q.prefix.StateRange(queue.StateDelayed)
	read := func(from, to string, limit int, withValues bool) ([]queue.Entry, bool, error) {
		if from == delayedFrom {
			from = max(from, firstDelayed)
		}
		return latest(from, to, limit, withValues)
	}

	now := revision.Time(q.queues.now())
	d.WaitingSince, err = q.prefix.WaitingSince(read, available, now)
	if err != nil {
		return d, err
	}
	d.Paused, err = q.prefix.IsPaused(latest.Get)
	if err != nil {
		return d, err
	}
	d.Health, err = q.queues.diagnose(&symptoms{prefix: q.prefix, read: latest, now: now, paused: d.Paused, waitingSince: d.WaitingSince})
	return d, err
}

// availableStates returns the counts without the states that have no available message, and a key that no delayed message precedes.
func (q *Queue) availableStates(ctx context.Context, counts queue.Counts) (_ queue.Counts, firstDelayed string, _ error) {
	if counts[queue.StateTaken]+counts[queue.StateDelayed] == 0 {
		return counts, "", nil
	}
	if err := q.awaitTurn(ctx); err != nil {
		return counts, "", err
	}
	defer q.endTurn()
	if err := q.refresh(ctx); err != nil {
		return counts, "", err
	}

	if len(q.expired.byName) == 0 {
		counts[queue.StateTaken] = 0
	}
	if !q.delayed.hasDue() && len(q.next.ready) == 0 {
		counts[queue.StateDelayed] = 0
	}
	if len(q.delayed.pages) > 0 {
		firstDelayed = q.delayed.pages[0].from
	}
	return counts, firstDelayed, nil
}
