package web

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
)

func statsWith(status concurrency.QueueStatus, dead uint64, waitingSince time.Time) *concurrency.QueueStats {
	return &concurrency.QueueStats{
		Depth:        concurrency.Depth{Waiting: 2, Dead: dead},
		QueueHealth:  concurrency.QueueHealth{Status: status},
		WaitingSince: waitingSince,
	}
}

// TestRankByStatus: the status decides first, and then the age of a late queue, or the dead letters of another.
func TestRankByStatus(t *testing.T) {
	recent := time.Date(2030, 1, 31, 0, 0, 0, 0, time.UTC)
	old := recent.Add(-time.Hour)
	bestFirst := []*concurrency.QueueStats{
		statsWith(concurrency.QueueOK, 0, old),
		statsWith("", 1, recent),
		statsWith(concurrency.QueueOK, 1e9, recent),
		statsWith(concurrency.QueuePaused, 0, time.Time{}),
		statsWith(concurrency.QueuePaused, 0, old),
		statsWith(concurrency.QueueBehind, 5, recent),
		statsWith(concurrency.QueueBehind, 0, old),
		statsWith(concurrency.QueueNoWorker, 0, old),
		statsWith(concurrency.QueueFailing, 0, time.Time{}),
	}
	for i, worse := range bestFirst[1:] {
		if rankByStatus(worse) <= rankByStatus(bestFirst[i]) {
			t.Errorf("%+v does not rank above %+v", worse, bestFirst[i])
		}
	}
}

// TestPrefixGroups: only large groups are listed, under their longest prefix, and any number of small ones costs bounded memory.
func TestPrefixGroups(t *testing.T) {
	for common, want := range map[string][]string{
		"":     {"app/ 40 80 map[failing:1] app/mail/eu-7", `x- 20 40 map[] "x-\xff/0"`},
		"app/": {"app/mail/eu- 30 60 map[failing:1] app/mail/eu-7", "app/sms: 10 20 map[] app/sms:0"},
	} {
		groups := newPrefixGroups(common)
		add := func(format string, count int) {
			for i := range count {
				name, status := fmt.Sprintf(format, i), concurrency.QueueOK
				if name == "app/mail/eu-7" {
					status = concurrency.QueueFailing
				}
				groups.add(name, statsWith(status, 0, time.Time{}))
				if len(groups.groups) > maxTrackedPrefixes {
					t.Fatalf("got %d groups, want at most %d", len(groups.groups), maxTrackedPrefixes)
				}
			}
		}
		add("app/mail/eu-%d", 30)
		add("app/sms:%d", minPrefixQueues)
		add(common+"few/%d", minPrefixQueues-1)
		add(common+"plain%d", 20)
		add(common+"\xff/%d", 20)
		add(common+"{tenant%d}/mail", 3*maxTrackedPrefixes)
		if common == "" {
			add("x-\xff/%d", 20)
		}

		var got []string
		for _, p := range groups.keep(maxListedPrefixes) {
			got = append(got, fmt.Sprintf("%s %d %d %v %s", p.Prefix, p.Total, p.TotalWaiting, p.Late, p.Worst.Queue.Queue))
		}
		if !slices.Equal(got, want) {
			t.Errorf("under %q: got %q, want %q", common, got, want)
		}
	}
}
