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

	"golang.org/x/sync/errgroup"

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

// queueMatches is a page of the queues that a search has found. The totals cover all its pages.
type queueMatches struct {
	Queues       []matchedQueue `json:"queues"`
	More         bool           `json:"more"`
	NextToken    string         `json:"next_token,omitempty"`
	Total        int            `json:"total"`
	TotalWaiting uint64         `json:"total_waiting"`
	TotalDead    uint64         `json:"total_dead"`
	Looked       int            `json:"looked"`
}

type matchedQueue struct {
	jsonapi.Queue
	QueueBase64 []byte `json:"queue_base64,omitempty"` // set if the name is not UTF-8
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
		return badRequest("sort is %.64q: use queue, waiting, delayed, taken, dead, oldest_age_s or paused, with a - to descend", c.textParam("sort"))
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
	trim := func() {
		slices.SortFunc(page, order.compare)
		out.More = out.More || len(page) > limit
		page = page[:min(len(page), limit)]
	}
	prefix, text := c.textParam("prefix"), strings.ToLower(c.textParam("contains"))
	scan := queueScan{
		client: c.client,
		selects: func(name string) bool {
			return strings.HasPrefix(name, prefix) && strings.Contains(strings.ToLower(name), text)
		},
		visit: func(name string, stats concurrency.QueueStats) {
			out.Total++
			out.TotalWaiting += stats.Waiting
			out.TotalDead += stats.Dead
			q := rankedQueue{rank: queueRanks[order.field](&stats), name: name, depth: jsonapi.NewDepth(stats)}
			if isFirstPage || order.compare(after, q) < 0 {
				page = append(page, q)
			}
			if len(page) > 2*limit {
				trim()
			}
		},
	}
	out.Looked, err = scan.run(ctx)
	if err != nil {
		return err
	}

	trim()
	if err := c.addHealth(ctx, page); err != nil {
		return err
	}
	out.Queues = make([]matchedQueue, len(page))
	for i, q := range page {
		out.Queues[i].Queue = jsonapi.Queue{Queue: jsonapi.PrintableName(q.name), Depth: q.depth}
		if !utf8.ValidString(q.name) {
			out.Queues[i].QueueBase64 = []byte(q.name)
		}
	}
	if out.More {
		out.NextToken = page[limit-1].token()
	}
	return c.respond(out)
}

// addHealth measures again the queues of a page that a scan has measured from their keys, because only their leaders know their status.
// They keep their ranks.
func (c *call) addHealth(ctx context.Context, page []rankedQueue) error {
	var group errgroup.Group
	group.SetLimit(maxConcurrentCounts)
	for i := range page {
		if q := &page[i]; q.depth.Revision == 0 {
			group.Go(func() error {
				stats, err := concurrency.NewQueue(c.client, q.name).Stats(ctx)
				q.depth = jsonapi.NewDepth(stats)
				return err
			})
		}
	}
	return group.Wait()
}
