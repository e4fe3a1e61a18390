package web

import (
	"cmp"
	"context"
	"encoding/base64"
	"math"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// queueRanks has the fields by which queues can be sorted. Their names break ties.
var queueRanks = map[string]func(*concurrency.QueueStats) int64{
	"queue":   func(*concurrency.QueueStats) int64 { return 0 },
	"waiting": func(s *concurrency.QueueStats) int64 { return int64(s.Waiting) },
	"delayed": func(s *concurrency.QueueStats) int64 { return int64(s.Delayed) },
	"taken":   func(s *concurrency.QueueStats) int64 { return int64(s.Taken) },
	"dead":    func(s *concurrency.QueueStats) int64 { return int64(s.Dead) },
	"status":  rankByStatus,
	// An age would grow between two pages.
	"oldest_age_s": func(s *concurrency.QueueStats) int64 {
		if s.WaitingSince.IsZero() {
			return math.MinInt64
		}
		return -s.WaitingSince.UnixMilli()
	},
	"paused": func(s *concurrency.QueueStats) int64 {
		if s.Paused {
			return 1
		}
		return 0
	},
}

// rankedQueue is a queue and what it is sorted by.
type rankedQueue struct {
	rank  int64
	name  string
	depth jsonapi.Depth
}

// queueMatches is a page of the queues that a search has found. The totals and the prefixes cover all its pages.
type queueMatches struct {
	Queues    []matchedQueue `json:"queues"`
	More      bool           `json:"more"`
	NextToken string         `json:"next_token,omitempty"`
	queueTotals
	Prefixes []*queuePrefix `json:"prefixes,omitempty"`
	Looked   int            `json:"looked"`
}

type matchedQueue struct {
	jsonapi.Queue
	QueueBase64 []byte `json:"queue_base64,omitempty"` // set if the name is not UTF-8
}

func newMatchedQueue(name string, depth jsonapi.Depth) matchedQueue {
	q := matchedQueue{Queue: jsonapi.Queue{Queue: jsonapi.PrintableName(name), Depth: depth}}
	if !utf8.ValidString(name) {
		q.QueueBase64 = []byte(name)
	}
	return q
}

// queueOrder is the value of ?sort=.
type queueOrder struct {
	field      string
	descending bool
}

func (o queueOrder) compare(a, b rankedQueue) int {
	byRank, byName := cmp.Compare(a.rank, b.rank), strings.Compare(a.name, b.name)
	switch {
	case o.descending && o.field == "queue":
		return -byName
	case o.descending:
		return cmp.Or(-byRank, byName)
	}
	return cmp.Or(byRank, byName)
}

// token returns the token of the page that begins after a queue.
func (q *rankedQueue) token() string {
	return strconv.FormatInt(q.rank, 10) + "." + cursorToken(q.name)
}

func parseQueueRank(token string) (rankedQueue, error) {
	digits, encoded, ok := strings.Cut(token, ".")
	rank, rankErr := strconv.ParseInt(digits, 10, 64)
	name, nameErr := base64.RawURLEncoding.DecodeString(encoded)
	if !ok || rankErr != nil || nameErr != nil {
		return rankedQueue{}, errInvalidPageToken
	}
	return rankedQueue{rank: rank, name: string(name)}, nil
}

// searchQueues responds with a page of the queues that ?contains= selects, in the order of ?sort=. It examines all queues, but keeps
// only about a page of them.
func (c *call) searchQueues(ctx context.Context, limit int) (err error) {
	var order queueOrder
	order.field = "queue"
	if c.hasParam("sort") {
		order.field, order.descending = strings.CutPrefix(c.textParam("sort"), "-")
	}
	if queueRanks[order.field] == nil {
		return badRequest("sort is %.64q: use queue, status, waiting, delayed, taken, dead, oldest_age_s or paused, with a - to descend", c.textParam("sort"))
	}
	var after rankedQueue
	isFirstPage := c.textParam("token") == ""
	if !isFirstPage {
		after, err = parseQueueRank(c.textParam("token"))
		if err != nil {
			return err
		}
	}

	var out queueMatches
	var page []rankedQueue
	prefixes := newPrefixGroups(c.textParam("prefix"))
	trim := func() {
		slices.SortFunc(page, order.compare)
		out.More = out.More || len(page) > limit
		page = page[:min(len(page), limit)]
	}
	out.Looked, err = c.visitQueues(ctx, func(name string, stats concurrency.QueueStats) {
		out.add(&stats)
		prefixes.add(name, &stats)
		q := rankedQueue{rank: queueRanks[order.field](&stats), name: name, depth: jsonapi.NewDepth(stats)}
		if isFirstPage || order.compare(after, q) < 0 {
			page = append(page, q)
		}
		if len(page) > 2*limit {
			trim()
		}
	})
	if err != nil {
		return err
	}

	trim()
	out.Queues = make([]matchedQueue, len(page))
	for i, q := range page {
		out.Queues[i] = newMatchedQueue(q.name, q.depth)
	}
	out.Prefixes = prefixes.keep(maxListedPrefixes)
	if out.More {
		out.NextToken = page[limit-1].token()
	}
	return c.respond(out)
}

// visitQueues measures each queue that ?prefix= and ?contains= select. It returns the number of queues with the prefix.
func (c *call) visitQueues(ctx context.Context, visit func(name string, stats concurrency.QueueStats)) (looked int, _ error) {
	text := strings.ToLower(c.textParam("contains"))
	for token := ""; ; {
		names, next, err := concurrency.QueuePage(ctx, c.client, maxListedQueues, token, concurrency.NamePrefix(c.textParam("prefix")))
		if err != nil {
			return 0, err
		}
		looked += len(names)

		names = slices.DeleteFunc(names, func(name string) bool { return !strings.Contains(strings.ToLower(name), text) })
		stats, err := concurrency.StatsOfQueues(ctx, c.client, names)
		if err != nil {
			return 0, err
		}
		for i, name := range names {
			visit(name, stats[i])
		}
		if next == "" {
			return looked, nil
		}
		token = next
	}
}
