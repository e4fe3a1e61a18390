package guide

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/examples/internal/exampletest"
	"github.com/kvd-io/kvd/server/kvdtest"
)

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// listings returns the code blocks of a page that are in a language.
func listings(t *testing.T, page, language string) (blocks []string) {
	t.Helper()
	text, err := os.ReadFile("../../docs/using/" + page + ".md")
	noError(t, err)
	for _, match := range regexp.MustCompile("(?s)```"+language+"\n(.+?)```").FindAllStringSubmatch(string(text), -1) {
		blocks = append(blocks, match[1])
	}
	if len(blocks) == 0 {
		t.Fatalf("%s.md has no listing in %s", page, language)
	}
	return blocks
}

// TestPages: the pages show the Go code that is tested.
func TestPages(t *testing.T) {
	for _, page := range []string{"named-jobs", "reads", "transactions", "watches", "workers"} {
		source, err := os.ReadFile(strings.ReplaceAll(page, "-", "") + ".go")
		noError(t, err)
		for _, listing := range listings(t, page, "go") {
			if !strings.Contains(string(source), listing) {
				t.Errorf("the source does not contain this listing of %s.md:\n%s", page, listing)
			}
		}
	}
}

// shop is a cluster with several shards, and a queue.
type shop struct {
	t       *testing.T
	cluster *kvdtest.Cluster
	client  *client.Client
	jobs    *concurrency.Queue
}

func openShop(t *testing.T) shop {
	t.Helper()
	cluster := kvdtest.Start(t, kvdtest.Shards(4))
	c := cluster.Client()
	return shop{t: t, cluster: cluster, client: c, jobs: concurrency.NewQueue(c, "shipping", concurrency.Backoff(0, 0))}
}

func (s shop) put(key, value string) (revision uint64) {
	s.t.Helper()
	res, err := s.client.Put(s.t.Context(), key, []byte(value))
	noError(s.t, err)
	return res.Revision
}

// wantKeys checks all keys under a prefix, each written as KEY=VALUE.
func (s shop) wantKeys(prefix string, want ...string) {
	s.t.Helper()
	var got []string
	for kv, err := range s.client.Range(s.t.Context(), client.Prefix(prefix)) {
		noError(s.t, err)
		got = append(got, kv.Key+"="+string(kv.Value))
	}
	if !slices.Equal(got, want) {
		s.t.Errorf("got the keys %q, want %q", got, want)
	}
}

func (s shop) wantWaitingJobs(want uint64) {
	s.t.Helper()
	depth, err := s.jobs.Depth(s.t.Context())
	noError(s.t, err)
	if depth != (concurrency.Depth{Waiting: want}) {
		s.t.Errorf("got the depth %+v, want %d waiting jobs and no others", depth, want)
	}
}

// drain runs a worker until no job is waiting or taken.
func (s shop) drain(work func(context.Context) error) {
	s.t.Helper()
	ctx, stop := context.WithCancel(s.t.Context())
	defer stop()
	var worker errgroup.Group
	worker.Go(func() error { return work(ctx) })
	for {
		depth, err := s.jobs.Depth(ctx)
		noError(s.t, err)
		if depth.Waiting+depth.Taken == 0 {
			break
		}
		time.Sleep(10 * time.Millisecond)
	}
	stop()
	noError(s.t, worker.Wait())
}

func (s shop) onlyDeadLetter(wantReason string) concurrency.ListedMessage {
	s.t.Helper()
	page, err := s.jobs.List(s.t.Context(), concurrency.StateDead, 2, "" /* token */)
	if len(page.Messages) != 1 || !strings.Contains(page.Messages[0].Reason, wantReason) {
		s.t.Fatalf("got the dead letters %+v (%v), want one with the reason %q", page.Messages, err, wantReason)
	}
	return page.Messages[0]
}

// race runs a function in eight goroutines.
func (s shop) race(f func(ctx context.Context, i int) error) {
	s.t.Helper()
	var group errgroup.Group
	for i := range 8 {
		group.Go(func() error { return f(s.t.Context(), i) })
	}
	noError(s.t, group.Wait())
}

