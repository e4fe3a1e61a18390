package grpcapi

import (
	"bytes"
	"maps"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
)

// Keys are hashed to slots, which are spread over the shards. A range lies within one slot only if its keys share a tag, as
// in "{jobs}/". Other ranges are sent to all shards (scatter-gather), so adding shards does not reduce their load on each
// one. This file counts such requests by prefix, for `kvctl top` and the metrics, so that operators can find them.
//
// The number of prefixes is bounded, so new entries get coarser as the table fills. A list of "/app/jobs/eu/" is counted
// under:
//
//	"/app/jobs/"  if that entry exists, or the table is less than half full
//	"/app/"       otherwise, if that entry exists or the table has space
//	others        otherwise
//
// Prometheus keeps a series long after its entry is evicted, so prefixes that contain unique IDs would add series forever. Only
// the first maxAllShardPrefixes entries therefore get a series immediately. Later ones count as others in the metrics until
// they have been in use for longer than allShardPrefixTTL.

const (
	// countingSlot selects the one shard that counts an all-shard request, so that the cluster counts it only once.
	countingSlot = 0
	// A node tracks at most maxAllShardPrefixes prefixes. The first half may have two path segments, and the rest only one.
	maxAllShardPrefixes    = 64
	maxAllShardPrefixBytes = 64
	// allShardPrefixTTL is how long a prefix must be idle before it can be evicted.
	allShardPrefixTTL = 10 * time.Minute
	// allShardWindowSeconds is the time over which `kvctl top` shows the rate.
	allShardWindowSeconds = int64(sampleRetention / time.Second)
)

// allShardLoad counts the requests that go to all shards, by prefix. Its zero value is ready for use.
type allShardLoad struct {
	mu       sync.Mutex // guards the fields below, and the counts
	byPrefix map[string]*prefixCounts
	others   prefixCounts // totals for prefixes without an entry
	added    int          // number of entries so far, including evicted ones
}

// prefixCounts holds the request counters of one prefix.
type prefixCounts struct {
	totalByOp map[string]uint64
	recent    [allShardWindowSeconds]requestsOfSecond // ring buffer, indexed by second
	firstUsed time.Time
	lastUsed  time.Time
	hasSeries bool
}

type requestsOfSecond struct {
	second   int64 // Unix time
	requests uint64
}

// count records a range request on a shard, unless the range lies within a single slot.
func (l *allShardLoad) count(r *shard.Replica, op string, start, end []byte) {
	if _, singleSlot := slot.OfKeyOrRange(start, end); !singleSlot && r.Store().OwnsSlot(countingSlot) {
		l.add(op, start, end, time.Now())
	}
}

func (l *allShardLoad) add(op string, start, end []byte, now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()

	c := l.countsOf(start, end, now)
	series := c
	if !c.hasSeries {
		series = &l.others
	}
	if series.totalByOp == nil {
		series.totalByOp = make(map[string]uint64)
	}
	series.totalByOp[op]++

	bucket := &c.recent[uint64(now.Unix())%uint64(allShardWindowSeconds)]
	if bucket.second != now.Unix() {
		*bucket = requestsOfSecond{second: now.Unix()}
	}
	bucket.requests++
}

// countsOf returns the entry for a range, and adds it if there is space. The caller holds mu.
func (l *allShardLoad) countsOf(start, end []byte, now time.Time) *prefixCounts {
	if l.byPrefix == nil {
		l.byPrefix = make(map[string]*prefixCounts)
	}

	common := prefixOfRange(start, end)
	// Prefer a prefix of two segments, and fall back to one if the table is too full.
	for segments := 2; segments > 0; segments-- {
		prefix := firstSegments(common, segments)
		limit := maxAllShardPrefixes / segments
		if l.byPrefix[prefix] == nil && len(l.byPrefix) >= limit {
			maps.DeleteFunc(l.byPrefix, func(_ string, c *prefixCounts) bool {
				return now.Sub(c.lastUsed) > allShardPrefixTTL
			})
		}
		if l.byPrefix[prefix] == nil && len(l.byPrefix) < limit {
			l.byPrefix[prefix] = &prefixCounts{firstUsed: now, hasSeries: l.added < maxAllShardPrefixes}
			l.added++
		}
		if c := l.byPrefix[prefix]; c != nil {
			c.lastUsed = now
			c.hasSeries = c.hasSeries || now.Sub(c.firstUsed) > allShardPrefixTTL
			return c
		}
	}
	return &l.others
}

// prefixOfRange returns a prefix of all keys in a range. For later pages of a list, it is still the prefix of the list.
func prefixOfRange(start, end []byte) []byte {
	n := 0
	for n < min(len(start), len(end)) && start[n] == end[n] {
		n++
	}

	// The bounds of a prefix range differ in the last byte of the prefix.
	isPrefixRange := n < len(start) && len(end) > 0 && bytes.Equal(slot.EndOfPrefix(start[:n+1]), end)
	if isPrefixRange {
		n++
	}
	return start[:n]
}

