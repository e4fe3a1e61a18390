package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/proto/slot"
)

// Sizes of the fleet rows.
const (
	fleetKeys          = 5000
	fleetContendedKeys = 8
	fleetDirectories   = 100
	keysPerDirectory   = 10
)

var fleetValue = make([]byte, valueSize)

type prepareFunc = func(context.Context, fleetClient) (fleetWorkload, error)

// fleetRows returns the rows with separate clients. Their wantedRatio is the minimum of etcd's server CPU time per operation
// divided by kvd's.
func fleetRows() []row {
	newRow := func(name, label string, aim float64, load fleetLoad) row {
		return row{name: name, label: label, wantedRatio: aim, fleet: &load}
	}
	closed := func(clients int, prepare prepareFunc) fleetLoad { return fleetLoad{clients: clients, prepare: prepare} }
	paced := func(rate float64, prepare prepareFunc) fleetLoad {
		return fleetLoad{clients: 64, rate: rate, prepare: prepare}
	}

	get := withKeys(fleetKeys, fleetKey, func(ctx context.Context, c fleetClient) error { return c.get(ctx, randomFleetKey()) })
	put := withKeys(fleetKeys, fleetKey, func(ctx context.Context, c fleetClient) error { return c.put(ctx, randomFleetKey(), fleetValue) })
	getMany := withKeys(fleetKeys, fleetKey, func(ctx context.Context, c fleetClient) error {
		return c.getMany(ctx, []string{randomFleetKey(), randomFleetKey(), randomFleetKey(), randomFleetKey(), randomFleetKey()})
	})
	increment := withKeys(0, nil, func(ctx context.Context, c fleetClient) error { return c.increment(ctx, "counter") })
	hotPuts := withKeys(0, nil, func(ctx context.Context, c fleetClient) error {
		first, second := contendedPair()
		return c.putBoth(ctx, first, second, []byte("0"))
	})
	transfer := withKeys(0, nil, func(ctx context.Context, c fleetClient) error {
		from, to := contendedPair()
		return c.transfer(ctx, from, to)
	})

	putBoth := withKeysApart(2, randomFleetKey, func(ctx context.Context, c fleetClient, keys []string) error {
		return c.putBoth(ctx, keys[0], keys[1], fleetValue)
	})
	readBoth := withKeysApart(2, randomFleetKey, func(ctx context.Context, c fleetClient, keys []string) error {
		return c.readBoth(ctx, keys[0], keys[1])
	})
	updateBoth := withKeysApart(2, randomFleetKey, func(ctx context.Context, c fleetClient, keys []string) error {
		return c.transfer(ctx, keys[0], keys[1])
	})
	replaceAll := func(ctx context.Context, c fleetClient, keys []string) error {
		return c.replaceAll(ctx, keys, fleetValue)
	}

	const singleKeyAim = 1.9
	return []row{
		newRow("get", "get", singleKeyAim, closed(256, get)),
		newRow("put", "put", singleKeyAim, closed(256, put)),
		newRow("ycsb-a", "YCSB A (50% updates)", singleKeyAim, closed(64, prepareYCSB("a"))),
		newRow("ycsb-b", "YCSB B (5% updates)", singleKeyAim, closed(64, prepareYCSB("b"))),
		newRow("ycsb-c", "YCSB C (reads)", singleKeyAim, closed(64, prepareYCSB("c"))),
		newRow("ycsb-d", "YCSB D (latest records)", singleKeyAim, closed(64, prepareYCSB("d"))),
		newRow("ycsb-e", "YCSB E (scans)", 1.3, closed(64, prepareYCSB("e"))),
		newRow("ycsb-f", "YCSB F (read-modify-write)", singleKeyAim, closed(64, prepareYCSB("f"))),
		newRow("get-many", "`GetMany` of 5 keys", 1.2, closed(64, getMany)),
		newRow("list", "list 10 keys, no tag", 0.8, closed(64, prepareList("svc%d/"))),
		newRow("list-tag", "list 10 keys, tag", 0, closed(64, prepareList("{svc%d}/"))),
		newRow("watch", "watch event, no tag, 20 puts/s", 0.8, fleetLoad{clients: 128, rate: 20, watchPrefix: "config/"}),
		newRow("increment", "increment one key", 40, closed(32, increment)),
		newRow("txn", "two puts", 1.4, closed(64, putBoth)),
		newRow("txn-if", "two conditional puts", 1.3, closed(64, withKeysApart(2, randomFleetKey, replaceAll))),
		newRow("txn-if-3", "three conditional puts", 0, closed(64, withKeysApart(3, randomFleetKey, replaceAll))),
		newRow("txn-if-skewed", "two conditional puts, skewed keys", 0, closed(64, withKeysApart(2, skewedFleetKey, replaceAll))),
		newRow("transact-read", "`Transact` that reads 2 keys", 2.1, closed(64, readBoth)),
		newRow("transact-update", "`Transact` that updates 2 keys", 1.6, closed(64, updateBoth)),
		newRow("txn-hot", "put 2 of 8 hot keys", 2.5, fleetLoad{clients: 32, prepare: hotPuts, gathers: true}),
		newRow("transfer", "transfer between 2 of 8 hot keys", 0, fleetLoad{clients: 32, prepare: transfer, gathers: true}),
		newRow("get-rate", "1,000 gets/s", 0, paced(1000, get)),
		newRow("put-rate", "1,000 puts/s", 0, paced(1000, put)),
		newRow("txn-rate", "two puts, 60 times per second", 0.85, paced(60, putBoth)),
	}
}

