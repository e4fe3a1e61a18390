package queues

import (
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/proto/slot"
)

// A shard can have any number of queues, so a scrape cannot read the ages of all. It continues a survey instead: a pass over the keys
// of all queues, which skips most of each backlog, and remembers the queues that seem furthest behind. Only their ages are then read.

const (
	// surveyKeys limits the keys that one scrape reads. They take about 5 ms, and cover 10,000 queues with a timer each.
	surveyKeys     = 20_000
	surveyPageKeys = 256
	// maxLaggards is how many queues a pass remembers for each lag.
	maxLaggards = 100
)

// lag is a way in which a queue can be behind.
type lag int

const (
	lagWaiting lag = iota
	lagTaken
	lagPaused
	lagNoWorker
	lagFailing
	lagCount
)

// laggard is the key that shows since when a queue has been behind.
type laggard struct {
	key   string
	since time.Time
}

// laggards has the queues that are furthest behind, and up to as many others.
type laggards map[queue.Prefix]laggard

func (l laggards) add(prefix queue.Prefix, key string, since time.Time) {
	if known, ok := l[prefix]; !ok || since.Before(known.since) {
		l[prefix] = laggard{key, since}
	}
	if len(l) > 2*maxLaggards {
		l.trim()
	}
}

func (l laggards) trim() {
	prefixes := slices.SortedFunc(maps.Keys(l), func(a, b queue.Prefix) int { return l[a].since.Compare(l[b].since) })
	for _, prefix := range prefixes[min(len(prefixes), maxLaggards):] {
		delete(l, prefix)
	}
}

// survey is the state of the passes over a shard's queues. The zero value has not begun.
type survey struct {
	next          string // the key at which the current pass continues, or "" if there is none
	current, last [lagCount]laggards
	// hasConsumer, unless nil, reports whether a queue is known to have a worker although it has no message in flight.
	hasConsumer func(queue.Prefix) bool
}

// advance reads up to maxKeys keys, or to the end of the pass.
func (s *survey) advance(read queue.Reader, now time.Time, maxKeys int) error {
	if s.next == "" {
		s.next = queue.Root
		for l := range s.current {
			s.current[l] = make(laggards)
		}
	}

	end := string(slot.EndOfPrefix([]byte(queue.Root)))
	for keys := 0; keys < maxKeys; {
		page, more, err := read(s.next, end, surveyPageKeys, false /* withValues */)
		if err != nil {
			return err
		}
		for _, e := range page {
			s.note(read, e, now)
		}
		if !more {
			s.endPass()
			return nil
		}
		s.next = surveyAfter(page[0].Key, page[len(page)-1].Key)
		keys += len(page)
	}
	return nil
}

func (s *survey) endPass() {
	for _, l := range s.current {
		l.trim()
	}
	s.last = s.current
	s.current = [lagCount]laggards{}
	s.next = ""
}

func (s *survey) note(read queue.Reader, e queue.Entry, now time.Time) {
	prefix, part, bucket, ok := queue.Split(e.Key)
	since := revision.Time(e.ModRevision)
	switch {
	case !ok:
	case part == queue.Waiting, part == queue.NextJobs:
		s.noteWaiting(prefix, e.Key, since)
	case part == queue.Taken && !queue.IsDelayed(bucket):
		s.current[lagTaken].add(prefix, e.Key, since)
		s.current[lagNoWorker].add(prefix, e.Key, since)
	case part == queue.Taken:
		if due := queue.DueOf(bucket); !due.After(now) && isDue(read, prefix, e, now) {
			s.noteWaiting(prefix, e.Key, slices.MaxFunc([]time.Time{since, due}, time.Time.Compare))
		}
	case part == queue.Timers && e.Lease == 0 && e.Key == prefix.PauseKey():
		s.current[lagPaused].add(prefix, e.Key, since)
		delete(s.current[lagNoWorker], prefix)
	case part == queue.Timers && e.Lease != 0 && !queue.IsDelayed(bucket):
		delete(s.current[lagNoWorker], prefix)
	case part == queue.Reasons && e.Version >= failingAfter:
		s.current[lagFailing].add(prefix, e.Key, revision.Time(e.CreateRevision))
	}
}

// noteWaiting records an available message. Its queue seems to have no worker until the pass finds a running timer or a pause, which
// follow the messages. So older queues that are merely behind do not hide it.
func (s *survey) noteWaiting(prefix queue.Prefix, key string, since time.Time) {
	s.current[lagWaiting].add(prefix, key, since)
	if s.hasConsumer == nil || !s.hasConsumer(prefix) {
		s.current[lagNoWorker].add(prefix, key, since)
	}
}

// isDue reports whether a delayed message is available. Its due time is not enough, because its producer's clock may be behind.
func isDue(read queue.Reader, prefix queue.Prefix, e queue.Entry, now time.Time) bool {
	id, _ := prefix.IDOf(e.Key)
	m := queue.Message{Entry: e, ID: id}
	return !m.Deadline().After(now) || lookUp(read, prefix.Key(queue.Timers, m.Bucket())).Lease == 0
}

// surveyAfter returns the key at which a pass continues after a page. If the page lies in one section of a queue, whose oldest keys
// come first or do not matter, it skips the rest of that. Taken messages have no order, so it skips none of them.
func surveyAfter(first, last string) string {
	section := sectionOf(last)
	if section == "" || section != sectionOf(first) {
		return last + "\x00"
	}
	return string(slot.EndOfPrefix([]byte(section)))
}

// sectionOf returns the prefix of the keys that a pass may skip together with a key, or "". It extends into the key's name, so that few
// of the queues that are nested in the same part begin with it.
func sectionOf(key string) string {
	prefix, part, bucket, ok := queue.Split(key)
	if !ok || (part == queue.Taken && !queue.IsDelayed(bucket)) {
		return ""
	}
	if part == queue.Taken {
		return prefix.Key(part, queue.Delayed)
	}
	return key[:len(prefix)+len(part)+1] // for a waiting message, that is its priority
}

// prefixes returns the queues that seem to be behind, and the key of the oldest taken message of each, or "".
func (s *survey) prefixes() map[queue.Prefix]string {
	found := make(map[queue.Prefix]string)
	for l := range lagCount {
		// Unlike the current pass, the last one has seen all messages of its queues.
		for _, pass := range []laggards{s.current[l], s.last[l]} {
			for prefix, oldest := range pass {
				if _, ok := found[prefix]; !ok {
					found[prefix] = ""
				}
				if l == lagTaken {
					found[prefix] = oldest.key
				}
			}
		}
	}
	return found
}