// TestTxn: a repeated order takes no stock, and an order without stock is not stored.
func TestTxn(t *testing.T) {
	s := openShop(t)
	s.put("stock/tea", "1")
	for _, want := range []bool{true, false} {
		if placed, err := placeOrder(t.Context(), s.client, "17"); placed != want || err != nil {
			t.Errorf("got %t (%v), want %t", placed, err, want)
		}
	}
	if _, err := placeOrder(t.Context(), s.client, "18"); !errors.Is(err, client.ErrOutOfBounds) {
		t.Errorf("got %v, want ErrOutOfBounds", err)
	}
	s.wantKeys("", "orders/17=unpaid", "stock/tea=0")
}

// TestJSONTxn: the JSON listing commits its order, stock and job once.
func TestJSONTxn(t *testing.T) {
	s := openShop(t)
	s.put("stock/tea", "5")
	for range 2 {
		body := strings.NewReader(listings(t, "transactions", "json")[0])
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+s.cluster.Addrs(0).HTTP+"/v1/txn", body)
		noError(t, err)
		resp, err := http.DefaultClient.Do(req)
		noError(t, err)
		noError(t, resp.Body.Close())
		if resp.StatusCode != http.StatusOK {
			t.Fatalf("got the status %d, want 200", resp.StatusCode)
		}
	}
	s.wantKeys("orders/", "orders/17=paid")
	s.wantKeys("stock/", "stock/tea=4")
	s.wantWaitingJobs(1)
}

// TestTransact: a value survives concurrent renames under exactly one name.
func TestTransact(t *testing.T) {
	s := openShop(t)
	s.put("draft", "text")
	winners := make(chan string, 8)
	s.race(func(ctx context.Context, i int) error {
		name := fmt.Sprint("final", i)
		err := rename(ctx, s.client, "draft", name)
		if err == nil {
			winners <- name
		} else if !errors.Is(err, client.ErrNotFound) {
			return err
		}
		return nil
	})
	if len(winners) != 1 {
		t.Fatalf("%d renames have succeeded, want 1", len(winners))
	}
	s.wantKeys("", <-winners+"=text")
}

// TestOutbox: concurrent payments of an order push one job, which stays until it is shipped.
func TestOutbox(t *testing.T) {
	s := openShop(t)
	s.put("orders/17", "unpaid")
	s.race(func(ctx context.Context, _ int) error { return markPaid(ctx, s.client, s.jobs, "17") })
	s.wantKeys("orders/", "orders/17=paid")

	s.wantWaitingJobs(1)
	outcomes := []error{io.ErrUnexpectedEOF, nil}
	s.drain(func(ctx context.Context) error {
		return relay(ctx, s.jobs, func(_ context.Context, order string) (outcome error) {
			if order != "17" {
				t.Errorf("got the order %q, want 17", order)
			}
			outcome, outcomes = outcomes[0], outcomes[1:]
			return outcome
		})
	})
	if len(outcomes) > 0 {
		t.Error("the job has left the queue before it was shipped")
	}
	s.wantWaitingJobs(0)
}

// TestExactlyOnce: neither a repeated payment nor a redelivered job counts twice.
func TestExactlyOnce(t *testing.T) {
	s := openShop(t)
	s.race(func(ctx context.Context, i int) error {
		return creditOnce(ctx, s.client, fmt.Sprint(i%2), "alice", 100)
	})
	s.wantKeys("balances/", "balances/alice=200")

	// The first attempt fails, and must not consume the job.
	s.put("points/alice", "not a number")
	noError(t, s.jobs.Push(t.Context(), []byte("alice")))
	impatient := concurrency.NewQueue(s.client, s.jobs.Name(), concurrency.MaxAttempts(1))
	s.drain(func(ctx context.Context) error { return reward(ctx, s.client, impatient) })
	s.put("points/alice", "0")
	_, err := s.jobs.RetryDead(t.Context(), s.onlyDeadLetter(client.ErrNotNumber.Error()).ID)
	noError(t, err)
	s.drain(func(ctx context.Context) error { return reward(ctx, s.client, s.jobs) })
	s.wantKeys("points/", "points/alice=10")
	s.wantWaitingJobs(0)
}

