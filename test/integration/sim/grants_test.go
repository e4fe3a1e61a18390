package sim

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/test/harness/pressure"
)

// grantLab sends HTTP requests from one host to n1, in a cluster whose nodes are in different zones.
type grantLab struct {
	*Cluster
	t      *testing.T
	client *http.Client
}

func withGrantLab(t *testing.T, cfg Config, test func(l *grantLab)) {
	synctest.Test(t, func(t *testing.T) {
		cfg.Nodes = 3
		cfg.Latency = time.Millisecond
		cfg.SyncDelay = 2 * time.Millisecond
		c := Start(t, cfg)
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		time.Sleep(2 * time.Second)

		l := &grantLab{Cluster: c, t: t, client: c.HTTPClient("app")}
		transport := l.client.Transport.(*http.Transport)
		transport.DisableKeepAlives = false
		transport.MaxIdleConnsPerHost = 1000
		defer transport.CloseIdleConnections()
		l.want(http.StatusOK, "GET keys?keys_only") // connects the gateway to all leaders
		test(l)

		time.Sleep(time.Second)
		if used := c.Metric("n1", "kvd_memory_used_bytes", "http_responses"); used != 0 {
			t.Errorf("%v bytes are charged after all requests, want 0", used)
		}
	})
}

// open sends a request such as "PUT keys/a BODY". It returns nil if that fails.
func (l *grantLab) open(line string, headers ...string) *http.Response {
	method, rest, _ := strings.Cut(line, " ")
	path, body, _ := strings.Cut(rest, " ")
	req, _ := http.NewRequestWithContext(l.t.Context(), method, "http://n1:"+HTTPPort+"/v1/"+path, strings.NewReader(body))
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	resp, err := l.client.Do(req)
	if err != nil {
		l.t.Errorf("%.100s: %v", line, err)
	}
	return resp
}

