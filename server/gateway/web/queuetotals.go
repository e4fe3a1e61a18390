package web

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// queueTotals are the sums of some queues.
type queueTotals struct {
	Total        int    `json:"total"`
	TotalWaiting uint64 `json:"total_waiting"`
	TotalDelayed uint64 `json:"total_delayed"`
	TotalTaken   uint64 `json:"total_taken"`
	TotalDead    uint64 `json:"total_dead"`
	// Late counts the queues that are late, by their status.
	Late map[concurrency.QueueStatus]int `json:"late,omitempty"`
}

func (t *queueTotals) add(s *concurrency.QueueStats) {
	t.Total++
	t.TotalWaiting += s.Waiting
	t.TotalDelayed += s.Delayed
	t.TotalTaken += s.Taken
	t.TotalDead += s.Dead
	if severities[s.Status] == 0 {
		return
	}
	if t.Late == nil {
		t.Late = map[concurrency.QueueStatus]int{}
	}
	t.Late[s.Status]++
}

// severities orders the statuses of late queues. A pause is the least severe, because it is deliberate.
var severities = map[concurrency.QueueStatus]int64{
	concurrency.QueuePaused:   1,
	concurrency.QueueBehind:   2,
	concurrency.QueueNoWorker: 3,
	concurrency.QueueFailing:  4,
}

// rankByStatus is highest for the worst queue. Of two late ones with the same status, that has the older job, and of two others, more
// dead letters.
func rankByStatus(s *concurrency.QueueStats) int64 {
	const step = 1 << 48 // exceeds any count, and any time in milliseconds
	severity := severities[s.Status]
	if severity == 0 || s.WaitingSince.IsZero() {
		return severity*step + int64(s.Dead)
	}
	return (severity+1)*step - s.WaitingSince.UnixMilli()
}

const (
	// nameSeparators end the prefixes by which queues are grouped, as in "mail/acme" or "tenant-17".
	nameSeparators = "/:.-_"
	// minPrefixQueues is how many queues must share a prefix for it to be listed.
	minPrefixQueues = 10
	// maxListedPrefixes limits the prefixes in a response, and maxTrackedPrefixes those in memory.
	maxListedPrefixes  = 10
	maxTrackedPrefixes = 1000
)

// queuePrefix describes the queues whose names begin alike.
type queuePrefix struct {
	Prefix string `json:"prefix"`
	queueTotals
	Worst matchedQueue `json:"worst"`

	worstRank int64
}

// prefixGroups groups queues by their names, up to the first separator after a common prefix.
//
// Queues arrive in the order of their keys, so a group's queues are adjacent unless only some of them have a tag. Only such a group can
// be counted too low, and only among more than maxTrackedPrefixes.
type prefixGroups struct {
	common string
	groups map[string]*queuePrefix
}

func newPrefixGroups(common string) *prefixGroups {
	return &prefixGroups{common: common, groups: map[string]*queuePrefix{}}
}

func (g *prefixGroups) add(name string, s *concurrency.QueueStats) {
	rest, _ := strings.CutPrefix(name, g.common)
	end := strings.IndexAny(rest, nameSeparators)
	if end < 0 {
		return
	}
	key := name[:len(name)-len(rest)+end+1]
	if !utf8.ValidString(key) {
		return
	}

	group := g.groups[key]
	if group == nil {
		if len(g.groups) == maxTrackedPrefixes {
			g.keep(maxTrackedPrefixes / 2)
		}
		group = &queuePrefix{Prefix: name, worstRank: -1}
		g.groups[key] = group
	}
	group.Prefix = sharedPrefix(group.Prefix, name)
	group.add(s)
	if rank := rankByStatus(s); rank > group.worstRank {
		group.worstRank = rank
		group.Worst = newMatchedQueue(name, jsonapi.NewDepth(*s))
	}
}

// sharedPrefix returns the longest prefix of two names that is UTF-8 and ends with a separator.
func sharedPrefix(a, b string) string {
	for {
		a = a[:strings.LastIndexAny(a, nameSeparators)+1]
		if strings.HasPrefix(b, a) && utf8.ValidString(a) {
			return a
		}
		a = a[:len(a)-1]
	}
}

// keep drops all but the worst groups that have minPrefixQueues, and returns those in order.
func (g *prefixGroups) keep(limit int) (kept []*queuePrefix) {
	maps.DeleteFunc(g.groups, func(_ string, group *queuePrefix) bool { return group.Total < minPrefixQueues })
	worstFirst := func(a, b string) int {
		x, y := g.groups[a], g.groups[b]
		return cmp.Or(cmp.Compare(y.worstRank, x.worstRank), cmp.Compare(y.Total, x.Total), strings.Compare(a, b))
	}
	for _, key := range slices.SortedFunc(maps.Keys(g.groups), worstFirst) {
		if len(kept) < limit {
			kept = append(kept, g.groups[key])
		} else {
			delete(g.groups, key)
		}
	}
	return kept
}
