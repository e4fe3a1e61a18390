package queues

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// A delayed message is overdue once the cluster's clock has passed its deadline, whether or not its timer runs. Messages are stored
// by due time, but the deadline is later than that if the producer's clock is behind. So the first message is not always the next,
// and the leader remembers the earliest deadline of each page that it has read. It reads no further than one page beyond the present.

// maxPageAge is when a page is read again at the latest. Otherwise one whose messages were canceled could stay in memory for years.
const maxPageAge = time.Hour

// deadlinePage is the range of delayed messages from a key to the next page.
type deadlinePage struct {
	from     string
	earliest time.Time // no deadline in the page is before it
}

// dueAt returns a lower bound on the deadlines of the delayed messages from a key on.
func (q *Queue) dueAt(key string) time.Time {
	return queue.DueOf(strings.TrimPrefix(key, q.prefix.Key(queue.Taken, "")))
}

// noteWritten records that a range may have new delayed messages.
func (q *Queue) noteWritten(written keyRange) {
	if written.isEmpty() {
		return
	}
	d, due := &q.delayed, q.dueAt(written.from)
	if len(d.pages) == 0 {
		d.pages = []deadlinePage{{from: written.from, earliest: due}}
	}
	d.pages[0].from = min(d.pages[0].from, written.from)

	for i := range d.pages {
		page := &d.pages[i]
		if page.from < written.to && written.from < q.endOfPage(i) && due.Before(page.earliest) {
			page.earliest = due
		}
	}
}

func (q *Queue) endOfPage(i int) string {
	if i+1 < len(q.delayed.pages) {
		return q.delayed.pages[i+1].from
	}
	_, end := q.prefix.Range(queue.Taken)
	return end
}

// findOverdue finds the next batch of overdue messages.
func (q *Queue) findOverdue(ctx context.Context) error {
	d, now := &q.delayed, revision.Time(q.queues.now())
	for i := 0; i < len(d.pages) && len(d.overdue) == 0; {
		if d.pages[i].earliest.After(now) {
			i++
		} else if err := q.readPage(ctx, i, now); err != nil {
			return err
		}
	}
	return nil
}

// readPage collects the overdue messages of a page and updates it. It removes an empty page, and splits one that has grown.
func (q *Queue) readPage(ctx context.Context, i int, now time.Time) error {
	d, end := &q.delayed, q.endOfPage(i)
	entries, more, err := q.queues.reader(ctx)(d.pages[i].from, end, queue.MaxBatch, false /* withValues */)
	if err != nil {
		return err
	}
	if len(entries) == 0 {
		d.pages = slices.Delete(d.pages, i, i+1)
		return nil
	}

	page := deadlinePage{from: entries[0].Key, earliest: now.Add(maxPageAge)}
	for _, e := range entries {
		id, ok := q.prefix.IDOf(e.Key)
		if !ok {
			continue
		}
		m := queue.Message{Entry: e, ID: id}
		deadline := m.Deadline()
		if !deadline.After(now) {
			// A key without a valid value can never be enqueued, so it must not hold up the others.
			stored, err := q.queues.reader(ctx).Get(e.Key)
			if err != nil {
				return err
			}
			if _, _, err := queue.Decode(stored.Value); err != nil {
				continue
			}
			d.overdue = append(d.overdue, m.Bucket())
		}
		if deadline.Before(page.earliest) {
			page.earliest = deadline
		}
	}

	d.pages[i] = page
	if next := q.prefix.After(entries[len(entries)-1].Key); more && next < end {
		d.pages = slices.Insert(d.pages, i+1, deadlinePage{from: next, earliest: q.dueAt(next)})
	}
	return nil
}

// signalAtDeadline signals the first waiter when the next message becomes overdue. If one is overdue already, the take or the round of
// the consumer that it has woken does that. The caller has the turn, and holds Queues.mu.
func (q *Queue) signalAtDeadline() {
	at := q.nextDeadline()
	if at.IsZero() || q.waiters.Len() == 0 {
		q.clearAlarm()
		return
	}
	q.setAlarm(at)
}

// nextDeadline returns when the next message may become overdue, or the zero time if none will, or one is. The caller has the turn.
func (q *Queue) nextDeadline() time.Time {
	d := &q.delayed
	if len(d.pages) == 0 || len(d.overdue) > 0 {
		return time.Time{}
	}
	return slices.MinFunc(d.pages, func(a, b deadlinePage) int { return a.earliest.Compare(b.earliest) }).earliest
}
