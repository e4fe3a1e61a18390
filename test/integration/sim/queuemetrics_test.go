package sim

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// scrapeQueues returns the series of queues without "kvd_queue_", summed over all nodes.
func scrapeQueues(t *testing.T, c *Cluster, token string) map[string]float64 {
	t.Helper()
	series := make(map[string]float64)
	for line := range strings.Lines(scrapeMetrics(t, c, token)) {
		if line, ok := strings.CutPrefix(strings.TrimSpace(line), "kvd_queue_"); ok {
			end := strings.LastIndexByte(line, ' ') // a label can have spaces
			name, text := line[:end], line[end+1:]
			value, err := strconv.ParseFloat(text, 64)
			noError(t, err)
			series[name] += value
		}
	}
	return series
}

func wantMessageSeries(t *testing.T, series map[string]float64, label, state string, want float64) {
	t.Helper()
	name := fmt.Sprintf("messages{queue=%q,state=%q}", label, state)
	if got := series[name]; got != want {
		t.Errorf("%s is %v, want %v", name, got, want)
	}
}

// TestQueueMetrics: one node reports a queue's depth and age, as Stats does, also after a failover and a slot move.
func TestQueueMetrics(t *testing.T) {
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		s := openSession(t, cl)
		defer s.Close(t.Context())
		q, pushIDs := fillAllStates(t, s, "jobs", 2)
		pushedAt := time.Now()
		clusterTime := revision.Time(put(t, cl, "now", ""))
		check := func() {
			t.Helper()
			time.Sleep(20 * time.Second)
			series := scrapeQueues(t, c, "" /* token */)
			for state := range queue.StateCount {
				wantMessageSeries(t, series, "jobs", state.String(), 2)
			}
			if got, want := series[`oldest_age_seconds{queue="jobs"}`], time.Since(pushedAt).Seconds(); math.Abs(got-want) > 1 {
				t.Errorf("the age is %v s, want %v", got, want)
			}
			if stats, err := q.Stats(t.Context()); err != nil || stats.WaitingSince.Sub(clusterTime).Abs() > time.Second {
				t.Errorf("got %+v and %v, want a wait since %v", stats, err, clusterTime)
			}
		}
		check()

		slotID, _ := queue.PrefixOf("jobs").Slot()
		owner := m.Owners[slotID]
		leader := c.leaderOfShard(int(owner))
		c.Crash(leader)
		time.Sleep(5 * time.Second)
		wantCancel(t, q, pushIDs["waiting1"], nil)
		enqueueJob(t, q, "replacement")
		c.StartNode(leader)
		check()

		removeShardAndWait(t, cl, owner, 3-owner)
		check()
		_, err := q.Purge(t.Context())
		noError(t, err)
		for name, value := range scrapeQueues(t, c, "" /* token */) {
			if value != 0 || strings.Contains(name, "jobs") {
				t.Errorf("%s is %v after a purge", name, value)
			}
		}
	})
}

// TestQueueMetricsLabels: the series are bounded, name the oldest queues as far as the scraper may know them, and lose no message.
func TestQueueMetricsLabels(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		for _, name := range []string{"oldest", "\xff\x1b", "(others)"} {
			storeBacklog(t, cl, name, 1 /* revision */, 1)
		}
		for i := range 1007 {
			storeBacklog(t, cl, fmt.Sprint(i), 1 /* revision */, 1)
		}

		series := scrapeQueues(t, c, "" /* token */)
		for label, want := range map[string]float64{"oldest": 1, `"\xff\x1b"`: 1, `"(others)"`: 1, "(others)": 910} {
			wantMessageSeries(t, series, label, "waiting", want)
		}
		if got, want := len(series), 101*9+7; got != want {
			t.Errorf("got %d series, want %d", got, want)
		}
		if got := series["untracked_messages"]; got != 10 {
			t.Errorf("got %v untracked messages, want 10", got)
		}

		admin := c.EnableAccessControl(t.Context())
		series = scrapeQueues(t, c, tokenWithGrants(t, admin, "scraper", client.Permission{Kind: "read", Prefix: "queue/{500}/t/"}))
		wantMessageSeries(t, series, "500", "waiting", 1)
		wantMessageSeries(t, series, "(others)", "waiting", 1009)
	})
}
