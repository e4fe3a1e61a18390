package queue

import (
	"math/rand/v2"
	"slices"
	"sort"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// countingReader reads entries, and adds the number of those that it returns to keysRead.
func countingReader(entries []Entry, keysRead *int) Reader {
	slices.SortFunc(entries, func(a, b Entry) int { return strings.Compare(a.Key, b.Key) })
	index := func(key string) int {
		return sort.Search(len(entries), func(i int) bool { return entries[i].Key >= key })
	}
	return func(from, to string, limit int, _ bool) ([]Entry, bool, error) {
		all := entries[index(from):index(to)]
		*keysRead += min(len(all), limit)
		return all[:min(len(all), limit)], len(all) > limit, nil
	}
}

// TestWaitingSince: the age covers every priority and the messages whose timers have expired, and a larger backlog costs no more.
func TestWaitingSince(t *testing.T) {
	p := PrefixOf("jobs")
	old := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	due, recent := old.Add(time.Minute), old.Add(time.Hour)
	written := func(part, rest string) Entry {
		return Entry{Key: p.Key(part, rest), ModRevision: revision.FromTime(old)}
	}
	delayed := written(Taken, DelayedUntil(due)+"/"+somePosition+".0")
	taken := written(Taken, "1f/"+somePosition+".1")

	for name, c := range map[string]struct {
		entries []Entry
		want    time.Time
	}{
		"low priority":  {[]Entry{written(Waiting, Position(0, 1, 0))}, old},
		"behind a nack": {[]Entry{written(Waiting, Position(5, 1, 1))}, old},
		"dead":          {[]Entry{written(Dead, somePosition)}, recent},
		"foreign key":   {[]Entry{written(Waiting, "0x")}, recent},
		"due":           {[]Entry{delayed}, due},
		"delayed":       {[]Entry{delayed, {Key: p.Key(Timers, DelayedUntil(due)), Lease: 1}}, recent},
		"abandoned":     {[]Entry{taken}, old},
		"in flight":     {[]Entry{taken, {Key: p.Key(Timers, "1f"), Lease: 1}}, recent},
	} {
		var costs [2]int
		for i, backlog := range []uint64{20, 2000} {
			entries := slices.Clone(c.entries)
			for n := range backlog {
				bucket := DelayedUntil(recent.Add(time.Duration(n)))
				entries = append(entries,
					Entry{Key: p.Key(Waiting, Position(5, 1, 2*n)), ModRevision: revision.FromTime(recent)},
					written(Taken, bucket+"/"+somePosition+".0"),
					Entry{Key: p.Key(Timers, bucket), Lease: 1})
			}
			got, err := p.WaitingSince(countingReader(entries, &costs[i]), Counts{1, 1, 1, 1}, recent)
			if err != nil || !got.Equal(c.want) {
				t.Errorf("%s: got %v and %v, want %v", name, got, err, c.want)
			}
		}
		if costs[0] != costs[1] {
			t.Errorf("%s: %d keys were read in a small backlog and %d in a large one, want the same", name, costs[0], costs[1])
		}
	}
}

// checkKeyOf checks that an ID names only a key of its queue and state, which has that ID.
func checkKeyOf(t *testing.T, id string) {
	p := PrefixOf("jobs")
	for state := range StateCount {
		key, ok := p.KeyOf(state, id)
		if !ok {
			continue
		}
		if from, to := p.StateRange(state); key < from || key >= to {
			t.Errorf("the ID %q names %q, which is not %v", id, key, state)
		}
		if got, _ := p.IDOf(key); got != id {
			t.Errorf("the ID %q names a message with the ID %q", id, got)
		}
	}
}

// TestKeyOf runs checkKeyOf with random combinations of the parts of IDs.
func TestKeyOf(t *testing.T) {
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	parts := []string{somePosition, somePosition + ".1", Delayed, "1f-", "-", "/", "r/", "}", "\xff", ""}
	for range 5000 {
		checkKeyOf(t, parts[rng.IntN(len(parts))]+parts[rng.IntN(len(parts))]+parts[rng.IntN(len(parts))])
	}
}

func FuzzKeyOf(f *testing.F) {
	f.Add(somePosition)
	f.Add(Delayed + "1-" + somePosition + ".0")
	f.Fuzz(checkKeyOf)
}

// TestName: a queue is listed under the name that begins like those of its neighbors, even if that ends in a brace.
func TestName(t *testing.T) {
	names := map[string]string{"x": "x", "{x}": "x", "{x}/y": "{x}/y", "{x}/{y}": "{x}/{y}", "a{b": "a{b", "a}b": "a}b", "}{": "}{", "x/{}": "x/{}"}
	for name, want := range names {
		if got := PrefixOf(name).Name(); got != want {
			t.Errorf("the queue %q has the name %q, want %q", name, got, want)
		}
	}
}
