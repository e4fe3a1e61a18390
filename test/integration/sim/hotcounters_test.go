package sim

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/check"
)

// buyer places orders. Each creates a key, pushes a named job with a delay, and decrements the stocks of its products.
type buyer struct {
	client  *client.Client
	jobs    *concurrency.Queue
	web     *http.Client
	node    string
	nextKey string // the idempotency key that the last response has offered
}

const (
	checkoutQueue = "checkout"
	ampleStock    = 1_000_000
	paymentTime   = 15 * time.Minute
)

func (b *buyer) byTxn(ctx context.Context, order string, products []string) error {
	ops := []client.Op{client.OpPut(order, nil)}
	for _, product := range products {
		ops = append(ops, client.OpIncrement(product, -1, client.Min(-ampleStock)))
	}
	txn := concurrency.JobTxn{
		Txn:      client.Txn{If: []client.Compare{client.IfMissing(order)}, Then: ops},
		ThenJobs: []concurrency.JobOp{b.jobs.PushJobOp(order, []byte(order), concurrency.PushDelay(paymentTime))},
	}
	return errorOf(txn.Commit(ctx, b.client))
}

func (b *buyer) fillTx(tx *client.Tx, order string, products []string) error {
	err := errors.Join(tx.Put(order, nil), errorOf(b.jobs.PushJobTx(tx, order, []byte(order), concurrency.PushDelay(paymentTime))))
	for _, product := range products {
		err = errors.Join(err, tx.Increment(product, -1, client.Min(-ampleStock)))
	}
	return err
}

func (b *buyer) byTransact(ctx context.Context, order string, products []string) error {
	return errorOf(b.client.Transact(ctx, func(tx *client.Tx) error { return b.fillTx(tx, order, products) }))
}

func (b *buyer) byReadingTransact(ctx context.Context, order string, products []string) error {
	return errorOf(b.client.Transact(ctx, func(tx *client.Tx) error {
		if _, err := tx.Get("price"); err != nil {
			return err
		}
		return b.fillTx(tx, order, products)
	}))
}

func (b *buyer) byHTTP(ctx context.Context, order string, products []string) error {
	ops := fmt.Sprintf(`{"put":{"key":%q,"text":""}},{"push":{"queue":%q,"delay":%q,"name":%[1]q,"text":%[1]q}}`, order, checkoutQueue, paymentTime)
	for _, product := range products {
		ops += fmt.Sprintf(`,{"increment":{"key":%q,"add":-1,"min":%d}}`, product, -ampleStock)
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+b.node+"/v1/txn", strings.NewReader(`{"then":[`+ops+`]}`))
	if err != nil {
		return err
	}
	req.Header.Set("Idempotency-Key", b.nextKey)
	resp, err := b.web.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	b.nextKey = resp.Header.Get("Next-Idempotency-Key")
	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("status %d: %s", resp.StatusCode, body)
	}
	return err
}

func (b *buyer) byHTTPWithOwnKey(ctx context.Context, order string, products []string) error {
	b.nextKey = order
	return b.byHTTP(ctx, order, products)
}

type cartKind int

const (
	oneHot     cartKind = iota
	coldAndHot          // a counter of the buyer's own comes first
	twoHot              // on different shards, in either order
)

type hotCheckout struct {
	name     string
	order    func(*buyer, context.Context, string, []string) error
	cart     cartKind
	restocks bool // another client keeps reading and incrementing the stock
	shared   bool // 100 buyers use one client, more than it lets wait at a node
	minRate  float64
	inShort  bool
}