// TestIndex: after concurrent moves, a user has one entry in the index, under the current city.
func TestIndex(t *testing.T) {
	s := openShop(t)
	s.race(func(ctx context.Context, i int) error {
		return setCity(ctx, s.client, "alice", fmt.Sprint("city", i%4))
	})
	user, err := s.client.Get(t.Context(), "users/alice")
	noError(t, err)
	city := string(user.Value)
	noError(t, setCity(t.Context(), s.client, "alice", city))
	s.wantKeys("users-by-city/", cityIndex(city)+"alice=")

	noError(t, setCity(t.Context(), s.client, "bob", city))
	if users, err := usersIn(t.Context(), s.client, city); err != nil || !slices.Equal(users, []string{"alice", "bob"}) {
		t.Errorf("got the users %q (%v), want alice and bob", users, err)
	}
}

// TestAuditTrail: concurrent changes get consecutive records, and the last one has the revision of the current price.
func TestAuditTrail(t *testing.T) {
	s := openShop(t)
	s.race(func(ctx context.Context, i int) error { return setPrice(ctx, s.client, "alice", "tea", fmt.Sprint(i)) })
	price, err := s.client.Get(t.Context(), "prices/{tea}")
	noError(t, err)
	page, err := s.client.RangePage(t.Context(), client.Prefix("audit/{tea}/"))
	noError(t, err)
	if len(page.KVs) != 8 {
		t.Fatalf("got %d records, want 8", len(page.KVs))
	}

	const format = "%s: %s, at revision %d"
	last := page.KVs[7]
	got := fmt.Sprintf(format, last.Key, last.Value, last.ModRevision)
	if want := fmt.Sprintf(format, "audit/{tea}/000000000000008", "alice set the price to "+string(price.Value), price.ModRevision); got != want {
		t.Errorf("got the last record %q, want %q", got, want)
	}
}

// TestStaleRead: a stale read returns the value, with an age of at most a second.
func TestStaleRead(t *testing.T) {
	s := openShop(t)
	s.put("prices/tea", "3")
	res, err := readPrice(t.Context(), s.client, "tea")
	noError(t, err)
	if string(res.KV.Value) != "3" || res.Staleness > time.Second {
		t.Errorf("got the price %q with an age of %v, want 3 and at most 1s", res.KV.Value, res.Staleness)
	}
}

// TestWatch: the existing keys come first, and then the changes.
func TestWatch(t *testing.T) {
	s := openShop(t)
	s.put("{config}/mode", "fast")
	watch := exampletest.Start(t, func(ctx context.Context, out io.Writer) error {
		if err := printConfig(ctx, s.client, out); !errors.Is(err, context.Canceled) {
			return fmt.Errorf("got %w, want a canceled watch", err)
		}
		return nil
	})
	watch.Expect("{config}/mode=fast deleted=false")
	_, err := s.client.Delete(t.Context(), "{config}/mode")
	noError(t, err)
	watch.Expect("{config}/mode= deleted=true")
}

// TestResume: a consumer that restarts after each update gets each change once, including those that it has missed meanwhile.
func TestResume(t *testing.T) {
	s := openShop(t)
	saved := s.put("orders/1", "listed")
	errRestart := errors.New("restart")
	for _, want := range []string{"orders/2", "orders/3"} {
		s.put(want, "new")
		var got []string
		for len(got) == 0 {
			err := copyOrders(t.Context(), s.client, saved, func(events []*client.Event, revision uint64) error {
				for _, event := range events {
					got = append(got, event.KV.Key)
				}
				saved = revision
				return errRestart
			})
			if !errors.Is(err, errRestart) {
				t.Fatalf("got %v, want a restart", err)
			}
		}
		if !slices.Equal(got, []string{want}) {
			t.Errorf("got the changes %q, want %s", got, want)
		}
	}
}

