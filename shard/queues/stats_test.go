package queues

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// sortedKeys is a store that counts the keys that it returns.
type sortedKeys struct {
	entries []queue.Entry
	reads   int
}

func (s *sortedKeys) add(key string, written time.Time) {
	s.entries = append(s.entries, queue.Entry{Key: key, ModRevision: revision.FromTime(written)})
}

func (s *sortedKeys) reader() queue.Reader {
	slices.SortFunc(s.entries, func(a, b queue.Entry) int { return strings.Compare(a.Key, b.Key) })
	search := func(key string) int {
		i, _ := slices.BinarySearchFunc(s.entries, key, func(e queue.Entry, key string) int { return strings.Compare(e.Key, key) })
		return i
	}
	return func(from, to string, limit int, _ bool) ([]queue.Entry, bool, error) {
		all := s.entries[search(from):search(to)]
		page := all[:min(limit, len(all))]
		s.reads += len(page)
		return page, len(page) < len(all), nil
	}
}

// TestSurvey: however many queues there are, bounded steps find those that are furthest behind, and skip most of a backlog.
func TestSurvey(t *testing.T) {
	const tenants, backlog, stepKeys = 5000, 50_000, 2000
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	old := now.Add(-time.Hour)
	position := func(priority, i int) string { return queue.Position(priority, 1, uint64(1000+i)) }
	takenKey := func(p queue.Prefix, i int) string {
		delivery := position(0, i) + ".1"
		return p.Key(queue.Taken, queue.OwnBucket(delivery)+"/"+delivery)
	}
	delayedKey := func(p queue.Prefix, due time.Time, i int) string {
		return p.Key(queue.Taken, queue.DelayedBucket(due, uint32(i), queue.AtTime)+"/"+position(0, i)+".0")
	}

	var keys sortedKeys
	for i := range tenants {
		p := queue.PrefixOf(fmt.Sprint("tenant-", i))
		keys.add(p.Key(queue.Waiting, position(0, 0)), now)
		keys.add(takenKey(p, 0), now)
		keys.add(delayedKey(p, now.Add(time.Hour), 0), old.Add(-time.Hour))
	}
	busy, nested := queue.PrefixOf("busy"), queue.PrefixOf("{busy}/r/urgent")
	for i := range backlog {
		keys.add(busy.Key(queue.Waiting, position(9, i)), now)
		keys.add(delayedKey(busy, now.Add(time.Hour), i), now)
	}
	for i := range 1000 {
		keys.add(takenKey(busy, i), now)
	}
	hung := takenKey(busy, 1000)
	keys.add(hung, old)

	starved, due, paused := queue.PrefixOf("starved"), queue.PrefixOf("tenant-2500-due"), queue.PrefixOf("~paused")
	for i := range 1000 {
		keys.add(starved.Key(queue.Waiting, position(9, i)), now)
	}
	keys.add(starved.Key(queue.Waiting, position(0, 0)), old)
	keys.add(nested.Key(queue.Waiting, position(0, 0)), old)
	keys.add(delayedKey(due, old, 0), old)
	keys.add(paused.PauseKey(), old)

	var s survey
	read := keys.reader()
	for first := true; first || s.next != ""; first = false {
		before := keys.reads
		if err := s.advance(read, now, stepKeys); err != nil {
			t.Fatal(err)
		}
		if got := keys.reads - before; got > stepKeys+surveyPageKeys {
			t.Fatalf("a step has read %d keys, want about %d", got, stepKeys)
		}
		if got := len(s.prefixes()); got > 3*int(lagCount)*maxLaggards {
			t.Fatalf("the survey remembers %d queues", got)
		}
	}
	if keys.reads > 3*tenants+backlog/10 {
		t.Errorf("the pass has read %d keys, want few of the backlog", keys.reads)
	}

	found := s.prefixes()
	for prefix, want := range map[queue.Prefix]string{busy: hung, starved: "", nested: "", due: "", paused: ""} {
		if got, ok := found[prefix]; !ok || got != want {
			t.Errorf("%s: got the oldest taken key %q and found=%t, want %q", prefix, got, ok, want)
		}
	}
}

// TestFailedSurveyIsReported: missing ages come with an error, and the next scrape has them again.
func TestFailedSurveyIsReported(t *testing.T) {
	withQueue(t, func(t *testing.T, r *testReplica, q *Queue) {
		r.push(t, 1)
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		if _, _, err := q.queues.ReadStats(canceled); !errors.Is(err, context.Canceled) {
			t.Errorf("got %v, want the error of the read", err)
		}

		stats, _, err := q.queues.ReadStats(t.Context())
		if err != nil || len(stats) != 1 || stats[0].WaitingSince.IsZero() {
			t.Errorf("got %+v and %v, want the age of one queue", stats, err)
		}
	})
}