func (l *grantLab) want(status int, line string, headers ...string) (body string) {
	l.t.Helper()
	resp := l.open(line, headers...)
	if resp == nil {
		return ""
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if resp.StatusCode != status || err != nil {
		l.t.Errorf("%.100s: got %s %.300s and error %v, want status %d", line, resp.Status, data, err, status)
	}
	return string(data)
}

// exhaust takes the memory for large responses.
func (l *grantLab) exhaust() (release func()) {
	return pressure.Exhaust(l.t, l.Node("n1").Memory(), memory.GatewayResponses)
}

const getFiveUsers = `POST txn {"then":[{"get":{"key":"users/0"}},{"get":{"key":"users/1"}},{"get":{"key":"users/2"}},` +
	`{"get":{"key":"users/3"}},{"get":{"key":"users/4"}}]}`

func (l *grantLab) addSmallValues() {
	for i := range 5 {
		l.want(http.StatusOK, fmt.Sprintf("PUT keys/users/%d value", i))
		l.want(http.StatusOK, "POST queues/mail value")
	}
}

// rate returns the requests per second of 64 callers.
func (l *grantLab) rate(line string) float64 {
	const callers, requests = 64, 8
	began := time.Now()
	var running sync.WaitGroup
	for range callers {
		running.Go(func() {
			for range requests {
				l.want(http.StatusOK, line)
			}
		})
	}
	running.Wait()
	return callers * requests / time.Since(began).Seconds()
}

// TestSmallReadRates: on the smallest node, reads of five small values reach half the rate of gets, and more shards do not slow a list.
func TestSmallReadRates(t *testing.T) {
	listRates := make(map[int]float64)
	for _, shards := range []int{4, 16} {
		withGrantLab(t, Config{Shards: shards, MaxMemory: memory.MinTotal}, func(l *grantLab) {
			l.addSmallValues()
			l.rate("GET keys?prefix=users/") // opens the connections
			gets, many, jobs := l.rate("GET keys/users/1"), l.rate(getFiveUsers), l.rate("GET queues/mail/waiting")
			listRates[shards] = l.rate("GET keys?prefix=users/")

			t.Logf("%d shards: %.0f gets/s, %.0f get_many/s, %.0f lists/s, %.0f lists of jobs/s", shards, gets, many, listRates[shards], jobs)
			if got := min(many, listRates[shards]) / gets; got < 0.5 {
				t.Errorf("%d shards: reads of five values reach %.2f of the rate of gets, want 0.5", shards, got)
			}
		})
	}
	if got := listRates[16] / listRates[4]; got < 0.8 {
		t.Errorf("lists of 16 shards reach %.2f of the rate with 4, want 0.8", got)
	}
}

// TestSmallRequestsAmongSlowReaders: clients that download more than the node's memory at 1 MB/s delay no small request, and all finish.
func TestSmallRequestsAmongSlowReaders(t *testing.T) {
	const readers, values, valueBytes = 6, 16, 500_000
	withGrantLab(t, Config{Shards: 4, MaxMemory: memory.MinTotal}, func(l *grantLab) {
		l.addSmallValues()
		for i := range values {
			l.want(http.StatusOK, fmt.Sprintf("PUT keys/reports/%d %s", i, strings.Repeat("v", valueBytes)))
		}

		var downloads sync.WaitGroup
		defer downloads.Wait()
		for range readers {
			downloads.Go(func() {
				if got := l.readSlowly("GET keys?prefix=reports/&timeout=5m"); got < values*valueBytes {
					t.Errorf("a slow reader got %d bytes, want at least %d", got, values*valueBytes)
				}
			})
		}

		var longest time.Duration
		for range 10 {
			time.Sleep(500 * time.Millisecond)
			l.want(http.StatusOK, "POST queues/work value")
			timed := func(line string) string {
				began := time.Now()
				defer func() { longest = max(longest, time.Since(began)) }()
				return l.want(http.StatusOK, line)
			}
			for _, line := range []string{"GET keys/users/1", getFiveUsers, "GET keys?prefix=users/", "GET queues/mail/waiting", "GET history/users/1"} {
				timed(line)
			}
			var popped jsonapi.Deliveries
			noError(t, json.Unmarshal([]byte(timed("POST queues/work/batch/pop?count=100")), &popped))
			timed("POST queues/work/" + popped.Messages[0].ID + "/nack")
		}

		t.Logf("the slowest small request took %v", longest)
		if longest > 200*time.Millisecond {
			t.Errorf("the slowest small request took %v, want at most 200ms", longest)
		}
		if waiting := l.Node("n1").Memory().Consumer("waiting_requests", memory.State).Used(); waiting == 0 {
			t.Error("no slow reader waits for memory, so the test shows nothing")
		}
	})
}

// readSlowly reads a response at 1 MB/s, and returns its size.
func (l *grantLab) readSlowly(line string) (size int64) {
	resp := l.open(line, "Prefer", "value-once")
	if resp == nil {
		return 0
	}
	defer resp.Body.Close()
	for {
		n, err := io.CopyN(io.Discard, resp.Body, 100_000)
		size += n
		if err != nil {
			return size
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// TestPopWithoutMemory: a pop takes the messages for which it has memory. If that is none, it waits or fails before its take, also in a
// cluster whose nodes may not observe grants.
func TestPopWithoutMemory(t *testing.T) {
	for _, featureLevel := range []uint32{level.ResponseGrants, level.Oldest} {
		withGrantLab(t, Config{Shards: 1, MaxMemory: memory.MinTotal, BootstrapLevel: &featureLevel}, func(l *grantLab) {
			pop := func(want int, headers ...string) {
				t.Helper()
				var got jsonapi.Deliveries
				_ = json.Unmarshal([]byte(l.want(http.StatusOK, "POST queues/q/batch/pop?count=10&visibility=1h&timeout=1m", headers...)), &got)
				if len(got.Messages) != want {
					t.Errorf("level %d: got %d messages, want %d", featureLevel, len(got.Messages), want)
				}
				for _, m := range got.Messages {
					if m.Attempts != 1 {
						t.Errorf("level %d: got attempt %d, want 1", featureLevel, m.Attempts)
					}
				}
			}
			for _, value := range []string{"small", "small", strings.Repeat("\x01", 512<<10)} {
				l.want(http.StatusOK, "POST queues/q "+value)
			}

			release := l.exhaust()
			left := 3
			if featureLevel >= level.ResponseGrants {
				pop(2)
				left = 1
			}
			l.want(http.StatusServiceUnavailable, "POST queues/q/pop?timeout=1s")
			l.want(http.StatusServiceUnavailable, "POST queues/q/pop?timeout=1s", "Idempotency-Key", "rejected")
			if got, want := l.want(http.StatusOK, "GET queues/q"), fmt.Sprintf(`"waiting":%d,"taken":%d`, left, 3-left); !strings.Contains(got, want) {
				t.Errorf("level %d: after the rejected pops, the depth is %s, want %s", featureLevel, got, want)
			}

			time.AfterFunc(30*time.Second, release)
			pop(left)

			// With memory to spare, a batch is not limited to a small grant.
			for range 3 {
				l.want(http.StatusOK, "POST queues/q "+strings.Repeat("v", 100_000))
			}
			pop(3, "Idempotency-Key", "served")

			// A retry that has no memory for the messages of its first attempt must not claim that there were none.
			release = l.exhaust()
			l.want(http.StatusGatewayTimeout, "POST queues/q/batch/pop?count=10&visibility=1h&timeout=1s", "Idempotency-Key", "served")
			release()
			pop(3, "Idempotency-Key", "served")
		})
	}
}

// TestWithheldResultOfWrite: a write whose result exceeds its grant is executed once, and is not reported as rejected.
func TestWithheldResultOfWrite(t *testing.T) {
	withGrantLab(t, Config{Shards: 3, MaxMemory: memory.MinTotal}, func(l *grantLab) {
		const txn = ` {"then":[{"increment":{"key":"count","add":1}},{"get":{"key":"large"}}]}`
		large := strings.Repeat("v", 100_000)
		l.want(http.StatusOK, "PUT keys/large "+large)
		wantLarge := func(line string) {
			if got := l.want(http.StatusOK, line); !strings.Contains(got, large) {
				t.Errorf("%.100s: got %.200s, want the large value", line, got)
			}
		}

		wantLarge("POST txn" + txn)
		wantLarge("PUT keys/large?prev " + large)
		release := l.exhaust()
		l.want(http.StatusGatewayTimeout, "POST txn?timeout=1s"+txn)
		time.AfterFunc(time.Second, release)
		wantLarge("POST txn" + txn)
		if got := l.want(http.StatusOK, "GET keys/count"); got != "3" {
			t.Errorf("the counter is %s after three transactions, want 3", got)
		}
	})
}

// TestListOutgrowsGrants: a list that needs many grants has each key once and in order, in both directions, and a stale one needs no quorum.
func TestListOutgrowsGrants(t *testing.T) {
	withGrantLab(t, Config{Shards: 2, MaxMemory: memory.MinTotal}, func(l *grantLab) {
		const keys = 60
		for i := range keys {
			l.want(http.StatusOK, fmt.Sprintf("PUT keys/k/%02d %s", i, strings.Repeat("v", 2000*i)))
		}
		wantKeys := func(params string, first, step, count int) {
			var page jsonapi.Page
			_ = json.Unmarshal([]byte(l.want(http.StatusOK, "GET keys?prefix=k/"+params, "Prefer", "value-once")), &page)
			if hasMore := page.NextToken != ""; len(page.KVs) != count || hasMore != (count < keys) {
				t.Fatalf("%s: got %d keys and the token %q, want %d", params, len(page.KVs), page.NextToken, count)
			}
			for i, kv := range page.KVs {
				n := first + i*step
				if want := fmt.Sprintf("k/%02d", n); *kv.Key != want || len(*kv.Text) != 2000*n {
					t.Fatalf("%s: got key %s with %d bytes, want %s with %d", params, *kv.Key, len(*kv.Text), want, 2000*n)
				}
			}
		}

		wantKeys("", 0, 1, keys)
		for range 10 { // frequent reads are batched
			l.want(http.StatusOK, "GET keys/k/01")
		}
		wantKeys("", 0, 1, keys)
		wantKeys("&limit=45", 0, 1, 45)
		wantKeys("&reverse&limit=45", keys-1, -1, 45)
		l.Net.Partition([]string{"n1"}, []string{"n2", "n3"})
		l.Net.Partition([]string{"n2"}, []string{"n3"})
		time.Sleep(5 * time.Second)
		wantKeys("&stale", 0, 1, keys)
		l.Net.Heal()
	})
}

// TestTxnBatchNeedsNoWatchMemory: batches with more transactions than the node has slots finish while watches have all their memory.
func TestTxnBatchNeedsNoWatchMemory(t *testing.T) {
	withGrantLab(t, Config{Shards: 1, MaxMemory: memory.MinTotal}, func(l *grantLab) {
		const batches, txns = 6, 128
		budget := l.Node("n1").Memory()
		watches := budget.Consumer("http_watches", memory.State).For("app")
		watches.ForceResize(budget.Limit() / 8 * 6)
		defer watches.Release()

		txn := `{"body":"{\"then\":[{\"increment\":{\"key\":\"count\",\"add\":1}}]}"}`
		var running sync.WaitGroup
		for range batches {
			running.Go(func() { l.want(http.StatusOK, `POST txn-batch {"txns":[`+strings.Repeat(txn+",", txns-1)+txn+"]}") })
		}
		running.Wait()
		if got, want := l.want(http.StatusOK, "GET keys/count"), fmt.Sprint(batches*txns); got != want {
			t.Errorf("the counter is %s, want %s", got, want)
		}
	})
}