// firstSegments truncates a prefix to n path segments and at most maxAllShardPrefixBytes. A leading '/' is not a
// separator.
func firstSegments(prefix []byte, n int) string {
	prefix = prefix[:min(len(prefix), maxAllShardPrefixBytes)]
	for i := 1; i < len(prefix); i++ {
		if prefix[i] == '/' {
			n--
		}
		if n == 0 {
			return string(prefix[:i+1])
		}
	}
	return string(prefix)
}

// prefixName is how a prefix is reported. The zero value stands for all prefixes that have no entry, or that the caller may not
// read.
type prefixName struct {
	prefix string
	shown  bool
}

// prefixLoad is the load of a prefix, as it is reported.
type prefixLoad struct {
	totalByOp      map[string]uint64
	recentRequests uint64
	watches        uint64
	hasSeries      bool
}

// report returns the load by prefix, including the watches of the given ranges.
func (l *allShardLoad) report(watched [][2][]byte, mayRead func(prefix []byte) bool, now time.Time) map[prefixName]*prefixLoad {
	l.mu.Lock()
	defer l.mu.Unlock()

	watches := make(map[*prefixCounts]uint64)
	for _, r := range watched {
		watches[l.countsOf(r[0], r[1], now)]++
	}

	loads := make(map[prefixName]*prefixLoad)
	add := func(name prefixName, c *prefixCounts) {
		if loads[name] == nil {
			loads[name] = &prefixLoad{totalByOp: make(map[string]uint64)}
		}
		load := loads[name]
		load.hasSeries = load.hasSeries || c.hasSeries
		load.watches += watches[c]
		for op, n := range c.totalByOp {
			load.totalByOp[op] += n
		}
		for _, bucket := range c.recent {
			if now.Unix()-bucket.second < allShardWindowSeconds {
				load.recentRequests += bucket.requests
			}
		}
	}

	add(prefixName{}, &l.others)
	for prefix, c := range l.byPrefix {
		if mayRead([]byte(prefix)) {
			add(prefixName{prefix: strings.ToValidUTF8(prefix, "\uFFFD"), shown: true}, c)
		} else {
			add(prefixName{}, c)
		}
	}
	return loads
}

// allShardLoadFor returns the load by prefix, and names only the prefixes that the caller may read entirely.
func (s *service) allShardLoadFor(c *authz.Caller) map[prefixName]*prefixLoad {
	mayRead := func(prefix []byte) bool {
		return c != nil && c.MayAccessRange(authz.ReadGrant, prefix, slot.EndOfPrefix(prefix))
	}
	return s.allShards.report(s.watchDispatchers.CrossShardRanges(countingSlot), mayRead, time.Now())
}

// allShardLoadForTop returns the prefixes with recent requests or with watches.
func (s *service) allShardLoadForTop(c *authz.Caller) (loads []*kvdpb.AllShardLoad) {
	for name, load := range s.allShardLoadFor(c) {
		if load.recentRequests+load.watches > 0 {
			loads = append(loads, &kvdpb.AllShardLoad{
				Prefix:            name.prefix,
				Others:            !name.shown,
				Watches:           load.watches,
				RequestsPerSecond: float64(load.recentRequests) / float64(allShardWindowSeconds),
			})
		}
	}
	return loads
}

// allShardMetricsFor returns the metrics by prefix. They are not in the node's registry, because their labels depend on the
// permissions of the caller.
func (s *service) allShardMetricsFor(c *authz.Caller) prometheus.Gatherer {
	requests := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "kvd_all_shard_requests_total",
		Help: "Range reads and deletes sent to all shards because their prefix has no tag. Sum " +
			"across nodes for the cluster total.",
	}, []string{"op", "prefix"})
	watches := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "kvd_all_shard_watches",
		Help: "Open watches that span all shards because their prefix has no tag. Sum across nodes " +
			"for the cluster total.",
	}, []string{"prefix"})

	for name, load := range s.allShardLoadFor(c) {
		label := "(others)"
		if name.shown && load.hasSeries {
			label = escapeUnprintable(name.prefix) + "*"
		}
		for op, n := range load.totalByOp {
			requests.WithLabelValues(op, label).Add(float64(n))
		}
		watches.WithLabelValues(label).Add(float64(load.watches))
	}

	reg := prometheus.NewRegistry()
	reg.MustRegister(requests, watches)
	return reg
}

// escapeUnprintable writes control characters as Go escapes. The Prometheus text format passes them on to terminals.
func escapeUnprintable(text string) string {
	var escaped strings.Builder
	for _, r := range text {
		if strconv.IsPrint(r) {
			escaped.WriteRune(r)
		} else {
			escaped.WriteString(strings.Trim(strconv.QuoteRune(r), "'"))
		}
	}
	return escaped.String()
}
