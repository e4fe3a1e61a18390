package sim

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	boundedCounters = "bounded-counters"
	pathSoldOut     = "increment out of bounds"
	itemsPerSale    = 10
)

var _ = registerFeatures(feature{name: boundedCounters, percent: 30, uses: history.DedupeSpace, paths: []string{pathSoldOut}, start: startBoundedCounters})

// sale sells itemsPerSale items. Each order creates a key, counts one counter up and another one down, and bounds one of the two.
type sale struct {
	prefix string

	mu       sync.Mutex      // guards the fields below
	executed map[string]bool // the orders whose outcome is known
	sums     map[int64]bool
	soldOut  bool
}

// saleOrder is one order of a sale.
type saleOrder struct {
	key      string
	counters [2]string
	deltas   [2]int64
	bounded  int // index of the counter with bounds
	sums     [2]int64
}

func startBoundedCounters(s *swarm) {
	var sales sync.Map
	s.atEnd(readPhase, func(ctx context.Context, cl *client.Client) (err error) {
		for _, each := range sales.Range {
			err = errors.Join(err, each.(*sale).check(ctx, cl))
		}
		return err
	})

	// Duplicates get different responses if the sums are compacted in between.
	usesHTTP := s.disturbed()&(history.History|history.Snapshots) == 0
	s.cluster.ClientHost(keyedHost)
	s.runClients(boundedCounters, 5, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		web := s.newRetryingClient(boundedCounters, number)
		// The clients order at the same time, so that they contend.
		for n, generation := 0, 0; sleepFor(ctx, time.Until(time.Now().Truncate(time.Second).Add(time.Second))); n++ {
			prefix := fmt.Sprint(boundedCounters, "/", generation, "/")
			stored, _ := sales.LoadOrStore(prefix, &sale{prefix: prefix, executed: make(map[string]bool), sums: make(map[int64]bool)})
			current := stored.(*sale)
			order := current.newOrder(fmt.Sprint(number, "-", n), rng)

			var err error
			if usesHTTP && number < 2 {
				err = order.sendOverHTTP(ctx, web)
			} else {
				err = order.send(s, cl, number, rng)
			}
			if violation := current.record(order, err); violation != nil {
				s.report(violation)
			}
			if errors.Is(err, client.ErrOutOfBounds) {
				s.reached(pathSoldOut)
				generation++
			}
		}
	})
}

func (l *sale) newOrder(name string, rng *rand.Rand) *saleOrder {
	o := &saleOrder{key: l.prefix + "order/" + name, bounded: rng.IntN(2)}
	up := rng.IntN(2)
	o.counters[up], o.deltas[up] = l.prefix+"up", 1
	o.counters[1-up], o.deltas[1-up] = l.prefix+"down", -1
	return o
}

func (o *saleOrder) options(i int) []client.PutOption {
	opts := []client.PutOption{client.SumInto(&o.sums[i])}
	if i == o.bounded {
		opts = append(opts, client.Min(-itemsPerSale), client.Max(itemsPerSale))
	}
	return opts
}

func (o *saleOrder) send(s *swarm, cl *client.Client, number int, rng *rand.Rand) (err error) {
	ctx := s.deadline(5 * time.Second)
	if rng.IntN(2) == 0 {
		increment := func(i int) client.Op { return client.OpIncrement(o.counters[i], o.deltas[i], o.options(i)...) }
		_, err = cl.Txn(ctx, txnOf(client.OpPut(o.key, nil), increment(0), increment(1)))
	} else {
		_, err = cl.Transact(ctx, func(tx *client.Tx) error {
			increment := func(i int) error { return tx.Increment(o.counters[i], o.deltas[i], o.options(i)...) }
			return errors.Join(increment(0), tx.Put(o.key, nil), increment(1))
		})
	}

	if errors.Is(err, client.ErrOutOfBounds) {
		s.recorder.RecordCall(boundedCounters, number, history.CallIncrement, nil)
	} else {
		s.recorder.RecordCall(boundedCounters, number, history.CallIncrement, err)
	}

	if unknown, ok := errors.AsType[*client.OutcomeUnknownError](err); ok {
		switch settled, settleErr := unknown.Settle(s.deadline(5 * time.Second)); {
		case settleErr != nil:
		case settled.Executed:
			return settled.Err
		default:
			return client.ErrVoid
		}
	}
	return err
}

func (o *saleOrder) sendOverHTTP(ctx context.Context, web *retryingClient) error {
	var bounds [2]string
	bounds[o.bounded] = fmt.Sprintf(`,"min":%d,"max":%d`, -itemsPerSale, itemsPerSale)
	ops := []string{fmt.Sprintf(`{"put":{"key":%q,"text":""}}`, o.key)}
	for i, counter := range o.counters {
		ops = append(ops, fmt.Sprintf(`{"increment":{"key":%q,"add":%d%s}}`, counter, o.deltas[i], bounds[i]))
	}

	resp, ok := web.write(ctx, `POST txn {"then":[`+strings.Join(ops, ",")+`]}`)
	var body struct {
		jsonapi.TxnResult
		Error jsonapi.Error
	}
	switch err := json.Unmarshal([]byte(resp.body), &body); {
	case !ok:
		return client.ErrOutcomeUnknown
	case body.Error.Key != nil:
		return &client.BoundError{Key: *body.Error.Key}
	case err != nil || resp.status != http.StatusOK:
		web.swarm.report(fmt.Errorf("%s: got %v, want a sale or out_of_bounds", o.key, resp))
		return client.ErrOutcomeUnknown
	}

	for i, result := range body.Results[1:] {
		if result.Increment != nil {
			o.sums[i] = result.Increment.Number
		}
	}
	return nil
}

// record notes the outcome of an order, and returns an error if that is impossible.
func (l *sale) record(o *saleOrder, outcome error) error {
	if history.IsUncertain(outcome) {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.executed[o.key] = history.WasExecuted(outcome)

	bound, isRejected := errors.AsType[*client.BoundError](outcome)
	l.soldOut = l.soldOut || isRejected
	item := o.sums[0] * o.deltas[0]
	switch {
	case isRejected && bound.Key != o.counters[o.bounded]:
		return fmt.Errorf("%s: the error names %q, want %s", o.key, bound.Key, o.counters[o.bounded])
	case o.sums[0] == 0 || o.sums[1] == 0: // rejected, settled or compacted
		return nil
	case o.sums[0] != -o.sums[1] || item > itemsPerSale || l.sums[item]:
		return fmt.Errorf("%s: got the sums %v, want new and opposite ones up to %d", o.key, o.sums, itemsPerSale)
	}
	l.sums[item] = true
	return nil
}

func (l *sale) check(ctx context.Context, cl *client.Client) error {
	values := map[string]string{l.prefix + "up": "0", l.prefix + "down": "0"}
	for kv, err := range cl.Range(ctx, client.Prefix(l.prefix)) {
		if err != nil {
			return err
		}
		values[kv.Key] = string(kv.Value)
	}

	orders := len(values) - 2
	switch counters := values[l.prefix+"up"] + " " + values[l.prefix+"down"]; {
	case counters != fmt.Sprint(orders, -orders):
		return fmt.Errorf("%s: the counters are %s after %d orders", l.prefix, counters, orders)
	case orders > itemsPerSale, l.soldOut && orders < itemsPerSale:
		return fmt.Errorf("%s: got %d orders, want %d", l.prefix, orders, itemsPerSale)
	}
	for order, want := range l.executed {
		if _, got := values[order]; got != want {
			return fmt.Errorf("%s exists: got %t, want %t", order, got, want)
		}
	}
	return nil
}