// TestCache: the cache shows the client's own write after Sync.
func TestCache(t *testing.T) {
	s := openShop(t)
	cache, err := s.client.NewCache(t.Context(), "{config}/")
	noError(t, err)
	defer cache.Close()
	if _, err := currentLimit(cache); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("got %v, want ErrNotFound", err)
	}

	s.put("{config}/limit", "10")
	noError(t, cache.Sync(t.Context()))
	if limit, err := currentLimit(cache); limit != "10" || err != nil {
		t.Errorf("got the limit %q (%v), want 10", limit, err)
	}
}

// TestWorker: a webhook is sent, postponed or abandoned, according to its response.
func TestWorker(t *testing.T) {
	s := openShop(t)
	s.jobs = concurrency.NewQueue(s.client, "webhooks")
	for _, status := range []string{"200", "429", "410"} {
		noError(t, s.jobs.Push(t.Context(), []byte(status)))
	}
	s.drain(func(ctx context.Context) error {
		return sendWebhooks(ctx, s.client, func(_ context.Context, url string) (int, error) { return strconv.Atoi(url) })
	})
	s.onlyDeadLetter("the endpoint is gone")
	page, err := s.jobs.List(t.Context(), concurrency.StateDelayed, 2, "" /* token */)
	if len(page.Messages) != 1 || page.Messages[0].Attempts != 0 {
		t.Errorf("got the delayed jobs %+v (%v), want one without an attempt", page.Messages, err)
	}
}

// TestTenantWebhooks: one worker sends the webhooks of all tenants.
func TestTenantWebhooks(t *testing.T) {
	c, tenants := openShop(t).client, []string{"acme", "globex", "initech"}
	for _, tenant := range tenants {
		noError(t, concurrency.NewQueue(c, "webhooks/{"+tenant+"}").Push(t.Context(), []byte(tenant)))
	}

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	posted := make(chan string, len(tenants))
	noError(t, sendTenantWebhooks(ctx, c, func(_ context.Context, url string) (int, error) {
		posted <- url
		if len(posted) == len(tenants) {
			stop()
		}
		return http.StatusOK, nil
	}))
	if got := slices.Sorted(slices.Values([]string{<-posted, <-posted, <-posted})); !slices.Equal(got, tenants) {
		t.Errorf("got the webhooks %q, want %q", got, tenants)
	}
}

// TestNamedJob: two edits of a page are indexed once, with the later text.
func TestNamedJob(t *testing.T) {
	s := openShop(t)
	for _, text := range []string{"first draft", "new text"} {
		noError(t, editPage(t.Context(), s.jobs, "page/17", text))
	}

	var indexed []string
	s.drain(func(ctx context.Context) error {
		return indexPages(ctx, s.jobs, func(page, text string) error {
			indexed = append(indexed, page+"="+text)
			return nil
		})
	})
	if want := []string{"page/17=new text"}; !slices.Equal(indexed, want) {
		t.Errorf("got the updates %q, want %q", indexed, want)
	}
}

// TestNamedJobsInTransactions: a timeout can be postponed until a payment has canceled it, and is not revived afterwards.
func TestNamedJobsInTransactions(t *testing.T) {
	s, ctx := openShop(t), t.Context()
	_, err := s.jobs.PushJob(ctx, "order/17", []byte("17"))
	noError(t, err)
	noError(t, postpone(ctx, s.client, s.jobs, "order/17"))
	if depth, err := s.jobs.Depth(ctx); depth != (concurrency.Depth{Delayed: 1}) {
		t.Errorf("got the depth %+v (%v), want one delayed job", depth, err)
	}

	noError(t, payInTime(ctx, s.client, s.jobs, "order/17"))
	noError(t, postpone(ctx, s.client, s.jobs, "order/17"))
	s.wantWaitingJobs(0)
	if err := payInTime(ctx, s.client, s.jobs, "order/18"); !errors.Is(err, errTooLate) {
		t.Errorf("got %v for an order without a timeout, want errTooLate", err)
	}
	s.wantKeys("order/", "order/17=paid")
}
