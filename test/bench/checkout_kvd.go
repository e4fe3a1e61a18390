package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"strconv"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

// shopCluster is a cluster that kvdShops share.
type shopCluster struct {
	*kvd
	admin       goQueue
	distantHTTP []string // the HTTP ports, behind the delay
}

// startShopCluster starts a cluster, with the default layout if shards is 0.
func startShopCluster(ctx context.Context, o options, shards int) (_ *shopCluster, err error) {
	o.shards = shards
	sys, err := launchSlowable(ctx, o, kvdName, filepath.Join(o.dir, fmt.Sprint(kvdName, "-", shards)))
	defer func() {
		if err != nil && sys != nil {
			err = errors.Join(err, sys.nodes().kill())
		}
	}()
	if err != nil {
		return nil, err
	}
	if err := pause(ctx, startupTime); err != nil {
		return nil, err
	}
	if _, err := waitForSpreadLeaders(ctx, sys); err != nil {
		return nil, err
	}

	s := &shopCluster{kvd: sys.(*kvd)}
	s.distantHTTP, err = o.distance.reach(s.httpAddrs)
	if err != nil {
		return nil, err
	}
	s.admin, err = s.newGoQueue(kvdShop{}.queue())
	return s, err
}

func (s *shopCluster) close() error { return errors.Join(s.admin.close(), s.processes.kill()) }

type kvdShop struct {
	*shopCluster
	prefix string // of the keys and the queue; a tag in it keeps them on one shard
}

func (s kvdShop) stockPrefix() string         { return s.prefix + "stock/" }
func (s kvdShop) stockKey(product int) string { return s.stockPrefix() + strconv.Itoa(product) }
func (s kvdShop) orderPrefix() string         { return s.prefix + "orders/" }
func (s kvdShop) queue() string               { return s.prefix + "shipments" }

func (s kvdShop) stock(ctx context.Context, count int) error {
	keys := make([]string, count)
	for product := range keys {
		keys[product] = s.stockKey(product)
	}
	return storeKeys(ctx, kvdTarget{bench.Client{KV: s.admin.client}}, keys, fmt.Append(nil, checkoutStock))
}

func (s kvdShop) totals(ctx context.Context) (t shopTotals, err error) {
	c := s.admin.client
	for kv, err := range c.Range(ctx, client.Prefix(s.stockPrefix())) {
		if err != nil {
			return t, err
		}
		left, err := strconv.ParseInt(string(kv.Value), 10, 64)
		if err != nil {
			return t, err
		}
		t.sold += checkoutStock - left
	}

	orders, err := c.Count(ctx, client.Prefix(s.orderPrefix()))
	if err != nil {
		return t, err
	}
	t.orders = int64(orders.Count)
	depth, err := concurrency.NewQueue(s.admin.client, s.queue()).Depth(ctx)
	t.jobs = int64(depth.Waiting)
	return t, err
}

func (s kvdShop) settle(ctx context.Context) error {
	_, err := waitQuiet(ctx, s.kvd, quietWindow)
	return err
}

type goBuyer struct {
	goQueue
	shop kvdShop
}

func (s kvdShop) connectBuyer(context.Context, int) (buyer, error) {
	q, err := s.newGoQueue(s.queue())
	return goBuyer{q, s}, err
}

func (b goBuyer) buy(ctx context.Context, cart []int, order string, details []byte) error {
	_, err := b.client.Transact(ctx, func(tx *client.Tx) error {
		for _, product := range cart {
			if err := tx.Increment(b.shop.stockKey(product), -1, client.Min(0)); err != nil {
				return err
			}
		}
		return errors.Join(tx.Put(b.shop.orderPrefix()+order, details), b.queue.PushTx(tx, []byte(order)))
	})
	return err
}

type httpBuyer struct {
	httpCaller
	shop kvdShop
}

func (s kvdShop) connectHTTPBuyer(_ context.Context, number int) (buyer, error) {
	return httpBuyer{newHTTPCaller(s.distantHTTP[number%len(s.distantHTTP)], "txn"), s}, nil
}

func (b httpBuyer) buy(ctx context.Context, cart []int, order string, details []byte) error {
	type object = map[string]any
	var ops []object
	for _, product := range cart {
		ops = append(ops, object{"increment": object{"key": b.shop.stockKey(product), "add": -1, "min": 0}})
	}
	ops = append(ops,
		object{"put": object{"key": b.shop.orderPrefix() + order, "value_base64": details}},
		object{"push": object{"queue": b.shop.queue(), "text": order}})

	body, err := json.Marshal(object{"then": ops})
	if err != nil {
		return err
	}
	_, err = b.send(ctx, http.MethodPost, "", body)
	return err
}