// TestHotCheckout: orders for one product commit together, whatever else they do. Those for two hot products all make progress.
// With -v, it prints the rates.
func TestHotCheckout(t *testing.T) {
	for _, test := range []hotCheckout{
		{name: "txn", order: (*buyer).byTxn, minRate: 1200},
		{name: "transact", order: (*buyer).byTransact, minRate: 1200},
		{name: "reading-transact", order: (*buyer).byReadingTransact, minRate: 1200, inShort: true},
		{name: "restocked", order: (*buyer).byTransact, restocks: true, minRate: 1200},
		{name: "shared-client", order: (*buyer).byTransact, shared: true, minRate: 3000},
		{name: "http", order: (*buyer).byHTTP, minRate: 1000, inShort: true},
		{name: "http-own-keys", order: (*buyer).byHTTPWithOwnKey, minRate: 1000},
		{name: "cold-first-txn", order: (*buyer).byTxn, cart: coldAndHot, minRate: 1200},
		{name: "cold-first-transact", order: (*buyer).byTransact, cart: coldAndHot, minRate: 1200, inShort: true},
		{name: "cold-first-http", order: (*buyer).byHTTP, cart: coldAndHot, minRate: 1000},
		{name: "two-hot-txn", order: (*buyer).byTxn, cart: twoHot, minRate: 40},
		{name: "two-hot-transact", order: (*buyer).byTransact, cart: twoHot, minRate: 40, inShort: true},
		{name: "two-hot-http", order: (*buyer).byHTTP, cart: twoHot, minRate: 40},
	} {
		if test.inShort || !testing.Short() {
			t.Run(test.name, func(t *testing.T) {
				withSettledCluster(t, Config{Nodes: 3, Shards: 4, Latency: time.Millisecond, SyncDelay: time.Millisecond}, test.run)
			})
		}
	}
}

func (h hotCheckout) run(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
	const warmUp, span = 1500 * time.Millisecond, time.Second
	buyers := 32
	if h.shared {
		buyers = 100
	}
	ctx := t.Context()
	put(t, cl, "price", "5")

	// The stocks are on other shards than the queue.
	stocks := check.KeyPerShard(m, "stock")
	queueShard := m.Owners[slot.Of([]byte(concurrency.QueuePrefix(checkoutQueue)))]
	hot, alsoHot := stocks[queueShard%4+1], stocks[(queueShard+1)%4+1]
	keys := make([]string, buyers)
	for i := range keys {
		keys[i] = issueKey(t, c, "")
	}

	var orders atomic.Int64
	var running sync.WaitGroup
	end := time.Now().Add(warmUp + span)
	for i := range buyers {
		host := fmt.Sprint("buyer", i)
		b := &buyer{client: cl, web: c.HTTPClient(host), node: c.Names()[i%3] + ":" + HTTPPort, nextKey: keys[i]}
		if !h.shared {
			b.client = c.Connect(host, client.Config{})
		}
		b.web.Transport.(*http.Transport).DisableKeepAlives = false
		defer b.web.CloseIdleConnections()
		session, err := concurrency.NewSession(b.client)
		noError(t, err)
		defer session.Close(ctx)
		b.jobs = session.Queue(checkoutQueue)

		both := [][]string{{hot, alsoHot}, {alsoHot, hot}}
		products := map[cartKind][]string{oneHot: {hot}, coldAndHot: {"credit/" + host, hot}, twoHot: both[i%2]}[h.cart]
		running.Go(func() {
			for n := 0; time.Now().Before(end); n++ {
				if err := h.order(b, timeoutContext(t, 2*time.Second), fmt.Sprint("order/", i, "/", n), products); err != nil {
					t.Errorf("%s: %v", host, err)
					return
				}
				orders.Add(1)
			}
		})
	}
	running.Go(func() {
		for h.restocks && time.Now().Before(end) {
			if err := errors.Join(errorOf(cl.Increment(ctx, hot, 0)), errorOf(cl.Get(ctx, hot))); err != nil {
				t.Errorf("restock: %v", err)
			}
		}
	})

	// Neither an exclusive writer of the stock nor a round of conflicts may leave the buyers in single file.
	time.Sleep(warmUp / 10)
	put(t, cl, "price", "6")
	noError(t, addOne(ctx, cl, 0, hot))
	time.Sleep(time.Until(end) - span)

	before, start := orders.Load(), time.Now()
	time.Sleep(time.Until(end))
	rate := float64(orders.Load()-before) / time.Since(start).Seconds()
	running.Wait()

	t.Logf("%.0f orders/s, after %d during the warm-up", rate, before)
	if rate < h.minRate {
		t.Errorf("got %.0f orders/s, want at least %.0f", rate, h.minRate)
	}
	wantNumberAt(t, cl, hot, 1-orders.Load())
}