func fleetKey(i int) string  { return fmt.Sprintf("k/%08d", i) }
func randomFleetKey() string { return fleetKey(rand.N(fleetKeys)) }

// skewedFleetKey draws a fifth of the keys from the first percent.
func skewedFleetKey() string {
	if rand.N(5) == 0 {
		return fleetKey(rand.N(fleetKeys / 100))
	}
	return randomFleetKey()
}

func contendedPair() (first, second string) {
	order := rand.Perm(fleetContendedKeys)
	return fmt.Sprint("hot/", order[0]), fmt.Sprint("hot/", order[1])
}

// withKeys returns a workload that repeats one operation, after count keys were loaded.
func withKeys(count int, key func(int) string, operation func(context.Context, fleetClient) error) prepareFunc {
	workload := func(ctx context.Context, c fleetClient) func() error {
		return func() error { return operation(ctx, c) }
	}

	return func(ctx context.Context, c fleetClient) (fleetWorkload, error) {
		var loading errgroup.Group
		loading.SetLimit(fleetLoaders)
		for i := range count {
			loading.Go(func() error { return c.put(ctx, key(i), fleetValue) })
		}
		return workload, loading.Wait()
	}
}

func prepareList(directoryFormat string) prepareFunc {
	key := func(i int) string { return fmt.Sprintf(directoryFormat+"%d", i/keysPerDirectory, i%keysPerDirectory) }

	return withKeys(fleetDirectories*keysPerDirectory, key, func(ctx context.Context, c fleetClient) error {
		directory := fmt.Sprintf(directoryFormat, rand.N(fleetDirectories))
		count, err := c.scan(ctx, directory, directory, 0)
		if err == nil && count != keysPerDirectory {
			return fmt.Errorf("list %s: got %d keys, want %d", directory, count, keysPerDirectory)
		}
		return err
	})
}

// withKeysApart returns a workload that repeats an operation on count keys from draw, which are on different shards if there
// are several.
func withKeysApart(count int, draw func() string, operation func(ctx context.Context, c fleetClient, keys []string) error) prepareFunc {
	return func(ctx context.Context, c fleetClient) (fleetWorkload, error) {
		apart := func(first, second string) bool { return first != second }
		if k, ok := c.(kvdFleetClient); ok {
			m, err := k.Admin().ClusterMap(ctx)
			if err != nil {
				return nil, err
			}
			if len(m.Shards) > 1 {
				apart = func(first, second string) bool {
					return m.Owners[slot.Of([]byte(first))] != m.Owners[slot.Of([]byte(second))]
				}
			}
		}

		return withKeys(fleetKeys, fleetKey, func(ctx context.Context, c fleetClient) error {
			var keys []string
			for range 100 {
				key := draw()
				if !slices.ContainsFunc(keys, func(other string) bool { return !apart(key, other) }) {
					keys = append(keys, key)
				}
				if len(keys) == count {
					return operation(ctx, c, keys)
				}
			}
			return fmt.Errorf("found no keys on different shards: use --shards %d or more", count)
		})(ctx, c)
	}
}
